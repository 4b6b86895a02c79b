// Marks the tables that style.css shows as cards on a phone, and gives each cell its column's heading.
// Tables of figures stay tables, and scroll sideways, because readers compare their columns.
document.addEventListener("DOMContentLoaded", () => {
  for (const table of document.querySelectorAll("table.docutils")) {
    const headings = [...table.querySelectorAll("th")].map((cell) => cell.textContent.trim());
    // Half of a phone's width would break a longer name in the middle.
    const hasLongName = [...table.querySelectorAll("code .pre")].some((word) => word.textContent.length > 18);
    if ((headings.length < 3 && !hasLongName) || table.querySelector("th.text-right")) {
      continue;
    }
    table.classList.add("cards");
    for (const cell of table.querySelectorAll("td")) {
      cell.dataset.heading = headings[cell.cellIndex];
    }
  }
});

// Lets long values, paths and URLs in tables wrap between their parts, so that they push no column off the page.
document.addEventListener("DOMContentLoaded", () => {
  for (const element of document.querySelectorAll("table.docutils td :is(p, .pre)")) {
    const texts = [...element.childNodes].filter((node) => node instanceof Text && /\S{24}/.test(node.data));
    for (const text of texts) {
      const parts = text.data.split(/(?<=[a-z]{3})(?=[./][a-z]{3})|(?<=\w=|:\/\/)/i);
      text.replaceWith(...parts.flatMap((part) => [document.createElement("wbr"), part]).slice(1));
    }
  }
});
