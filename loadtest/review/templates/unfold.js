// A link to a figure's evidence opens the folded part that holds it. Older browsers do not.
document.addEventListener("click", function (event) {
  const link = event.target.closest('a[href^="#"]');
  let part = link && document.getElementById(link.getAttribute("href").slice(1));
  while ((part = part && part.parentElement.closest("details"))) {
    part.open = true;
  }
});
