// Images, files and models in the cluster or on this node, as `peerd ls` lists them. Polled only while the panel is open.

import { setTextAndAge } from "./clock.js";
import { byId, make, renew, setText } from "./dom.js";
import { bytes, names, plural, share, shortName } from "./format.js";
import { ask, poll } from "./poll.js";

const ASKED_MAX = 10_000; // The most that the API allows, so that the filter finds old items too.
const SHOWN_MAX = 50;
const PAUSE_MS = 3000;
// The node builds these lists on request, so the pause grows with their cost.
const PAUSE_MS_PER_ITEM = 3;
const PAUSE_MS_PER_NODE = 200;
const STATES = {
  containerd: "in containerd",
  prepared: "prepared",
  cached: "only cached",
  partly_cached: "partly cached",
  manifest_only: "only the manifest",
  unknown: "unknown",
};
const MISSING = { no_answer: "No response from", truncated: "Only the most recently read items of" };

const lists = { cluster: null, node: null };
let chosen = null; // The image whose nodes are shown: `key` of its row, its `id`, and `holders` once they are known.
let askCluster;

const keyOf = (item) => `${item.name} ${item.id}`;
const pauseAfter = ({ items, nodes }) => Math.max(PAUSE_MS, items.length * PAUSE_MS_PER_ITEM, nodes * PAUSE_MS_PER_NODE);

export function contents() {
  const panel = byId("contents-panel");
  askCluster = poll("cluster-items", clusterRound, () => panel.open);
  const askNode = poll("node-items", nodeRound, () => panel.open);
  panel.addEventListener("toggle", askCluster);
  panel.addEventListener("toggle", askNode);
  panel.addEventListener("input", show);
}

async function nodeRound() {
  lists.node = await ask(`api/v1/items?limit=${ASKED_MAX}`);
  show();
  return pauseAfter(lists.node);
}

// Both requests are sent together, so that the node asks the other nodes once for them.
async function clusterRound() {
  const image = chosen;
  const [list, ofImage] = await Promise.all([
    ask(`api/v1/items?all_nodes=true&limit=${ASKED_MAX}`),
    image && ask(`api/v1/items?all_nodes=true&image=${encodeURIComponent(image.id)}`),
  ]);
  lists.cluster = list;
  if (image !== null) image.holders = ofImage.holders[0] ?? { states: {} };
  show();
  return pauseAfter(list);
}

// A node that has fetched something only for its peers does not know its name, but they do.
function named(items) {
  const known = new Map(lists.cluster?.items.map((one) => [one.id, one]));
  return items.map((one) => {
    const { name, kind } = one.name === null ? (known.get(one.id) ?? one) : one;
    return { ...one, name, kind };
  });
}

function show() {
  const isCluster = document.querySelector("[name=contents-scope]:checked").value === "cluster";
  const list = isCluster ? lists.cluster : lists.node;
  const items = named(list?.items ?? []);
  const wanted = byId("contents-filter").value.trim().toLowerCase();
  const fitting = items.filter((one) => `${one.name ?? ""} ${one.id} ${one.source} ${one.kind}`.toLowerCase().includes(wanted));
  const shown = fitting.slice(0, SHOWN_MAX);
  setText(byId("contents-count"), list === null ? "loading" : countText(list, wanted ? fitting.length : null, shown.length));
  setText(byId("contents-notes"), list === null ? "" : notes(list).join(" "));
  byId("contents-empty").hidden = list?.total !== 0;
  byId("contents-table").hidden = shown.length === 0;
  byId("contents-where").textContent = isCluster ? "Nodes" : "Complete";
  const rows = shown.flatMap((item) => (isCluster && keyOf(item) === chosen?.key ? [{ item }, { holders: chosen.holders }] : [{ item }]));
  renew(
    byId("contents"),
    rows,
    ({ item }) => (item ? `${keyOf(item)} ${isCluster}` : "holders"),
    ({ item }) => (item ? create(item, isCluster) : make("tr", { className: "holders" }, make("td", { colSpan: 5 }))),
    (element, { item, holders }) => (item ? update(element, item, isCluster ? list.nodes : null) : updateHolders(element, holders)),
  );
}

function countText({ total }, found, shown) {
  const count = found === null ? plural(total, "item") : `${found} of ${plural(total, "item")}`;
  return shown < (found ?? total) ? `${count}, ${shown} shown` : count;
}

function notes({ items, total, missing }) {
  const cut = items.length < total ? [`The filter searches the ${items.length} most recently read items.`] : [];
  return [...missing.map((one) => `${MISSING[one.reason]} ${names(one.names, one.count)}.`), ...cut];
}

function create(one, isCluster) {
  const name = make("th", { scope: "row" }, make("code", { title: one.id }, shortName(one.name ?? one.id)), make("span", { className: "kind" }));
  const cells = ["Source", "Size", isCluster ? "Nodes" : "Complete", "Last read"].map((label) => make("td", { dataset: { label } }));
  cells[1].className = "number";
  // The API names the nodes only for images.
  cells[2].append(isCluster && one.kind === "image" ? make("button", { type: "button", className: "link", onclick: () => choose(one) }) : make("span"));
  return make("tr", {}, name, ...cells);
}

function choose(item) {
  chosen = keyOf(item) === chosen?.key ? null : { key: keyOf(item), id: item.id, holders: null };
  show();
  if (chosen !== null) askCluster();
}

// `nodes` is the number of nodes in the cluster's list, and null for this node's.
function update(element, one, nodes) {
  const [name, source, size, { firstElementChild: where }, read] = element.children;
  setText(name.lastElementChild, one.kind);
  setText(source, one.source);
  setText(size, one.size_bytes === null ? "unknown" : bytes(one.size_bytes));
  setText(where, nodes === null ? completeness(one) : nodesText(one, nodes));
  if (where.matches("button")) where.setAttribute("aria-expanded", String(keyOf(one) === chosen?.key));
  setTextAndAge(read, one.last_read_at === null ? "–" : "", one.last_read_at);
}

const completeness = (one) => (one.complete_nodes > 0 ? "100 %" : share(one.held_bytes, one.size_bytes ?? 0));

function nodesText(one, nodes) {
  if (one.states) {
    const others = Object.keys(STATES).filter((state) => state !== "containerd" && one.states[state] > 0);
    return [`${one.states.containerd} of ${nodes} in containerd`, ...others.map((state) => `${one.states[state]} ${STATES[state]}`)].join(", ");
  }
  const partial = one.nodes - one.complete_nodes;
  return `${one.complete_nodes} of ${nodes}${partial > 0 ? ` (+${partial} partial)` : ""}`;
}

function updateHolders(element, holders) {
  const found = Object.entries(holders?.states ?? {}).filter(([, nodes]) => nodes.length > 0);
  const lines = found.map(([state, nodes]) => `${nodes.length} ${STATES[state]}: ${nodes.join(", ")}`);
  if (lines.length === 0) lines.push(holders === null ? "Asking the nodes…" : "No node has it.");
  renew(element.firstElementChild, lines, String, (line) => make("p", {}, line), () => {});
}
