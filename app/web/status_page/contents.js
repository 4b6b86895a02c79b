// The cluster's images, files and models, as `peerd ls --cluster` lists them. Polled only while the panel is open.

import { setTextAndAge } from "./clock.js";
import { byId, make, renew, setText } from "./dom.js";
import { bytes, missingText, plural, shortName } from "./format.js";
import { ask, poll } from "./poll.js";

const SHOWN_MAX = 50;
const PAUSE_MS = 3000;
const TYPING_MS = 250;
// The nodes build their lists on request, so the pause grows with their cost.
const PAUSE_MS_PER_ITEM = 3;
const PAUSE_MS_PER_NODE = 200;
const COMPLETE = { containerd: "In containerd", prepared: "Unpacked in advance", cached: "In peerd's cache" };
const INCOMPLETE = { partly_cached: "Partly in peerd's cache", manifest_only: "Only the manifest", unknown: "Unknown how much" };

let list = null;
let chosen = null; // The key of the row whose nodes are shown.

const keyOf = ({ name, id }) => `${name} ${id}`;
const wanted = () => byId("contents-filter").value.trim();

export function contents() {
  const panel = byId("contents-panel");
  const hurry = poll("items", round, () => panel.open);
  let typing;
  panel.addEventListener("toggle", hurry);
  panel.addEventListener("input", () => {
    setText(byId("contents-count"), "searching");
    clearTimeout(typing);
    typing = setTimeout(hurry, TYPING_MS);
  });
}

// The nodes do the search, because only they know all their items, and the layers of each image.
async function round() {
  const search = wanted();
  const found = await ask(`api/v1/items?all_nodes=true&limit=${SHOWN_MAX}&search=${encodeURIComponent(search)}`);
  if (search === wanted()) {
    list = found;
    const count = search === "" ? plural(list.total, "item") : plural(list.total, "match", "matches");
    setText(byId("contents-count"), list.items.length < list.total ? `${count}, the ${list.items.length} last read shown` : count);
    setText(byId("contents-empty"), search === "" ? "Nothing yet. Everything that clients pull is cached and shared with peers." : "No node lists this name or digest. Private names are hidden.");
    show();
  }
  return Math.max(PAUSE_MS, found.total * PAUSE_MS_PER_ITEM, found.nodes * PAUSE_MS_PER_NODE);
}

function show() {
  setText(byId("contents-notes"), missingText(list.missing));
  byId("contents-empty").hidden = list.items.length > 0;
  byId("contents-table").hidden = list.items.length === 0;
  const states = new Map(list.holders.map((one) => [one.id, one.states]));
  const rows = list.items.flatMap((item) => {
    const row = { item, states: states.get(item.id) };
    return keyOf(item) === chosen ? [row, { states: row.states }] : [row];
  });
  renew(
    byId("contents"),
    rows,
    ({ item }) => (item ? keyOf(item) : "holders"),
    ({ item }) => (item ? create(item) : make("tr", { className: "holders" }, make("td", { colSpan: 4 }))),
    (element, row) => (row.item ? update(element, row) : updateHolders(element, row)),
  );
}

function create(item) {
  const name = make("th", { scope: "row" }, make("code", { title: item.id }, shortName(item.name ?? item.id)), " ", make("span", { className: "kind" }));
  const cells = ["Size", "Nodes", "Last read"].map((label) => make("td", { dataset: { label } }));
  cells[0].className = "number";
  cells[1].append(make("button", { type: "button", className: "link", onclick: () => choose(item) }));
  return make("tr", {}, name, ...cells);
}

function choose(item) {
  chosen = keyOf(item) === chosen ? null : keyOf(item);
  show();
}

function update(element, { item, states }) {
  const [name, size, { firstElementChild: nodes }, read] = element.children;
  const count = (kinds) => Object.keys(kinds).reduce((sum, state) => sum + states[state].length, 0);
  setText(name.lastElementChild, item.name === null ? `${item.kind} from ${item.source}` : item.kind);
  setText(size, item.size_bytes === null ? "unknown" : bytes(item.size_bytes));
  setText(nodes, `${count(COMPLETE)} of ${list.nodes}${count(INCOMPLETE) > 0 ? `, and ${count(INCOMPLETE)} in part` : ""}`);
  nodes.setAttribute("aria-expanded", String(keyOf(item) === chosen));
  setTextAndAge(read, item.last_read_at === null ? "–" : "", item.last_read_at);
}

function updateHolders(element, { states }) {
  const found = Object.entries({ ...COMPLETE, ...INCOMPLETE }).filter(([state]) => states[state].length > 0);
  const lines = found.map(([state, words]) => `${words}: ${states[state].join(", ")}`);
  renew(element.firstElementChild, lines, String, (line) => make("p", {}, line), () => {});
}
