// The model picker: chooses among the served and the stored models and, through the owner's controls, switches the swarm to another.

import { byId, create, update } from "./dom.js";
import { size } from "./format.js";
import { get, post } from "./gateway.js";
import { facts, progress } from "./machines.js";
import { loadSettings, saveSetting } from "./storage.js";

const ROUTE = "v1/dsd/machine";
const STEPS = { checking: "Checking", downloading: "Downloading", loading: "Loading" };

let chosen = loadSettings().model ?? ""; // "" follows the swarm's default
let swarm = null; // the last one that the gateway reported
let hasControls = false;
let choices = [];
let planned = null; // the plan of the model that was picked last, or a note on why there is none yet
let lastSwitch = null;
let isWatched = false; // this page has seen the last switch run, so its outcome is news

/** Return the name of the model that the user prefers to the default, or "". The swarm may no longer serve it. */
export const preferredModel = () => chosen;

/** Return the request fields that select the model. Without any, a request follows a switch. */
export const modelField = () => (swarm && [...swarm.other_models, ...swarm.stored_models].includes(chosen) ? { model: chosen } : {});

export const isSwitching = () => lastSwitch?.state in STEPS;

export function drawModels(latest, mayControl) {
  [swarm, hasControls] = [latest ?? swarm, mayControl];
  if (!swarm) return;
  const served = [...new Set([swarm.default_model, ...swarm.other_models, ...swarm.stored_models].filter(Boolean))];
  const shown = modelField().model ?? swarm.model;
  const [, owner, name] = shown.match(/^(.*\/(?=.)|)(.*)$/s); // only the name fits on a phone
  update(byId("model"), shown ? [create("span", "owner", owner), create("span", "", name)] : []);
  byId("model").title = shown;
  byId("open-models").disabled = served.length < 2 && !hasControls;
  byId("served-models").hidden = served.length < 2;
  byId("switch").hidden = !hasControls;
  const current = modelField().model ?? swarm.default_model;
  const seconds = swarm.also.filter((model) => model.is_second).map((model) => model.name);
  const otherTag = (name) => (seconds.includes(name) ? "second model" : swarm.stored_models.includes(name) && "stored");
  const tagOf = (name) => (name === swarm.default_model ? "default" : otherTag(name));
  update(byId("served-list"), served.map((name) => row(name, name, name === current, tagOf(name))));
  byId("stored-hint").hidden = swarm.stored_models.length === 0;
  drawProgress();
}

function row(value, title, isSelected, tag, ...details) {
  const name = create("span", "who", create("bdi", "", title), tag && create("span", "tag", tag));
  const element = create("button", "", name, details.length > 0 && facts(...details));
  return create("li", "", Object.assign(element, { type: "button", value, ariaPressed: String(isSelected) }));
}

// -- switching ---------------------------------------------------------------------------------------------------------------

function drawChoices() {
  const typed = byId("wanted").value.trim();
  const isListed = choices.some((choice) => choice.name === typed);
  const shown = choices.filter((choice) => isListed || `${choice.title} ${choice.name}`.toLowerCase().includes(typed.toLowerCase()));
  const rows = shown.map((choice) => {
    const { name, title, source, size_bytes: bytes, is_current: isCurrent } = choice;
    const summary = choice.plan && name !== planned?.model && create("span", "summary", choice.plan);
    return row(name, title, name === typed, isCurrent && "current", source, bytes && size(bytes), fitOf(choice), summary);
  });
  update(byId("choices"), rows);
  drawPlan();
}

function fitOf({ name, fits, spills, plan, is_current: isCurrent }) {
  if (name === planned?.model && planned.rows) [fits, spills, plan] = [planned.fits, planned.spills, null];
  if (fits === null) return null;
  const verdict = fits ? `fits${spills ? ", spills into RAM" : ""}` : "too large for the swarm";
  const isRough = plan === "" && !isCurrent;
  return create("span", fits ? "fits" : "problem", isRough ? `${verdict} (rough)` : verdict);
}

function drawPlan() {
  const isShown = planned?.model === wantedModel();
  const rows = Object.entries((isShown && planned.rows) || {});
  const terms = rows.flatMap(([label, texts]) => [create("dt", "", label), create("dd", "", ...texts.map((text) => create("div", "", text)))]);
  update(byId("plan"), terms);
  byId("plan-note").textContent = isShown && !planned.rows ? planned.note : "";
}

/** Ask how the swarm would run a model. The gateway may have to fetch the model's header for that. */
async function loadPlan(model) {
  if (planned?.model === model && planned.rows) return;
  const asked = { model, note: "Planning…" };
  planned = asked;
  const found = await post(`${ROUTE}/plan`, { model }).catch((error) => ({ model, note: `No plan: ${error.message}` }));
  if (planned !== asked) return; // the user has picked another model meanwhile
  planned = found;
  drawChoices();
}

const wantedModel = () => byId("wanted").value.trim().replace(/^"(.*)"$/, "$1"); // Windows copies a path in quotes

function drawProgress() {
  const { model, state, detail, loaded_bytes, total_bytes } = (isWatched && lastSwitch) || {};
  const bar = () => state === "downloading" && progress({ loaded_bytes, bytes_to_load: total_bytes });
  const title = state in STEPS ? `${STEPS[state]} ${model}` : swarm?.next_model && `Downloading ${swarm.next_model}`;
  const ending = { done: `The swarm has switched to ${model}.`, failed: detail }[state];
  const status = title ? [create("b", "", title), state in STEPS && facts(detail), bar()] : [ending];
  update(byId("switch-status"), status[0] ? [create("div", state === "failed" && !title ? "error" : "", ...status)] : []);
  const isFailed = state === "failed" && !byId("models").open;
  const banner = title ? [create("span", "", title), bar()] : isFailed ? [create("span", "problem", detail)] : [];
  update(byId("switching"), banner.filter(Boolean));
}

export async function refreshSwitch() {
  if (!hasControls) return;
  const [before, wasSwitching] = [lastSwitch, isSwitching()];
  const found = await get(`${ROUTE}/switch`).catch(() => before);
  if (lastSwitch !== before) return; // the user has ordered another switch meanwhile
  lastSwitch = found;
  isWatched ||= isSwitching();
  drawProgress();
  if (wasSwitching && !isSwitching() && byId("models").open) loadChoices();
}

async function loadChoices() {
  const found = await get(`${ROUTE}/models`).catch((error) => ({ choices: [], refusal: error.message }));
  choices = found.choices;
  if (planned?.rows) planned = null; // the machines may have changed
  byId("switch-refusal").textContent = found.refusal ?? "";
  byId("switch-fields").disabled = Boolean(found.refusal);
  drawChoices();
}

async function orderSwitch(event) {
  event.preventDefault();
  const model = wantedModel();
  try {
    [lastSwitch, isWatched] = [await post(`${ROUTE}/use`, { model }), true];
    byId("switch-refusal").textContent = "";
    choose("");
    loadPlan(model);
  } catch (error) {
    byId("switch-refusal").textContent = error.message;
  }
}

function choose(name) {
  chosen = name;
  saveSetting("model", name);
  drawModels(swarm, hasControls);
  document.dispatchEvent(new Event("modelchange"));
}

byId("open-models").addEventListener("click", () => {
  byId("models").showModal();
  drawProgress();
  if (hasControls) loadChoices();
});
byId("models").addEventListener("close", () => {
  isWatched = isSwitching();
  drawProgress();
});
byId("close-models").addEventListener("click", () => byId("models").close());
byId("served-list").addEventListener("click", ({ target }) => {
  const name = target.closest("button")?.value;
  if (!name) return;
  choose(name === swarm.default_model ? "" : name);
  byId("models").close();
});
byId("choices").addEventListener("click", ({ target }) => {
  const name = target.closest("button")?.value;
  if (!name) return;
  byId("wanted").value = name;
  loadPlan(name);
  drawChoices();
  byId("use").focus();
});
byId("wanted").addEventListener("input", drawChoices);
byId("switch").addEventListener("submit", orderSwitch);
