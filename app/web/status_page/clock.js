// Ages, such as "5 s ago". They advance by themselves, and by the node's clock, because the browser's may differ.

import { make, setText } from "./dom.js";
import { duration } from "./format.js";

const TICK_MS = 1000;

let nodeAheadMs = 0;

export function setClock({ started_at: startedAt, uptime_seconds: uptime }) {
  nodeAheadMs = Date.parse(startedAt) + uptime * 1000 - Date.now();
}

export const nodeTime = () => new Date(Date.now() + nodeAheadMs).toISOString();

// Makes the element `time` show the age of `instant`. Returns the element.
export function setAge(time, instant) {
  if (time.dateTime !== instant) time.dateTime = instant;
  showAge(time);
  return time;
}

// Sets the content of `element` to a text and, unless `instant` is null, an age after it.
export function setTextAndAge(element, text, instant) {
  if (instant === null) {
    element.replaceChildren(text);
  } else if (element.firstElementChild !== null && element.firstChild.textContent === text) {
    setAge(element.firstElementChild, instant);
  } else {
    element.replaceChildren(text, setAge(make("time"), instant));
  }
}

function showAge(time) {
  const age = (Date.now() + nodeAheadMs - Date.parse(time.dateTime)) / 1000;
  setText(time, age < 1 ? "just now" : `${duration(age)} ago`);
}

setInterval(() => document.querySelectorAll("time[datetime]").forEach(showAge), TICK_MS);
