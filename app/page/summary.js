// The tiles at the top: whether the cluster works, and what it saves.

import { byId, setText } from "./dom.js";
import { bytes, duration, plural, share } from "./format.js";
import { added, split, total } from "./sources.js";

export function summary(status, members, report) {
  head(status);
  health(status, members, report);
  const loads = members.filter((member) => member.load).map((member) => member.load);
  const served = added(loads.map((load) => load.served));
  const sum = (name) => loads.reduce((count, load) => count + load.balance[name], 0);
  saved(sum("delivered"), sum("upstream"), sum("bypassed"), plural(loads.length, "member"));
  setText(byId("served"), bytes(total(served)));
  split(byId("served-split"), served);
  setText(byId("served-remark"), byId("served-split").title);
  cache(status.cache);
}

function head({ node }) {
  document.title = `peerd: ${node.name}`;
  setText(byId("node-name"), node.name);
  const facts = [node.zone, node.state, `up ${duration(node.uptime_seconds)}`, `version ${node.version}`];
  setText(byId("node-facts"), facts.filter(Boolean).join(" · "));
}

function health(status, members, report) {
  const counts = { alive: 0, failed: 0, left: 0 };
  for (const member of members) counts[member.state] += 1;
  const alone = status.node.membership === "alone";
  const unknown = report.unknown.reduce((count, one) => count + one.nodes.length, 0);
  byId("tile-health").dataset.state = stateOf(counts, report, alone);
  setText(byId("health"), alone ? "alone" : counts.failed > 0 ? `${counts.failed} of ${counts.failed + counts.alive} failed` : `${counts.alive} alive`);
  const zones = new Set(members.filter((member) => member.state === "alive").map((member) => member.zone)).size;
  const found = report.findings.length > 0 ? plural(report.findings.length, "finding") : "";
  const answers = unknown > 0 ? `${unknown} unknown` : "all members respond";
  const remarks = alone
    ? [found, "no peers: set --tls-ca, --tls-cert and --tls-key"]
    : [
        found,
        counts.failed > 0 ? plural(counts.alive, "member is", "members are") + " alive" : answers,
        zones > 1 ? `${zones} zones` : "",
        counts.left > 0 ? `${counts.left} left` : "",
      ];
  setText(byId("health-remark"), remarks.filter(Boolean).join(" · "));
}

function stateOf(counts, report, alone) {
  if (counts.failed > 0 || report.findings.some((one) => one.verdict === "failed")) return "failed";
  if (report.findings.length > 0) return "warning";
  if (report.unknown.length > 0) return "unknown";
  return alone ? "alone" : "alive";
}

function saved(served, upstream, bypassed, who) {
  const spared = served - upstream;
  setText(byId("saved"), served > 0 ? share(Math.max(0, spared), served) : "–");
  const words =
    served === 0 && upstream === 0
      ? "no requests yet"
      : spared >= 0
        ? `clients of ${who} got ${bytes(served)}, for which upstream sent ${bytes(upstream)}`
        : `${bytes(upstream)} prefetched for ${who}`;
  setText(byId("saved-remark"), bypassed > 0 ? `${words} · ${bytes(bypassed)} bypassed peerd` : words);
}

function cache({ used_bytes: used, quota_bytes: quota, contents, chunks }) {
  setText(byId("cache"), bytes(used));
  byId("cache-meter").firstElementChild.style.width = quota > 0 ? `${Math.min(100, (100 * used) / quota)}%` : "0";
  setText(byId("cache-remark"), `${share(used, quota)} of ${bytes(quota)} · ${plural(contents, "blob or file", "blobs and files")}, ${plural(chunks, "chunk")}`);
}
