// Shows a line chart's values at the point that is nearest to the pointer.
(function () {
  "use strict";
  function labelPosition(figure, position) {
    const elapsed = position.toLocaleString("en") + figure.dataset.unit;
    if (!figure.dataset.clock) return elapsed;
    const [start, speed] = figure.dataset.clock.split(" ").map(Number);
    return `${new Date(1000 * (start + position * speed)).toISOString().slice(11, 19)} (${elapsed})`;
  }
  for (const figure of document.querySelectorAll("figure[data-length]")) {
    const plot = figure.querySelector(":scope > svg");
    const length = Number(figure.dataset.length);
    const lines = Array.from(figure.querySelectorAll("[data-points]"), function (item) {
      const points = item.dataset.points.split("|").map((point) => point.split("="));
      return { item, values: new Map(points.map(([position, value]) => [Number(position), value])) };
    });
    const positions = lines.flatMap((line) => Array.from(line.values.keys()));
    const readout = document.createElement("div");
    readout.className = "readout";
    readout.hidden = true;
    figure.append(readout);
    function show(event) {
      const box = plot.getBoundingClientRect();
      const frame = figure.getBoundingClientRect();
      const pointed = (length * (event.clientX - box.left)) / box.width;
      const nearest = positions.reduce((a, b) => (Math.abs(b - pointed) < Math.abs(a - pointed) ? b : a));
      const values = document.createElement("div");
      values.className = nearest > length / 2 ? "legend before" : "legend";
      values.append(labelPosition(figure, nearest));
      for (const line of lines) {
        const row = document.createElement("div");
        row.append(line.item.querySelector("svg").cloneNode(true), line.item.querySelector(".name").cloneNode(true));
        row.append(`: ${line.values.get(nearest) ?? "–"}`);
        values.append(row);
      }
      readout.replaceChildren(values);
      readout.style.left = `${box.left - frame.left + (box.width * nearest) / length}px`;
      readout.style.top = `${box.top - frame.top}px`;
      readout.style.height = `${box.height}px`;
      readout.hidden = false;
    }
    plot.addEventListener("pointermove", show);
    plot.addEventListener("pointerdown", show);
    plot.addEventListener("pointerleave", function (event) {
      readout.hidden = event.pointerType !== "touch";  // a finger leaves as soon as it is lifted
    });
  }
})();
