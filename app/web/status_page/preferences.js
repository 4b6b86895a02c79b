// What the reader has chosen, across visits. If the browser blocks its storage, a choice lasts until the page is left.

export function recall(name) {
  try {
    return localStorage.getItem(`peerd-${name}`);
  } catch {
    return null;
  }
}

export function remember(name, value) {
  try {
    localStorage.setItem(`peerd-${name}`, value);
  } catch {
    // The storage is blocked or full.
  }
}

export function rememberPanels() {
  for (const panel of document.querySelectorAll(".panel")) {
    // Findings and pulls always begin unfolded, so that an earlier choice hides no new problem.
    if (panel.open) continue;
    panel.open = recall(panel.id) === "open";
    panel.addEventListener("toggle", () => remember(panel.id, panel.open ? "open" : "folded"));
  }
}
