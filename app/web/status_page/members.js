// Members by zone, with their state, cache and traffic.

import { byId, make, renew, setText } from "./dom.js";
import { bytes, period } from "./format.js";
import { isUnreachable } from "./freshness.js";
import { STATES } from "./nodes.js";

const SHOWN_MAX = 100;
const before = new Map();

const stateText = (member) => member.stateText ?? STATES[member.state];

// `nodes` is from `nodesOf`.
export function members(nodes) {
  const list = isUnreachable() ? nodes.map(withoutContact) : nodes;
  announce(list);
  const shown = list.length > SHOWN_MAX ? mostRelevant(list) : list;
  setText(byId("members-count"), aliveText(list) + (shown.length < list.length ? `, ${shown.length} shown` : ""));
  renew(byId("members"), rows(shown), (row) => row.key, create, update);
  const since = period(list.map((member) => member.load?.totals).filter(Boolean));
  setText(byId("members-period"), since && `Traffic ${since}, as in “Upstream traffic saved”. A node also downloads for its peers.`);
}

// Without its own node, the page knows only what the others were.
function withoutContact(member) {
  if (member.me) return { ...member, state: "failed", stateText: "unreachable" };
  return member.state === "alive" ? { ...member, state: "unknown", stateText: "was alive" } : member;
}

function aliveText(list) {
  if (isUnreachable()) return `${list.length} last known`;
  return `${list.filter((member) => member.state === "alive").length} of ${list.length} alive`;
}

// Of many members, show failed ones first, then this node, then others.
function mostRelevant(list) {
  const weight = (member) => (member.state === "failed" || member.state === "absent" ? 0 : member.me ? 1 : member.state === "left" ? 3 : 2);
  return [...list].sort((one, other) => weight(one) - weight(other)).slice(0, SHOWN_MAX);
}

function rows(list) {
  const zones = new Map();
  for (const member of list) zones.set(member.zone ?? "", [...(zones.get(member.zone ?? "") ?? []), member]);
  const grouped = [...zones.keys()].some((zone) => zone !== "");
  const found = [];
  for (const zone of [...zones.keys()].sort()) {
    const those = zones.get(zone).sort((one, other) => one.name.localeCompare(other.name, undefined, { numeric: true }));
    if (grouped) found.push({ key: `zone ${zone}`, zone, those });
    found.push(...those.map((member) => ({ key: `member ${member.name}`, member })));
  }
  return found;
}

function create(row) {
  if (row.those !== undefined) {
    return make("tr", { className: "zone" }, make("th", { colSpan: 5, scope: "colgroup" }));
  }
  const name = make("th", { scope: "row" }, make("b"), " ", make("span", { className: "badge", hidden: !row.member.me }, "this node"));
  const state = make("td", {}, make("span", { className: "state" }));
  const cache = make("td", { dataset: { label: "Cache" } }, make("div", { className: "meter" }, make("i")), make("span"), make("p", { className: "remark" }));
  const numbers = ["Sent to clients", "From upstream"].map((label) => make("td", { className: "number", dataset: { label } }));
  return make("tr", {}, name, state, cache, ...numbers);
}

function update(element, row) {
  if (row.those !== undefined) {
    setText(element.firstElementChild, `${row.zone || "without a zone"} · ${aliveText(row.those)}`);
    return;
  }
  const { member } = row;
  const [name, state, cache, sent, downloaded] = element.children;
  element.dataset.state = member.state;
  setText(name.firstElementChild, member.name);
  name.title = [member.peer_address, member.version && `version ${member.version}`].filter(Boolean).join(", ");
  state.firstElementChild.dataset.state = member.state;
  setText(state.firstElementChild, stateText(member));
  const { load } = member;
  const used = load ? load.cache_used_bytes : 0;
  const [meter, usage, shortage] = cache.children;
  meter.firstElementChild.style.width = load ? `${Math.min(100, (100 * used) / load.cache_limit_bytes)}%` : "0";
  setText(usage, load ? `${bytes(used)} of ${bytes(load.cache_limit_bytes)}` : "–");
  setText(shortage, load && load.cache_limit_bytes < load.cache_quota_bytes ? `no room for the configured ${bytes(load.cache_quota_bytes)}` : "");
  setText(sent, load?.totals ? bytes(load.totals.delivered_bytes) : "–");
  setText(downloaded, load?.totals ? bytes(load.totals.upstream_bytes) : "–");
}

// Changes for screen readers. Others see them in the table.
function announce(list) {
  const news = [];
  for (const member of list) {
    const was = before.get(member.name);
    if (before.size > 0 && was !== member.state) news.push(`${member.name} ${member.state === "alive" ? "is alive" : stateText(member)}`);
  }
  list.forEach((member) => before.set(member.name, member.state));
  if (news.length > 0) byId("announcer").textContent = news.join(", ");
}
