// The figures at a glance: whether the cluster works, what it saves, and what this node stores.

import { byId, setText } from "./dom.js";
import { bytes, duration, plural, share } from "./format.js";
import { isUnreachable } from "./freshness.js";

const VERDICTS = { alive: "Healthy", alone: "No peers", unknown: "Partly unknown", warning: "Needs attention", failed: "Needs repair" };

export function summary(status, { members, not_joined: notJoined }, report) {
  head(status);
  health(status, members, report);
  saved(members.filter((member) => member.load || member.state !== "left"), notJoined);
  stored(status);
}

function head({ node }) {
  document.title = `peerd: ${node.name}${isUnreachable() ? " (unreachable)" : ""}`;
  setText(byId("unreachable-node"), node.name);
  setText(byId("node-name"), node.name);
  const running = isUnreachable() ? [] : [node.state, `up ${duration(node.uptime_seconds)}`];
  const facts = [node.zone, ...running, `version ${node.version}`];
  setText(byId("node-facts"), facts.filter(Boolean).join(" · "));
}

function health(status, members, report) {
  const counts = { alive: 0, failed: 0, left: 0, absent: status.members.absent };
  for (const member of members) counts[member.state] += 1;
  const alone = status.node.membership === "alone";
  const unknown = report.unknown.reduce((count, one) => count + one.nodes.length, 0);
  const state = stateOf(counts, report, alone);
  const verdict = losses(counts) ?? VERDICTS[state];
  byId("tile-health").dataset.state = isUnreachable() ? "unknown" : state;
  setText(byId("health"), isUnreachable() ? "Unknown" : verdict);
  const zones = new Set(members.filter((member) => member.state === "alive").map((member) => member.zone)).size;
  const found = report.findings.length > 0 ? plural(report.findings.length, "finding") : "";
  const remarks = alone
    ? [found, "to share with peers, set --tls-ca, --tls-cert and --tls-key"]
    : [
        found,
        `${plural(counts.alive, "node")} alive`,
        unknown > 0 ? `${unknown} unknown` : "",
        zones > 1 ? `${zones} zones` : "",
        counts.left > 0 ? `${counts.left} left` : "",
      ];
  const last = isUnreachable() ? `last known: ${verdict.toLowerCase()}` : "";
  setText(byId("health-remark"), [last, ...remarks].filter(Boolean).join(" · "));
}

function losses({ alive, failed, absent }) {
  if (absent > 0 && absent >= failed) return `${absent} of ${alive + absent} missing`;
  return failed > 0 ? `${failed} of ${alive + failed} failed` : null;
}

function stateOf(counts, report, alone) {
  if (counts.failed > 0 || report.findings.some((one) => one.verdict === "failed")) return "failed";
  if (report.findings.length > 0) return "warning";
  if (report.unknown.length > 0) return "unknown";
  return alone ? "alone" : "alive";
}

// Only members that have responded to the node's last poll have a `load`.
function saved(members, notJoined) {
  const totals = members.map((member) => member.load?.totals).filter(Boolean);
  const sum = (name) => totals.reduce((count, one) => count + one[`${name}_bytes`], 0);
  const [got, upstream, bypassed, unused] = ["delivered", "upstream", "bypassed", "unused_prepared"].map(sum);
  const nodes = members.length + notJoined.length;
  const scope = totals.length < nodes ? `only ${totals.length} of ${nodes} nodes` : plural(nodes, "node");
  const [since] = totals.map((one) => one.since).sort();
  setText(byId("saved-scope"), `on ${scope}${since ? `, since ${since.slice(0, 16).replace("T", " ")} UTC` : ""}`);
  setText(byId("saved"), share(Math.max(0, got - upstream), got));
  const remarks = [
    got + upstream > 0 ? `${bytes(got)} served, ${bytes(upstream)} downloaded from upstream` : "no requests yet",
    unused > 0 ? `${bytes(unused)} prepared, but not used yet` : "",
    bypassed > 0 ? `${bytes(bypassed)} bypassed peerd` : "",
  ];
  setText(byId("saved-remark"), remarks.filter(Boolean).join(" · "));
}

// The cache drops a layer that containerd keeps, so it may be empty on a node that shares much.
function stored({ cache, containerd }) {
  const inContainerd = containerd.blobs > 0 ? `${bytes(containerd.size_bytes)} in containerd, ` : "";
  setText(byId("stored"), `this node has ${inContainerd}${bytes(cache.used_bytes)} in the cache`);
}
