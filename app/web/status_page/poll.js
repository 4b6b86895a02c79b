// Asks the node for what is not an event.

import { failed, paused, received } from "./freshness.js";

const TIMEOUT_MS = 30_000; // The node waits up to 20 s for other nodes.
const RETRY_MS = 3000;
const PAUSE_MS_PER_NODE = 50;

class Unanswered extends Error {}

export async function ask(path) {
  const found = await fetch(path, { signal: AbortSignal.timeout(TIMEOUT_MS) })
    .then((response) => (response.ok ? response.json() : null))
    .catch(() => null);
  if (found === null) throw new Unanswered(path);
  return found;
}

// The pause after a request for which the node has asked other nodes. It grows with their number.
export const pauseFor = (nodes, pauseMsMin) => Math.max(pauseMsMin, nodes * PAUSE_MS_PER_NODE);

// Calls `round` repeatedly while the page is visible and `isWanted()`. `round` returns the pause after it, in milliseconds.
// Returns a function that starts the next round without a pause.
export function poll(feed, round, isWanted = () => true) {
  let hurry;

  async function next() {
    const hurried = new Promise((resolve) => {
      hurry = resolve;
    });
    let pauseMs = RETRY_MS;
    try {
      if (!isWanted()) {
        paused(feed);
      } else if (!document.hidden) {
        pauseMs = await round();
        received(feed);
      }
    } catch (error) {
      failed(feed);
      if (!(error instanceof Unanswered)) reportError(error);
    }
    Promise.race([hurried, new Promise((resolve) => setTimeout(resolve, pauseMs))]).then(next);
  }

  next();
  document.addEventListener("visibilitychange", () => hurry());
  return () => hurry();
}
