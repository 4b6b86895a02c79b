// What the cluster keeps or prepares. The node asks other nodes for it, so it is not an event. Hidden if there is nothing.

import { byId, make, renew, setText } from "./dom.js";
import { bytes, names, shortName } from "./format.js";
import { ask, poll } from "./poll.js";

const PAUSE_MS = 3000;
const AUDIENCES = {
  everybody: "ready for all clients",
  nodes: "ready for nodes with the credential",
  accepted: "ready for credentials accepted before",
};

export function goals() {
  poll("goals", async () => {
    show(await ask("api/v1/goals"));
    return PAUSE_MS;
  });
}

function show({ goals: list, unanswered, faults }) {
  const notes = [...faults, ...(unanswered.length > 0 ? [`Not included: ${names(unanswered)}.`] : [])];
  const ready = list.filter((one) => one.ready_nodes === one.wanted_nodes).length;
  byId("goals-panel").hidden = list.length + notes.length === 0;
  byId("goals-notes").hidden = notes.length === 0;
  setText(byId("goals-notes"), notes.join(" "));
  setText(byId("goals-count"), `${ready} of ${list.length} complete`);
  renew(byId("goals"), list, (one) => one.id, create, update);
}

function remark({ state, why, count, names: nodes }) {
  return [count > 0 ? `${state} on ${names(nodes, count)}` : null, why].filter(Boolean).join(": ");
}

function create(one) {
  const name = make("th", { scope: "row" }, make("code"), " ", make("span", { className: "kind" }, one.reason));
  const cells = ["Size", "Ready", "Remarks"].map((label) => make("td", { dataset: { label } }));
  cells.slice(0, 2).forEach((cell) => cell.classList.add("number"));
  return make("tr", {}, name, ...cells);
}

function update(element, one) {
  const [name, size, ready, remarks] = element.children;
  setText(name.firstElementChild, shortName(one.name ?? one.version ?? one.id));
  setText(size, one.size_bytes === null ? "unknown" : bytes(one.size_bytes));
  setText(ready, `${one.ready_nodes} of ${one.wanted_nodes}`);
  setText(remarks, [AUDIENCES[one.ready_for], ...one.remarks.map(remark)].filter(Boolean).join("; ") || "–");
}
