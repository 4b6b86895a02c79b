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
