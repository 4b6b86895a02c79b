// Recent pulls of all nodes, as a list of rollouts. The node asks all others for them, so they are not an event.

import { setTextAndAge } from "./clock.js";
import { byId, make, renew, setText } from "./dom.js";
import { bytes, missingText, plural, seconds, shortName, shortNode } from "./format.js";
import { ask, pauseFor, poll } from "./poll.js";
import { byNode, hasFailed, isSame, mainPull, mayBeginBefore, nameOf, rolloutsOf, slowestPull } from "./rollouts.js";
import { added, PULL_SOURCES, split, total } from "./sources.js";
import { explanation, timeline } from "./timeline.js";

const PAUSE_MS = 3000;
const RECENT_MAX = 100;
const OF_IMAGE_MAX = 5000;
const SHOWN_MAX = 5;

let list = null;
let rollouts = [];
let lastKey = 0; // A rollout keeps its key, and so its row, while pulls join it or drop out of the list.
let chosen = null; // Until the reader chooses a rollout, the one with the slowest pull is shown.
let showsAllRollouts = false;
let showsAllNodes = false;

export function pulls() {
  poll("pulls", async () => {
    const recent = await ask(`api/v1/pulls?all_nodes=true&limit=${RECENT_MAX}`);
    const found = rolloutsOf(recent.pulls);
    if (recent.pulls.length === RECENT_MAX) await complete(found);
    for (const one of found) one.key = rollouts.find((old) => isSame(old, one) && !found.some(({ key }) => key === old.key))?.key ?? ++lastKey;
    list = recent;
    rollouts = found;
    show();
    return pauseFor(list.nodes, PAUSE_MS);
  });
  // A rollout that the reader examines stays, also if a slower pull arrives.
  for (const event of ["click", "focusin"]) {
    byId("rollout").addEventListener(event, () => {
      chosen = current(rollouts);
    });
  }
  byId("pulls-more").addEventListener("click", () => {
    showsAllRollouts = !showsAllRollouts;
    show();
  });
  byId("rollout-more").addEventListener("click", () => {
    showsAllNodes = !showsAllNodes;
    show();
  });
  byId("failed-pulls").addEventListener("click", unfoldFailure);
}

function unfoldFailure() {
  const pull = latestFailure();
  chosen = rolloutOf(pull, rollouts);
  showsAllNodes = true; // Many nodes may have failed.
  show();
  byId("pulls-panel").open = true;
  const row = document.querySelector(`#rollout-nodes > [data-key="${CSS.escape(pull.node)}"] > details`);
  row.open = true;
  row.firstElementChild.focus();
}

// The list is cut off, so the rollouts near its end may have earlier pulls. Asks for those of the one in the picture.
async function complete(rollouts) {
  const oldest = Math.min(...rollouts.map((one) => one.start));
  for (const one of rollouts) one.isPartial = mayBeginBefore(one, oldest);
  const shown = current(rollouts);
  if (!shown.isPartial || shown.digest === null) return;
  const { pulls: all } = await ask(`api/v1/pulls?all_nodes=true&limit=${OF_IMAGE_MAX}&image=${encodeURIComponent(shown.digest)}`);
  const whole = rolloutsOf(all).find((one) => isSame(one, shown));
  if (whole !== undefined) rollouts[rollouts.indexOf(shown)] = whole;
}

const rolloutOf = (pull, rollouts) => rollouts.find((one) => one.pulls.includes(pull));
const mainPulls = (rollout) => [...byNode(rollout).values()].map(mainPull);
const latestFailure = () => rollouts.flatMap(mainPulls).filter(hasFailed).reduce((one, other) => (other.start > one.start ? other : one));

function current(rollouts) {
  return rollouts.find((one) => chosen !== null && isSame(one, chosen)) ?? rolloutOf(slowestPull(rollouts), rollouts) ?? rollouts[0];
}

function showFailures() {
  const failed = rollouts.flatMap(mainPulls).filter(hasFailed);
  byId("failures").hidden = failed.length === 0;
  if (failed.length === 0) return;
  setText(byId("failed-pulls"), `Pulls failed on ${plural(new Set(failed.map((one) => one.node)).size, "node")}`);
  describe(byId("failure-remark"), latestFailure(), "latest: ");
  byId("failure-private").hidden = rolloutOf(latestFailure(), rollouts).pulls.some((one) => one.image !== null);
}

function describe(element, pull, prefix = "") {
  const what = `${shortName(nameOf(rolloutOf(pull, rollouts)))} on ${shortNode(pull.node)}`;
  setTextAndAge(element, `${[prefix + what, explanation(pull)].filter(Boolean).join(" · ")} · `, pull.started_at);
}

function showTile() {
  const pull = slowestPull(rollouts);
  setText(byId("slowest"), pull ? seconds(pull.seconds) : "–");
  if (pull) describe(byId("slowest-remark"), pull);
  else setText(byId("slowest-remark"), rollouts.length > 0 ? "no pull has completed" : "no pulls yet");
}

function show() {
  showTile();
  showFailures();
  byId("pulls-empty").hidden = rollouts.length > 0;
  byId("pulls-body").hidden = rollouts.length === 0;
  const missing = list.missing.filter((one) => one.reason !== "truncated"); // Those have sent their latest pulls.
  setText(byId("pulls-count"), `on ${plural(list.nodes, "node")}`);
  setText(byId("pulls-notes"), missingText(missing));
  if (rollouts.length === 0) return;
  const shown = current(rollouts);
  const focused = Number(document.querySelector("#pulls > :focus-within")?.dataset.key);
  const first = rollouts.filter((one, place) => place < SHOWN_MAX || one === shown || one.key === focused || one.pulls.some(hasFailed));
  byId("pulls-more").hidden = first.length === rollouts.length;
  setText(byId("pulls-more"), showsAllRollouts ? "Show fewer" : `Show all ${rollouts.length}`);
  renew(byId("pulls"), showsAllRollouts ? rollouts : first, (one) => one.key, create, (element, one) => {
    update(element, one);
    element.firstElementChild.setAttribute("aria-pressed", String(one === shown));
    element.firstElementChild.onclick = () => {
      chosen = one;
      show();
      byId("rollout").scrollIntoView({ block: "nearest" }); // On a narrow screen, it is below the list.
    };
  });
  timeline(shown, showsAllNodes);
}

function create() {
  const bar = make("span", { className: "split", attributes: { role: "img" } });
  const facts = make("span", { className: "facts" }, make("span"), make("b"));
  return make("li", {}, make("button", { type: "button", attributes: { "aria-controls": "rollout" } }, make("code"), bar, facts));
}

function update(element, rollout) {
  const [name, bar, facts] = element.firstElementChild.children;
  const main = mainPulls(rollout);
  setText(name, shortName(nameOf(rollout)));
  split(bar, added(rollout.pulls.map((one) => one.bytes), PULL_SOURCES), PULL_SOURCES);
  const size = Math.max(...main.map((one) => total(one.bytes, PULL_SOURCES)));
  const nodes = `${rollout.isPartial ? "at least " : ""}${plural(main.length, "node")}`;
  setTextAndAge(facts.firstElementChild, `${nodes} · ${size > 0 ? `${bytes(size)} · ` : ""}`, rollout.pulls.at(-1).started_at);
  setText(facts.lastElementChild, outcome(main));
  facts.lastElementChild.dataset.state = main.some(hasFailed) ? "failed" : "";
}

// What became of the main pull of each node.
function outcome(main) {
  const failed = main.filter(hasFailed).length;
  const running = main.filter((one) => one.state === "running").length;
  const unknown = main.filter((one) => one.state === "unknown").length;
  if (failed > 0) return `${failed} failed`;
  if (running > 0) return `${running} running`;
  if (unknown > 0) return `${unknown} with an unknown end`;
  const times = main.map((one) => one.seconds);
  const [least, most] = [Math.min(...times), Math.max(...times)].map(seconds);
  return least === most ? most : `${least} to ${most}`;
}
