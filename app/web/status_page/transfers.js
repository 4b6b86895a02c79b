// Responses to clients of this node: those in progress, and the last complete ones.

import { setTextAndAge } from "./clock.js";
import { byId, make, renew, setText } from "./dom.js";
import { bytes, rate, share, shortKey, shortName } from "./format.js";
import { isUnreachable } from "./freshness.js";
import { bySource, SOURCES, split } from "./sources.js";

const ENDED_SHOWN = 6;
const METADATA_BYTES_MAX = 64 * 1024;
const STATES = { waiting: "waiting", running: "running", finished: "finished", broken: "aborted" };

// Each pull also reads manifests and a configuration, which would push its layers off the list.
const isMetadata = (one) => one.door === "mirror" && (one.total_bytes ?? one.done_bytes) < METADATA_BYTES_MAX;

export function transfers(list) {
  const running = list.filter((one) => one.state === "waiting" || one.state === "running");
  const ended = list.filter((one) => (one.state === "finished" && !isMetadata(one)) || one.state === "broken").slice(0, ENDED_SHOWN);
  setText(byId("transfers-count"), isUnreachable() ? "unknown" : `${running.length || "none"} running`);
  byId("transfers-empty").hidden = running.length + ended.length > 0;
  renew(byId("transfers"), [...running, ...ended], (one) => one.id, create, update);
}

function create(one) {
  const what = make("p", { className: "what" }, make("code", { title: one.key }), make("span", { className: "kind" }));
  const bar = make("div", { className: "split progress", attributes: { role: "img" } });
  const facts = make("p", { className: "facts" }, make("span", { className: "state" }), make("span"), make("span"));
  return make("li", { title: `request ${one.correlation_id}` }, what, bar, facts);
}

function update(element, one) {
  const [what, bar, facts] = element.children;
  setText(what.firstElementChild, shortName(one.name ?? one.key));
  setText(what.lastElementChild, one.name && one.kind !== "file" ? `${one.kind} ${shortKey(one.key)}` : one.kind);
  const [state, amount, speed] = facts.children;
  element.dataset.state = one.state;
  split(bar, one.source_bytes, SOURCES, one.total_bytes ?? one.done_bytes);
  const isActive = one.state === "running" || one.state === "waiting";
  const isOld = isActive && isUnreachable();
  state.dataset.state = isOld ? "unknown" : one.state;
  setText(state, one.closed_by_client ? "closed by client" : `${isOld ? "was " : ""}${STATES[one.state]}`);
  const sources = bySource(one.source_bytes, SOURCES);
  const isWhole = !isActive && one.state !== "broken" && !one.closed_by_client;
  setText(amount, isWhole ? sources || bytes(0) : [progress(one), sources].filter(Boolean).join(" · "));
  setTextAndAge(speed, isOld ? "began " : `${rate(one.rate_bytes_per_second)} · began `, one.started_at);
}

function progress({ done_bytes: done, total_bytes: whole }) {
  return whole ? `${bytes(done)} of ${bytes(whole)} · ${share(done, whole)}` : bytes(done);
}
