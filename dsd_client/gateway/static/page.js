// The entry point: polls the swarm, the gateway's readiness and this machine while the page is visible.

import { setTakesImages } from "./attachments.js";
import { setContextLength } from "./chat.js";
import { setWaiting } from "./composer.js";
import { machine, offerControls, onMachineChange, refreshMachine } from "./controls.js";
import { byId, notify } from "./dom.js";
import { get, notePairedDevice } from "./gateway.js";
import { markOwn } from "./machines.js";
import { drawModels, isSwitching, modelField, preferredModel, refreshSwitch } from "./models.js";
import "./pairing.js";
import { offerReasoning } from "./reasoning.js";
import { askForKey } from "./settings.js";
import { drawSwarm, drawSwarmError } from "./swarm.js";
import "./viewport.js";
import { drawWaiting } from "./waiting.js";

const POLL_MILLISECONDS = 3000;
const QUICK_POLL_MILLISECONDS = 1000; // while the user watches for a change

let swarm = null; // null while the gateway does not answer
let hasAskedForKey = false;

function showStatus(state, text, reason = "") {
  Object.assign(byId("ready"), { className: state, textContent: text, title: reason.replaceAll("`", "") });
}

function draw() {
  const shown = swarm && { ...swarm, peers: markOwn(swarm.peers, machine) };
  if (shown) drawSwarm(shown, machine);
  drawWaiting(shown, machine);
  drawModels(swarm, Boolean(machine));
}

async function refreshSwarm() {
  try {
    swarm = await get(preferredModel() ? `v1/dsd/swarm?model=${encodeURIComponent(preferredModel())}` : "v1/dsd/swarm");
  } catch (error) {
    swarm = null;
    showFailure(error);
  }
  setWaiting(Boolean(swarm?.waiting));
  draw();
  if (!swarm) return;
  offerControls(swarm.has_controls, swarm.is_paired);
  if (swarm.is_paired) notePairedDevice();
  if (swarm.waiting) return showStatus("soon", "waiting", swarm.waiting.message);
  setContextLength(swarm.context_length);
  setTakesImages(swarm.takes_images);
  const isDescribed = (modelField().model ?? swarm.model) === swarm.model; // a stored model is not, until it is loaded
  offerReasoning((isDescribed && swarm.reasoning) || null);
  if (!swarm.is_covered) return showStatus("no", "not ready", swarm.outage ?? byId("coverage-text").textContent);
  if (!isDescribed) return showStatus("soon", "not loaded", "A message switches the swarm to this model");
  if (swarm.model !== swarm.default_model) return showStatus("yes", "ready"); // the probe is of the default model
  if (byId("ready").className !== "yes") await checkReadiness(); // on an idle gateway, each check costs the swarm a token
}

function showFailure(error) {
  drawSwarmError(error);
  if (error.code === "expelled") {
    notify(error.message);
    return showStatus("no", "excluded from the swarm", error.message);
  }
  if (error.status !== 401) return showStatus("no", error.status ? "not ready" : "not connected", error.message);
  showStatus("no", "API key missing or wrong", error.message);
  if (!hasAskedForKey) askForKey();
  hasAskedForKey = true;
}

async function checkReadiness() {
  try {
    await get("ready");
    showStatus("yes", "ready");
  } catch (error) {
    showStatus("no", "not ready", error.message);
  }
}

/** Call `refresh` again and again while the page is visible. A return to the page, or a new API key or model, cuts the pause short. */
async function poll(refresh) {
  let wake = () => {};
  document.addEventListener("visibilitychange", () => wake());
  byId("settings").addEventListener("close", () => wake());
  document.addEventListener("modelchange", () => wake());
  for (let isFirst = true; ; isFirst = false) {
    if (isFirst || !document.hidden) await refresh();
    const isSettled = (!swarm || swarm.is_covered) && !isSwitching();
    await new Promise((resolve) => {
      wake = resolve;
      setTimeout(resolve, isSettled ? POLL_MILLISECONDS : QUICK_POLL_MILLISECONDS);
    });
  }
}

onMachineChange(draw);
// Two loops, since a frozen node delays the swarm's answer for seconds.
poll(refreshSwarm);
poll(() => refreshMachine().then(refreshSwitch));
