// The figures at a glance: whether the cluster works, and what it saves.

import { byId, setText } from "./dom.js";
import { bytes, duration, names, period, plural, share, shortNode } from "./format.js";
import { isUnreachable } from "./freshness.js";
import { STATES } from "./nodes.js";

const VERDICTS = { alive: "Healthy", alone: "No peers", unknown: "Partly unknown", warning: "Needs attention", failed: "Needs repair" };

// `nodes` and `silent` are from `nodesOf`.
export function summary(status, nodes, silent, report) {
  head(status);
  health(status, nodes, silent.flatMap((one) => one.nodes), report.findings);
  saved(nodes.filter((node) => node.load || node.state !== "left"));
}

function head({ node }) {
  document.title = `peerd: ${node.name}${isUnreachable() ? " (unreachable)" : ""}`;
  setText(byId("unreachable-node"), shortNode(node.name));
  setText(byId("node-name"), node.name);
  const running = isUnreachable() ? [] : [node.state, `up ${duration(node.uptime_seconds)}`];
  const facts = [node.zone, ...running, `version ${node.version}`];
  setText(byId("node-facts"), facts.filter(Boolean).join(" · "));
}

function health(status, nodes, silent, findings) {
  const inState = Object.fromEntries(Object.keys(STATES).map((state) => [state, nodes.filter((node) => node.state === state)]));
  const alone = status.node.membership === "alone";
  const state = stateOf(inState.failed, silent, findings, alone);
  const lost = ["failed", "absent"].find((one) => inState[one].length > 0);
  const isNamed = lost !== undefined && inState[lost].length === 1;
  const named = (one) => (inState[one].length > 0 ? `${names(inState[one].map((node) => shortNode(node.name)))} ${STATES[one]}` : "");
  const verdict = lost === undefined ? VERDICTS[state] : isNamed ? named(lost) : `${inState[lost].length} nodes ${STATES[lost]}`;
  byId("tile-health").dataset.state = isUnreachable() ? "unknown" : state;
  setText(byId("health"), isUnreachable() ? "Unknown" : verdict);
  const zones = new Set(inState.alive.map((node) => node.zone)).size;
  const found = findings.length > 0 ? plural(findings.length, "finding") : "";
  const remarks = alone
    ? [found, "to share with peers, set --tls-ca, --tls-cert and --tls-key"]
    : [
        found,
        `${plural(inState.alive.length, "node")} alive`,
        zones > 1 ? `${zones} zones` : "",
        silent.length > 0 ? `no response from ${names(silent.map(shortNode))}` : "",
        ...["failed", "absent", "left"].filter((one) => !(isNamed && one === lost)).map(named),
      ];
  const last = isUnreachable() ? `last known: ${verdict}` : "";
  setText(byId("health-remark"), [last, ...remarks].filter(Boolean).join(" · "));
}

function stateOf(failed, silent, findings, alone) {
  if (failed.length > 0 || findings.some((one) => one.verdict === "failed")) return "failed";
  if (findings.length > 0) return "warning";
  if (silent.length > 0) return "unknown";
  return alone ? "alone" : "alive";
}

// Only members that have responded to the node's last poll have a `load`.
function saved(nodes) {
  const totals = nodes.map((node) => node.load?.totals).filter(Boolean);
  const sum = (name) => totals.reduce((count, one) => count + one[`${name}_bytes`], 0);
  const [got, upstream, bypassed, unused] = ["delivered", "upstream", "bypassed", "unused_prepared"].map(sum);
  const scope = totals.length < nodes.length ? `only ${totals.length} of ${nodes.length} nodes` : plural(nodes.length, "node");
  setText(byId("saved-scope"), [`on ${scope}`, period(totals)].filter(Boolean).join(", "));
  const amount = Math.max(0, got - upstream);
  setText(byId("saved"), got > 0 ? `${bytes(amount)} (${share(amount, got).replace(" ", "\u00a0")})` : "–");
  const remarks = [
    got + upstream > 0 ? `${bytes(got)} sent to clients, ${bytes(upstream)} from upstream` : "no requests yet",
    unused > 0 ? `${bytes(unused)} prepared, but not used yet` : "",
    bypassed > 0 ? `${bytes(bypassed)} bypassed peerd` : "",
  ];
  setText(byId("saved-remark"), remarks.filter(Boolean).join(" · "));
}
