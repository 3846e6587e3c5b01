// The status page, which needs no key. It draws status.json, and asks again while it is visible.

import { drawCoverage, drawLoad, spanBar } from "./coverage.js";
import { byId, command, create, showMessage, update } from "./dom.js";
import { layers, size } from "./format.js";
import { facts, hardware, heading, totals } from "./machines.js";

const POLL_MILLISECONDS = 5000;

function drawStatus(status) {
  const isClosed = status.is_entry_down && Boolean(status.model);
  const [className, textContent] = !status.is_ready ? ["no", "not ready"] : isClosed ? ["soon", "closed to newcomers"] : ["yes", "ready"];
  Object.assign(byId("ready"), { className, textContent });
  byId("entry-down").hidden = !isClosed;
  byId("status-model").firstChild.textContent = status.model ?? "This swarm is offline";
  drawCoverage(status.coverage);
  if (!status.model) byId("coverage-text").textContent = "None of its machines answers. Come back later, or tell whoever runs it.";
  drawLoad(status.load);
  byId("load-machines").textContent = status.machine_count;
  byId("load-cache").textContent = `${Math.round(100 * status.load.kv_cache_usage)}%`;
  const spans = status.missing_layers.map((span) => span.join(":")).join(", ");
  const memory = status.missing_memory_bytes ? ` One more machine with ${size(status.missing_memory_bytes)} would complete the model.` : "";
  Object.assign(byId("lack"), { hidden: !spans, textContent: `No machine holds layers ${spans}.${memory}` });
  byId("joining").hidden = !status.join_command;
  if (status.join_command) {
    drawInstallation(status);
    for (const name of ["join", "drafter", "chat"]) drawCommand(name, status[`${name}_command`]);
    byId("drafter-hint").hidden = !status.drafters.length;
  }
  byId("peers-title").hidden = byId("own-row").hidden = !status.machine_count;
  update(byId("peers"), [...status.machines.map(machineItem.bind(null, status.coverage.length)), ...status.drafters.map(drafterItem)]);
  const unlisted = Object.entries(status.more_machines).map(([id, span]) => `#${id}\u00a0(${span.join(":")})`);
  showMessage("more-peers", unlisted.length ? `And ${unlisted.length} more, with their layers: ${unlisted.join(", ")}` : "");
}

/** Show a command with its explanation, or neither if it would not work now. */
function drawCommand(name, text) {
  byId(`${name}-offer`).hidden = !text;
  update(byId(`${name}-command`), text ? [command(text)] : []);
}

const titleOf = (node, state = node.state) => heading({ name: node.name ?? "a volunteer", tag: `#${node.id}`, state });

function drawInstallation({ release, repository, install_commands: commands }) {
  byId("release").textContent = release;
  byId("from-repository").hidden = !repository;
  byId("from-operator").hidden = Boolean(repository);
  if (repository) Object.assign(byId("repository"), { href: repository, textContent: repository });
  for (const [system, lines] of Object.entries(commands)) update(byId(`install-${system}`), lines.map(command));
}

function machineItem(numLayers, machine) {
  return create("li", machine.state, titleOf(machine), spanBar(machine.layers, numLayers), facts(layers(machine), ...hardware(machine)), facts(totals(machine)));
}

function drafterItem(drafter) {
  return create("li", "serving drafter", titleOf(drafter, "drafter"), facts(create("bdi", "draft-model", drafter.model), ...hardware(drafter)), facts(totals(drafter) || "not used yet"));
}

async function poll() {
  try {
    if (!document.hidden || !byId("coverage-text").textContent) {
      // Under a proxy's sub-path, the page's own URL may lack its last slash.
      const response = await fetch(`${location.pathname.replace(/\/*$/, "")}/status.json`, { signal: AbortSignal.timeout(2 * POLL_MILLISECONDS) });
      drawStatus(await response.json());
      byId("status").classList.remove("stale");
    }
  } catch {
    Object.assign(byId("ready"), { className: "", textContent: "the gateway does not answer" });
    byId("status").classList.add("stale");
  }
  setTimeout(poll, POLL_MILLISECONDS);
}

byId("for-windows").checked = navigator.userAgent.includes("Windows");
poll();
