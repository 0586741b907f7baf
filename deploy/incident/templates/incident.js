// Filters the entries by host, kind and text. With no kind ticked, all kinds are shown.
(function () {
  "use strict";
  const form = document.getElementById("filters");
  const rows = Array.from(document.querySelectorAll("#entries tbody tr"), (row) => ({
    row,
    text: `${row.cells[3].textContent} ${row.cells[4].textContent}`.toLowerCase(),
  }));
  function filter() {
    const chosen = new FormData(form);
    const host = chosen.get("host");
    const kinds = chosen.getAll("kind");
    const search = chosen.get("search").trim().toLowerCase();
    let shown = 0;
    for (const { row, text } of rows) {
      const matches = (!host || row.dataset.host === host)
        && (!kinds.length || kinds.includes(row.dataset.kind)) && text.includes(search);
      row.hidden = !matches;
      shown += matches;
    }
    form.elements.shown.value = shown;
  }
  form.addEventListener("input", filter);
  form.addEventListener("submit", (event) => event.preventDefault());
  form.addEventListener("reset", () => setTimeout(filter));
  // A link from a key moment must not lead to a hidden row.
  document.addEventListener("click", function (event) {
    const link = event.target.closest("a[href^='#e']");
    if (link && document.getElementById(link.hash.slice(1)).hidden) {
      form.reset();
      filter();
    }
  });
  filter();
})();
