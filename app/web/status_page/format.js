// Formats numbers for people.

const UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];

export function bytes(count) {
  const size = Math.abs(count);
  const power = size < 1 ? 0 : Math.min(UNITS.length - 1, Math.floor(Math.log2(size) / 10));
  const value = size / 1024 ** power;
  const digits = power === 0 || value >= 100 ? 0 : value >= 10 ? 1 : 2;
  return `${count < 0 ? "−" : ""}${value.toFixed(digits)} ${UNITS[power]}`;
}

export const rate = (count) => `${bytes(count)}/s`;

export function share(part, whole) {
  if (whole <= 0) return "–";
  const percent = (100 * part) / whole;
  // 99.96 % must not be shown as 100 %.
  const text = percent > 99 && percent < 100 ? (Math.floor(percent * 10) / 10).toFixed(1) : percent.toFixed(0);
  return `${text} %`;
}

export function duration(seconds) {
  const steps = [[86400, "d"], [3600, "h"], [60, "min"], [1, "s"]];
  const place = Math.max(0, steps.findIndex(([length]) => seconds >= length));
  const [length, unit] = seconds < 1 ? steps[3] : steps[place];
  const whole = Math.floor(seconds / length);
  const next = steps[place + 1];
  const rest = next === undefined || whole >= 10 ? 0 : Math.floor((seconds % length) / next[0]);
  return rest > 0 && seconds >= 60 ? `${whole} ${unit} ${rest} ${next[1]}` : `${whole} ${unit}`;
}

// The time of a pull, for which tenths matter.
export const seconds = (count) => (count < 9.95 ? `${count.toFixed(1)} s` : duration(Math.round(count)));

export const timeOfDay = (instant) => new Date(instant).toLocaleTimeString([], { hour12: false });

// The first digits of a digest, a key or a commit are enough.
export function shortKey(key) {
  return key.replace(/(sha256:|sha512:|url:|@)([0-9a-f]{12})[0-9a-f]{28,}/g, "$1$2…");
}

// The name in all tables. The API names files with their scheme in some lists, and without it in others.
// Control characters could hide a part of it, or reverse the text around it.
export const shortName = (name) => shortKey(name).replace(/^https?:\/\//, "").replace(/[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu, "\ufffd");

// Clouds name their machines like hosts, such as ip-10-0-0-7.eu-central-1.compute.internal.
export const shortNode = (name) => name.replace(/^([^.]*[a-z][^.]*)(\.[^.]+){2,}$/, "$1");

export const plural = (count, one, many = `${one}s`) => `${count} ${count === 1 ? one : many}`;

const NAMES_MAX = 3;

// The first names of nodes. `count` is their number, if `list` is incomplete.
export function names(list, count = list.length) {
  const shown = list.slice(0, NAMES_MAX);
  return shown.join(", ") + (count > shown.length ? ` and ${count - shown.length} more` : "");
}

const MISSING = { no_answer: "Not included:", truncated: "Included only in part:" };

// Names the nodes that are missing from a list. What is wrong with them is for the health tile to say.
export const missingText = (missing) => missing.map((one) => `${MISSING[one.reason]} ${names(one.names, one.count)}.`).join(" ");

// The period of the totals of these nodes, each of which has its own start.
export function period(totals) {
  const [since] = totals.map((one) => one.since).sort();
  return since === undefined ? "" : `since ${since.slice(0, 16).replace("T", " ")} UTC`;
}
