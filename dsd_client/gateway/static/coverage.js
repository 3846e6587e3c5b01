// Draws how a model's layers are covered, and the gateway's load. The chat page and the status page share it.

import { byId, create, update } from "./dom.js";
import { count } from "./format.js";

export function drawCoverage(coverage) {
  const holes = coverage.filter((nodes) => !nodes).length;
  const fewest = Math.min(...coverage);
  let text = `All ${coverage.length} layers are served${fewest > 1 ? `, each by at least ${fewest} nodes` : ""}.`;
  if (holes) text = `${holes} of ${coverage.length} layers are not served.`;
  if (!coverage.length) text = "No layer is served.";
  byId("coverage-text").textContent = text;
  const cells = coverage.map((nodes, layer) => {
    const cell = create("span", nodes > 1 ? "often" : nodes ? "once" : "never");
    return Object.assign(cell, { title: `layer ${layer}: ${count(nodes, "node")}` });
  });
  update(byId("coverage"), cells);
}

export function drawLoad(load) {
  byId("load-speed").textContent = load.tokens_per_second.toFixed(1);
  byId("load-running").textContent = load.running;
  byId("load-waiting").textContent = load.waiting;
}

export function spanBar([first, end], numLayers) {
  const filled = create("i");
  filled.style.left = `${(100 * first) / numLayers}%`;
  filled.style.width = `${(100 * (end - first)) / numLayers}%`;
  return create("div", "span layers", filled);
}
