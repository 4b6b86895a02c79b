// A rollout as a picture: a row for each node, and in it a bar for each pull, all on one time axis. A row unfolds to its pulls.

import { byId, make, renew, setText } from "./dom.js";
import { plural, seconds, shortName, shortNode, timeOfDay } from "./format.js";
import { byNode, hasFailed, mainPull, nameOf } from "./rollouts.js";
import { added, bySource, legend, PULL_SOURCES, split, total } from "./sources.js";

const NODES_MAX = 20;
const STEPS = [0.1, 0.2, 0.5, 1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 21600, 86400];
const TICKS_MAX = 5;

export function timeline(rollout, showsAll) {
  const nodes = [...byNode(rollout)].map(([node, pulls]) => ({ node, label: shortNode(node), pulls }));
  const shown = showsAll ? nodes : mostRelevant(nodes);
  byId("rollout-more").hidden = nodes.length <= NODES_MAX;
  setText(byId("rollout-more"), showsAll ? "Show fewer nodes" : `Show all ${nodes.length} nodes`);
  const duration = rollout.end - rollout.start;
  const step = STEPS.find((one) => duration <= one * TICKS_MAX) ?? duration / TICKS_MAX;
  const steps = Math.max(1, Math.ceil(duration / step));
  const axis = { start: rollout.start, length: steps * step };
  byId("rollout").style.setProperty("--steps", steps);

  setText(byId("rollout-name"), shortName(nameOf(rollout)));
  const began = timeOfDay(rollout.start * 1000);
  const part = shown.length < nodes.length ? `, the ${shown.length} slowest shown` : "";
  setText(byId("rollout-facts"), `from ${began}, ${seconds(duration)} for ${plural(nodes.length, "node")}${part}`);
  byId("rollout-private").hidden = rollout.pulls.some((one) => one.image !== null);
  renew(byId("rollout-nodes"), shown, (row) => row.node, create, (element, row) => update(element, row, axis));
  const ticks = [...Array(steps + 1).keys()];
  renew(byId("rollout-axis"), ticks, String, () => make("li"), (element, tick) => {
    element.style.left = percent(tick, steps);
    setText(element, tick === 0 ? "0" : seconds(tick * step).replace(".0 ", " "));
  });
  const sum = added(shown.flatMap((row) => row.pulls.map(drawn)), PULL_SOURCES);
  const hasTail = shown.some((row) => row.pulls.some((pull) => pull.last_byte_seconds !== null));
  const tail = hasTail ? [["unpacking", "unpacking after the last byte"]] : [];
  legend(byId("rollout-legend"), [...PULL_SOURCES.filter(([source]) => sum[source] > 0), ...tail]);
}

// Of many nodes, those that have failed or took longest, and those that the reader has unfolded or focused, in their order.
function mostRelevant(nodes) {
  const unfolded = new Set([...document.querySelectorAll("#rollout-nodes > :is(:has([open]), :focus-within)")].map((row) => row.dataset.key));
  const weight = ({ pulls }) => (hasFailed(pulls.at(-1)) ? Number.MAX_VALUE : Math.max(...pulls.map((one) => one.seconds)));
  const worst = new Set([...nodes].sort((one, other) => weight(other) - weight(one)).slice(0, NODES_MAX));
  return nodes.filter((one) => worst.has(one) || unfolded.has(one.node));
}

const percent = (part, whole) => `${whole > 0 ? (100 * part) / whole : 100}%`;

// Layers that took no time colour a bar only if there are no others.
function drawn({ bytes }) {
  const loaded = { ...bytes, present: 0, lazy: 0 };
  return total(loaded, PULL_SOURCES) > 0 ? loaded : bytes;
}

function create({ label }) {
  const result = make("span", { className: "result" }, make("b"), " ", make("span", {}, make("span", { className: "sources" }), " ", make("span", { className: "cause" })));
  const summary = make("summary", {}, make("span", { className: "node" }, label), make("span", { className: "lane" }), result);
  return make("li", {}, make("details", {}, summary, make("div", { className: "attempts" }, make("p"), make("ol"))));
}

function update(element, { node, pulls }, axis) {
  const [summary, attempts] = element.firstElementChild.children;
  const [, lane, result] = summary.children;
  const main = mainPull(pulls);
  const failures = pulls.filter((one) => one !== main && hasFailed(one)).length;
  const [sources, cause] = result.lastElementChild.children;
  element.dataset.state = main.state;
  setText(result.firstElementChild, seconds(main.seconds));
  setText(sources, bySource(drawn(main), PULL_SOURCES).replaceAll(", ", ",\n"));
  setText(cause, [explanation(main), failures > 0 && `${plural(failures, "other pull")} failed`].filter(Boolean).join(" · "));
  setText(attempts.firstElementChild, `${plural(pulls.length, "pull")} on ${node}:`);
  renew(attempts.lastElementChild, pulls, (pull) => pull.started_at, () => make("li"), (line, pull) => {
    line.dataset.state = pull.state;
    setText(line, description(pull));
  });
  const createBar = () => make("span", { className: "bar" }, make("span", { className: "split", attributes: { role: "img" } }));
  renew(lane, pulls, (pull) => pull.started_at, createBar, (bar, pull) => {
    bar.dataset.state = pull.state;
    bar.style.left = percent(pull.start - axis.start, axis.length);
    bar.style.width = percent(pull.seconds, axis.length);
    bar.firstElementChild.style.width = percent(pull.last_byte_seconds ?? pull.seconds, pull.seconds);
    split(bar.firstElementChild, drawn(pull), PULL_SOURCES);
  });
}

function description(pull) {
  const sources = bySource(pull.bytes, PULL_SOURCES) || "no bytes";
  return [timeOfDay(pull.started_at), seconds(pull.seconds), explanation(pull), sources].filter(Boolean).join(" · ");
}

// Why a pull took its time, or failed; empty if that is unknown.
export function explanation({ state, error, before_peerd: isEarlier, waited_for: wait, bytes }) {
  if (state === "failed" || state === "abandoned") return error === null ? state : `${state}: ${error}`;
  if (state === "unknown") return "end unknown";
  if (isEarlier) return "before peerd ran";
  if (state === "running") return wait === null ? "running" : `waiting for ${culprit(wait)}`;
  if (bytes.bypassed > 0) return "bypassed peerd";
  if (bytes.prepared > 0 && bytes.cache + bytes.peer + bytes.upstream === 0) return "prepared";
  return wait === null ? "" : `waited for ${culprit(wait)}`;
}

function culprit({ kind, name }) {
  return name !== null ? shortNode(name) : { upstream: "the registry", peer: "a peer", limit: "a limit", disk: "the cache disk", containerd: "containerd" }[kind];
}
