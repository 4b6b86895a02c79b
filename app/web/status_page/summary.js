// The figures at a glance: whether the cluster works, what it saves, and what this node stores.

import { byId, setText } from "./dom.js";
import { bytes, duration, plural, share } from "./format.js";

const VERDICTS = { alive: "Healthy", alone: "No peers", unknown: "Partly unknown", warning: "Needs attention", failed: "Needs repair" };

export function summary(status, members, report) {
  head(status);
  health(status, members, report);
  const loads = members.filter((member) => member.load).map((member) => member.load);
  const sum = (name) => loads.reduce((count, load) => count + load.balance[name], 0);
  saved(sum("delivered"), sum("upstream"), sum("bypassed"), sum("unused_prepared"));
  stored(status);
}

function head({ node }) {
  document.title = `peerd: ${node.name}`;
  setText(byId("node-name"), node.name);
  const facts = [node.zone, node.state, `up ${duration(node.uptime_seconds)}`, `version ${node.version}`];
  setText(byId("node-facts"), facts.filter(Boolean).join(" · "));
}

function health(status, members, report) {
  const counts = { alive: 0, failed: 0, left: 0, absent: status.members.absent };
  for (const member of members) counts[member.state] += 1;
  const alone = status.node.membership === "alone";
  const unknown = report.unknown.reduce((count, one) => count + one.nodes.length, 0);
  const state = stateOf(counts, report, alone);
  byId("tile-health").dataset.state = state;
  setText(byId("health"), losses(counts) ?? VERDICTS[state]);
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
  setText(byId("health-remark"), remarks.filter(Boolean).join(" · "));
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

function saved(got, upstream, bypassed, unused) {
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
  setText(byId("stored"), `${inContainerd}${bytes(cache.used_bytes)} in the cache`);
}
