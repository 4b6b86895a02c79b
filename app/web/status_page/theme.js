// Light, dark, or the system's setting.

import { byId } from "./dom.js";
import { recall, remember } from "./preferences.js";

const THEMES = { system: ["◐", "system setting"], light: ["☀", "light"], dark: ["☾", "dark"] };

export function theme(changed) {
  const button = byId("theme");
  const stored = recall("theme");
  let current = stored !== null && stored in THEMES ? stored : "system";

  function apply() {
    if (current === "system") delete document.documentElement.dataset.theme;
    else document.documentElement.dataset.theme = current;
    const [sign, words] = THEMES[current];
    button.textContent = sign;
    button.setAttribute("aria-label", `Colours: ${words}`);
    button.title = `Colours: ${words}`;
  }

  button.addEventListener("click", () => {
    const names = Object.keys(THEMES);
    current = names[(names.indexOf(current) + 1) % names.length];
    remember("theme", current);
    apply();
    changed();
  });
  apply();
}
