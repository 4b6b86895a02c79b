// Groups the records of pulls into rollouts: the pulls of one image that follow each other without a long pause.

import { PULL_SOURCES, total } from "./sources.js";

const PAUSE_SECONDS = 300;
const ROUTINE_SECONDS_MAX = 5;

// A quick pull that downloads nothing, as for each container with `imagePullPolicy: Always`. It must hide no other pull.
const isRoutine = ({ state, seconds, bytes }) => state === "complete" && seconds <= ROUTINE_SECONDS_MAX && total(bytes, PULL_SOURCES) === bytes.present;

// The newest first, but those with only routine pulls last. Each pull gets `start` and `end`, in seconds since the epoch.
export function rolloutsOf(records) {
  const pulls = records.map((one) => ({ ...one, start: Date.parse(one.started_at) / 1000 })).sort((one, other) => one.start - other.start);
  const latest = new Map();
  const rollouts = [];
  for (const pull of pulls) {
    pull.end = pull.start + pull.seconds;
    const image = pull.digest ?? pull.image ?? pull.registry;
    let rollout = latest.get(image);
    if (rollout === undefined || pull.start > rollout.end + PAUSE_SECONDS) {
      rollout = { image, digest: pull.digest, start: pull.start, end: pull.end, pulls: [] };
      latest.set(image, rollout);
      rollouts.push(rollout);
    }
    rollout.pulls.push(pull);
    rollout.end = Math.max(rollout.end, pull.end);
  }
  const newsAt = (rollout) => rollout.pulls.findLast((pull) => !isRoutine(pull))?.start ?? 0;
  return rollouts.sort((one, other) => newsAt(other) - newsAt(one) || other.pulls.at(-1).start - one.pulls.at(-1).start);
}

// Whether both are the same rollout, although one may have more pulls.
export const isSame = (one, other) => one.image === other.image && one.start <= other.end && other.start <= one.end;

// Whether pulls up to this time could belong to the rollout.
export const mayBeginBefore = (rollout, time) => rollout.start <= time + PAUSE_SECONDS;

// A private image has only its registry and digest.
export function nameOf({ pulls: [{ registry, digest }], pulls }) {
  return pulls.find((one) => one.image !== null)?.image ?? `${registry}/…${digest === null ? "" : `@${digest}`}`;
}

export const hasFailed = (pull) => pull.state === "failed" || pull.state === "abandoned";

const slower = (one, other) => (other.seconds > one.seconds ? other : one);

// The slowest pull that has not failed, or undefined. A pod in back-off fails again and again, and must hide no other pull.
export function slowestPull(rollouts) {
  const pulls = rollouts.flatMap((one) => one.pulls).filter((one) => !hasFailed(one));
  return pulls.length > 0 ? pulls.reduce(slower) : undefined;
}

// Of one node's pulls, the one that stands for the node: the last if it has not completed, otherwise the slowest complete one.
export function mainPull(pulls) {
  if (pulls.at(-1).state !== "complete") return pulls.at(-1);
  return pulls.filter((one) => one.state === "complete").reduce(slower);
}

// The pulls of each node, in the order in which the nodes began.
export function byNode({ pulls }) {
  const nodes = new Map();
  for (const pull of pulls) nodes.set(pull.node, [...(nodes.get(pull.node) ?? []), pull]);
  return nodes;
}
