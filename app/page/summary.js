// The tiles at the top: whether the cluster works, and what it saves.

import { byId, setText } from "./dom.js";
import { bytes, duration, plural, share } from "./format.js";
import { added, delivered, DELIVERED_SOURCES, split } from "./sources.js";

const STORES = [
  ["containerd", "containerd", "in containerd"],
  ["cache", "cache", "in the cache"],
];

export function summary(status, members, report) {
  head(status);
  health(status, members, report);
  const loads = members.filter((member) => member.load).map((member) => member.load);
  const sum = (name) => loads.reduce((count, load) => count + (load.balance[name] ?? 0), 0);
  saved(sum("delivered"), sum("upstream"), sum("bypassed"), sum("unused_prepared"));
  got(loads, sum("delivered"), sum("repeated"));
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
  byId("tile-health").dataset.state = stateOf(counts, report, alone);
  setText(byId("health"), alone ? "alone" : headcount(counts));
  const zones = new Set(members.filter((member) => member.state === "alive").map((member) => member.zone)).size;
  const found = report.findings.length > 0 ? plural(report.findings.length, "finding") : "";
  const answers = unknown > 0 ? `${unknown} unknown` : "all members respond";
  const remarks = alone
    ? [found, "no peers: set --tls-ca, --tls-cert and --tls-key"]
    : [
        found,
        counts.failed + counts.absent > 0 ? plural(counts.alive, "member is", "members are") + " alive" : answers,
        zones > 1 ? `${zones} zones` : "",
        counts.left > 0 ? `${counts.left} left` : "",
      ];
  setText(byId("health-remark"), remarks.filter(Boolean).join(" · "));
}

function headcount({ alive, failed, absent }) {
  if (absent > 0 && absent >= failed) return `${absent} of ${alive + absent} missing`;
  return failed > 0 ? `${failed} of ${alive + failed} failed` : `${alive} alive`;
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
    got + upstream > 0 ? `upstream sent ${bytes(upstream)}, and clients got ${bytes(got)}` : "no requests yet",
    unused > 0 ? `${bytes(unused)} prepared, but not used yet` : "",
    bypassed > 0 ? `${bytes(bypassed)} bypassed peerd` : "",
  ];
  setText(byId("saved-remark"), remarks.filter(Boolean).join(" · "));
}

function got(loads, count, repeated) {
  setText(byId("served-title"), `Clients of ${plural(loads.length, "node")} got`);
  setText(byId("served"), bytes(count));
  const bar = byId("served-split");
  split(bar, added(loads.map(delivered), DELIVERED_SOURCES), DELIVERED_SOURCES);
  setText(byId("served-remark"), bar.title + (repeated > 0 ? `, less ${bytes(repeated)} sent twice` : ""));
}

// The cache drops a layer that containerd keeps, so it may be empty on a node that shares much.
function stored({ cache, containerd }) {
  setText(byId("stored"), bytes(containerd.size_bytes + cache.used_bytes));
  split(byId("stored-split"), { containerd: containerd.size_bytes, cache: cache.used_bytes }, STORES, containerd.size_bytes + cache.quota_bytes);
  const inContainerd = containerd.blobs > 0 ? `${bytes(containerd.size_bytes)} in containerd, ` : "";
  setText(byId("stored-remark"), `${inContainerd}${bytes(cache.used_bytes)} in the cache of ${bytes(cache.quota_bytes)}`);
}
