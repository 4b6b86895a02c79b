// The tiles at the top: whether the cluster works, and what it saves.

import { byId, setText } from "./dom.js";
import { bytes, duration, plural, share } from "./format.js";
import { added, split, total } from "./sources.js";

export function summary(status, members) {
  head(status);
  health(status, members);
  const loads = members.filter((member) => member.load).map((member) => member.load);
  const served = added(loads.map((load) => load.served));
  const upstream = loads.reduce((sum, load) => sum + load.received.upstream, 0);
  saved(total(served), upstream, plural(loads.length, "member"));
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
  byId("unmirrored").hidden = !node.unmirrored;
  setText(byId("unmirrored"), `Warning: ${node.unmirrored}`);
}

function health(status, members) {
  const counts = { alive: 0, failed: 0, left: 0 };
  for (const member of members) counts[member.state] += 1;
  const alone = status.node.membership === "alone";
  const state = counts.failed > 0 ? "failed" : alone ? "alone" : "alive";
  byId("tile-health").dataset.state = state;
  setText(byId("health"), alone ? "alone" : counts.failed > 0 ? `${counts.failed} of ${counts.failed + counts.alive} failed` : `${counts.alive} alive`);
  const zones = new Set(members.filter((member) => member.state === "alive").map((member) => member.zone)).size;
  const remarks = alone
    ? ["no peers: set --tls-ca, --tls-cert and --tls-key"]
    : [
        counts.failed > 0 ? plural(counts.alive, "member is", "members are") + " alive" : "all members respond",
        zones > 1 ? `${zones} zones` : "",
        counts.left > 0 ? `${counts.left} left` : "",
      ];
  setText(byId("health-remark"), remarks.filter(Boolean).join(" · "));
}

function saved(served, upstream, who) {
  const spared = served - upstream;
  setText(byId("saved"), served > 0 ? share(Math.max(0, spared), served) : "–");
  const words =
    served === 0 && upstream === 0
      ? "no requests yet"
      : spared >= 0
        ? `clients of ${who} got ${bytes(served)}, for which upstream sent ${bytes(upstream)}`
        : `${bytes(upstream)} prefetched for ${who}`;
  setText(byId("saved-remark"), words);
}

function cache({ used_bytes: used, quota_bytes: quota, contents, chunks }) {
  setText(byId("cache"), bytes(used));
  byId("cache-meter").firstElementChild.style.width = quota > 0 ? `${Math.min(100, (100 * used) / quota)}%` : "0";
  setText(byId("cache-remark"), `${share(used, quota)} of ${bytes(quota)} · ${plural(contents, "blob or file", "blobs and files")}, ${plural(chunks, "chunk")}`);
}
