// What keeps nodes from sharing, as `peerd status --cluster` lists it. The node asks all others for it, so it is not an event.

import { byId, make, renew, setText } from "./dom.js";
import { bytes, names } from "./format.js";
import { ask, pauseFor, poll } from "./poll.js";

const PAUSE_MS = 5000;

// `onReport` is called with each report.
export function pollFindings(onReport) {
  poll("findings", async () => {
    const report = await ask("api/v1/findings");
    onReport(report);
    return pauseFor(report.nodes, PAUSE_MS);
  });
}

// `silent` has the live nodes that have sent no findings, grouped by the reason.
export function findings(report, silent) {
  const rows = [...report.findings.map(ofFinding), ...silent.map(ofSilent)];
  byId("findings-panel").hidden = rows.length === 0;
  setText(byId("findings-count"), String(rows.length));
  renew(byId("findings"), rows, (row) => row.key, create, update);
  byId("remedy").hidden = report.remedy === null;
  setText(byId("remedy").lastElementChild, report.remedy ?? "");
}

function ofFinding({ verdict, subject, seen, advice, lines, size_bytes: size, nodes }) {
  return {
    key: JSON.stringify([verdict, subject, seen, advice, lines]),
    verdict,
    subject: size > 0 ? `${subject} (${bytes(size)})` : subject,
    text: [seen, advice].filter(Boolean).join("; "),
    lines: lines.join("\n"),
    reporters: `reported by ${names(nodes)}`,
  };
}

function ofSilent({ why, nodes }) {
  return { key: why, verdict: "no response", subject: names(nodes), text: why, lines: "", reporters: "" };
}

function create({ verdict }) {
  const body = make("div", {}, make("p", {}, make("b"), ": ", make("span")), make("pre"), make("p", { className: "remark" }));
  return make("li", { dataset: { verdict } }, make("span", { className: "verdict" }, verdict), body);
}

function update(element, row) {
  const [sentence, lines, reporters] = element.lastElementChild.children;
  setText(sentence.firstElementChild, row.subject);
  setText(sentence.lastElementChild, row.text);
  lines.hidden = row.lines === "";
  setText(lines, row.lines);
  setText(reporters, row.reporters);
}
