// Says which figures are out of date, and how old they are.
//
// A feed is the node's events, or one list that the page polls. Each tile and panel names its feeds in `data-feeds`.
// Without the events, the node counts as unreachable, and all feeds are out of date.

import { nodeTime, setTextAndAge } from "./clock.js";
import { byId, setText } from "./dom.js";

const receivedAt = new Map();
const failing = new Set();

export const isUnreachable = () => failing.has("events");

export function received(feed) {
  receivedAt.set(feed, nodeTime());
  failing.delete(feed);
  show();
}

export function failed(feed) {
  failing.add(feed);
  show();
}

// For a feed that nobody looks at, and that is therefore not polled.
export function paused(feed) {
  if (failing.delete(feed)) show();
}

function show() {
  for (const part of document.querySelectorAll("[data-feeds]")) mark(part);
  const [state, text] = overall();
  byId("live").dataset.state = state;
  setText(byId("live"), text);
  for (const id of ["unreachable", "unreachable-advice"]) byId(id).hidden = !isUnreachable();
  if (!isUnreachable()) return;
  const last = receivedAt.get("events") ?? null;
  setTextAndAge(byId("unreachable-age"), last === null ? "It has sent no figures." : "All figures are old. The last update was ", last);
}

function overall() {
  if (isUnreachable()) return ["lost", "unreachable"];
  if (!receivedAt.has("events")) return ["waiting", "connecting"];
  return failing.size > 0 ? ["partial", "partly out of date"] : ["live", "live"];
}

function mark(part) {
  const stale = part.dataset.feeds.split(" ").filter((feed) => isUnreachable() || failing.has(feed));
  const [oldest = null] = stale.map((feed) => receivedAt.get(feed)).filter(Boolean).sort();
  const note = part.querySelector(".age");
  part.classList.toggle("stale", stale.length > 0);
  note.hidden = stale.length === 0;
  if (stale.length > 0) setTextAndAge(note, oldest === null ? "not loaded" : "as of ", oldest);
}
