// Returns a description of each visible text that is cut off, leaves its box, is split within a word, or covers another.
() => {
  const BOXES = "th, td, .tile, .panel, .opblock";
  const WORD_LENGTH_MAX = 12; // Longer words, and names, may have to be split.
  const faults = new Set();
  const lines = [];
  const width = document.documentElement.clientWidth;
  if (document.documentElement.scrollWidth > width) faults.add("the page scrolls sideways");

  const ancestors = (element) => (element === document.body ? [] : [element, ...ancestors(element.parentElement)]);
  const isOnlyForEars = (element) => element.matches(".skip") || getComputedStyle(element).clipPath === "inset(50%)";
  const scrolls = (element) => ["auto", "scroll"].includes(getComputedStyle(element).overflowX);
  const clips = (element) => getComputedStyle(element).overflowX !== "visible";

  function rectangles(node, start, end) {
    const range = new Range();
    range.setStart(node, start);
    range.setEnd(node, end);
    return [...range.getClientRects()].filter((one) => one.width > 0);
  }

  const walker = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
  while (walker.nextNode()) {
    const node = walker.currentNode;
    const text = node.data.trim().slice(0, 40);
    if (text === "" || !node.parentElement.checkVisibility({ visibilityProperty: true })) continue;
    const around = ancestors(node.parentElement);
    if (around.some(isOnlyForEars) || around.some(scrolls)) continue;
    const boxes = around.filter((one) => one.matches(BOXES) || clips(one)).map((one) => one.getBoundingClientRect());
    for (const line of rectangles(node, node.data.search(/\S/), node.data.trimEnd().length)) {
      // A line's rectangle is higher than its letters.
      const [top, bottom] = [line.top + line.height / 4, line.bottom - line.height / 4];
      const isIn = (box) => line.left >= box.left - 1 && line.right <= box.right + 1 && top >= box.top && bottom <= box.bottom;
      if (line.left < -1 || line.right > width + 1 || !boxes.every(isIn)) faults.add(`"${text}" is cut or leaves its box`);
      lines.push({ node, text, left: line.left, right: line.right, top, bottom });
    }
    for (const { 0: word, index } of node.parentElement.closest("code, pre") ? [] : node.data.matchAll(/(?<!\S)\p{L}+(?!\S)/gu)) {
      if (word.length <= WORD_LENGTH_MAX && rectangles(node, index, index + word.length).length > 1) faults.add(`"${word}" is split`);
    }
  }

  lines.sort((one, other) => one.top - other.top);
  lines.forEach((one, place) => {
    for (let next = place + 1; next < lines.length && lines[next].top < one.bottom; next += 1) {
      const other = lines[next];
      const common = Math.min(one.right, other.right) - Math.max(one.left, other.left);
      if (other.node !== one.node && common > 1) faults.add(`"${one.text}" and "${other.text}" overlap`);
    }
  });
  return [...faults];
}
