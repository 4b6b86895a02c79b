// Sources of bytes. Each has a name in the API and in the style sheet, a word for legends, and one for sentences.

import { bytes } from "./format.js";
import { make, renew } from "./dom.js";

const CACHE = ["cache", "local cache", "from local cache"];
const PEER = ["peer", "peers", "from peers"];

// Of responses, in the order of the chart's stack: upstream on top.
export const SOURCES = [CACHE, ["containerd", "containerd", "from containerd"], PEER, ["upstream", "upstream", "from upstream"]];
export const PULL_SOURCES = [
  ["present", "already present", "already present"],
  ["prepared", "prepared", "prepared"],
  CACHE,
  PEER,
  ["upstream", "registry", "from the registry"],
  ["bypassed", "bypassed", "without peerd"],
  ["lazy", "read on demand", "read on demand"],
];

export const total = (counts, sources) => sources.reduce((sum, [name]) => sum + counts[name], 0);

export function added(many, sources) {
  return Object.fromEntries(sources.map(([name]) => [name, many.reduce((sum, counts) => sum + counts[name], 0)]));
}

// Such as "1.00 MiB from peers, 2.00 MiB from upstream"; empty without bytes.
export function bySource(counts, sources) {
  return sources.filter(([name]) => counts[name] > 0).map(([name, , words]) => `${bytes(counts[name])} ${words}`).join(", ");
}

// Explains the colours of these sources.
export function legend(list, sources) {
  renew(list, sources, ([source]) => source, ([source, words]) => make("li", {}, make("i", { dataset: { source } }), words), () => {});
}

// A bar that is split by source; `whole` is what its full length stands for.
export function split(bar, counts, sources, whole = total(counts, sources)) {
  if (bar.children.length !== sources.length) {
    bar.replaceChildren(...sources.map(([name]) => make("i", { dataset: { source: name } })));
  }
  sources.forEach(([name], place) => {
    bar.children[place].style.width = whole > 0 ? `${(100 * counts[name]) / whole}%` : "0";
  });
  const text = bySource(counts, sources) || "nothing yet";
  if (bar.getAttribute("aria-label") !== text) {
    bar.setAttribute("aria-label", text);
    bar.title = text;
  }
}
