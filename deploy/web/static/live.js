"use strict";
// Applies server-sent HTML fragments by element id, and marks the page stale when they stop.
const live = document.querySelector("[data-live]");
const STALE_AFTER_MS = 4000;
let lastUpdateMs = Date.now();
let paused = false;
let pending = {};

function show() {
  for (const [id, html] of Object.entries(pending)) {
    const part = document.getElementById(id);
    if (!part) continue;
    const expanded = [...part.querySelectorAll("details[id][open]")];
    part.innerHTML = html;
    for (const each of expanded) document.getElementById(each.id)?.setAttribute("open", "");
  }
  pending = {};
}

function connect() {
  const source = new EventSource(live.dataset.live);
  source.onmessage = (message) => {
    lastUpdateMs = Date.now();
    Object.assign(pending, JSON.parse(message.data));
    if (!paused) show();
  };
  source.onerror = () => {
    source.close(); // browsers do not reconnect after an HTTP error from a proxy
    setTimeout(connect, 1000);
  };
}

connect();
setInterval(() => {
  const silent = Date.now() - lastUpdateMs;
  live.classList.toggle("stale", silent > STALE_AFTER_MS);
  for (const each of document.querySelectorAll("[data-silent]")) each.textContent = Math.round(silent / 1000);
}, 500);

for (const button of document.querySelectorAll("[data-hold]")) {
  button.hidden = false;
  button.addEventListener("click", () => {
    paused = !paused;
    button.setAttribute("aria-pressed", String(paused));
    if (!paused) show();
  });
}
