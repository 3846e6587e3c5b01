// The model picker: chooses among the served and the stored models and, through the owner's controls, switches the swarm to another.

import { button, byId, create, showMessage, update, withCode } from "./dom.js";
import { size } from "./format.js";
import { get, post } from "./gateway.js";
import { facts, progress } from "./machines.js";
import { loadSettings, saveSetting } from "./storage.js";

const ROUTE = "v1/dsd/machine";
const STEPS = { checking: "Checking", downloading: "Downloading", loading: "Loading" };
const CANCELLING = "Cancelling…";
const PLAN_MILLISECONDS = 600000; // a plan may have to fetch the headers of many files over a slow link
const SLOW_PLAN_MILLISECONDS = 8000; // a hub that answers has sent a header by then
const SLOW_PLAN = "The model's header has not arrived yet: the hub is slow, or does not answer. You can pick another model meanwhile.";
const LOOKS_LIKE_A_NAME = /[/\\]/; // a Hugging Face id or a path, which is never just a filter for the list

let chosen = loadSettings().model ?? ""; // "" follows the swarm's default
let swarm = null; // the last one that the gateway reported
let hasControls = false;
let choices = [];
let planned = null; // the plan of the model that was picked last, or a note on why there is none yet
let listings = 0; // counts the requests for `choices`, of which only the latest may draw
let lastSwitch = null;
let cancelNote = ""; // says that the running switch is being cancelled, or why it cannot be
let isWatched = false; // the outcome of the last switch is news: this page has seen it run, or it has failed unseen

/** Return the name of the model that the user prefers to the default, or "". The swarm may no longer serve it. */
export const preferredModel = () => chosen;

/** Return the request fields that select the model. Without any, a request follows a switch. */
export const modelField = () => (swarm && [...swarm.other_models, ...swarm.stored_models].includes(chosen) ? { model: chosen } : {});

/** Ask before a message switches the swarm to a stored model. Return the fields that say so, or null if the user declines. */
export function askForSwitch(model = modelField().model) {
  if (!swarm?.stored_models.includes(model)) return {};
  return confirmSwitch(model) ? { may_switch: true } : null;
}

const confirmSwitch = (model) => confirm(`Switch the swarm to ${model}? This changes the model for everyone who uses it.`);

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
  byId("switched-by").hidden = !swarm.switched_by;
  byId("switched-by").textContent = `The last switch was asked for by ${swarm.switched_by}.`;
  byId("stored-hint").hidden = swarm.stored_models.length === 0;
  drawProgress();
}

function row(value, title, isSelected, tag, ...details) {
  const name = create("span", "who", create("bdi", "", title), tag && create("span", "tag", tag));
  const element = create("button", "", name, details.length > 0 && facts(...details));
  return create("li", "", Object.assign(element, { type: "button", value, ariaPressed: String(isSelected) }));
}

// -- switching ---------------------------------------------------------------------------------------------------------------

const isListed = (name) => choices.some((choice) => choice.name === name);
const matching = (text) => choices.filter((choice) => `${choice.title} ${choice.name}`.toLowerCase().includes(text.toLowerCase()));

function drawChoices() {
  const typed = byId("wanted").value.trim();
  const rows = (isListed(typed) ? choices : matching(typed)).map((choice) => {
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
  const terms = rows.flatMap(([label, texts]) => [create("dt", "", label), create("dd", "", ...texts.map((text) => create("div", "", ...withCode(text))))]);
  update(byId("plan"), terms);
  showMessage("plan-note", isShown && !planned.rows ? planned.note : "");
  // Some models have no plan and run all the same.
  byId("use").disabled = !isShown || Boolean(planned.isPending) || planned.fits === false;
}

/** Ask how the swarm would run a model. The gateway may have to fetch the model's header for that. */
async function showPlan(model) {
  byId("wanted").value = model;
  byId("switch-refusal").textContent = "";
  dismissOutcome();
  if (planned?.model === model && (planned.rows || planned.isPending)) return drawChoices();
  const asked = { model, note: "Planning…", isPending: true };
  planned = asked;
  drawChoices();
  setTimeout(() => {
    asked.note = SLOW_PLAN;
    drawPlan();
  }, SLOW_PLAN_MILLISECONDS);
  const request = post(`${ROUTE}/plan`, { model }, {}, AbortSignal.timeout(PLAN_MILLISECONDS));
  const found = await request.catch((error) => ({ model, note: `No plan: ${error.message}` }));
  if (planned !== asked) return; // the user has picked another model meanwhile
  planned = found;
  drawChoices();
}

const wantedModel = () => byId("wanted").value.trim().replace(/^"(.*)"$/, "$1"); // Windows copies a path in quotes

/** Say where a flag in a machine's advice belongs, since the page has no field for it. */
const withCommand = (advice) => (/ --[a-z]/.test(advice) && !advice.includes("`") ? `${advice} (an option of \`dsd up\` on that machine)` : advice);

function drawProgress() {
  const { model, state, detail, loaded_bytes, total_bytes } = (isWatched && lastSwitch) || {};
  const download = state in STEPS ? { loaded_bytes, total_bytes } : swarm?.next_download;
  const bar = () => download && progress({ loaded_bytes: download.loaded_bytes, bytes_to_load: download.total_bytes });
  const mayCancel = state in STEPS && state !== "loading" && cancelNote !== CANCELLING;
  const cancel = () => [state in STEPS && cancelNote && create("span", "hint", cancelNote), mayCancel && button("cancel", null, "Cancel", cancelSwitch)];
  const title = state in STEPS ? `${STEPS[state]} ${model}` : swarm?.next_model && `Downloading ${swarm.next_model}`;
  const ending = { done: `The swarm has switched to ${model}.`, cancelled: `The switch to ${model} was cancelled.`, failed: detail && withCommand(detail) }[state];
  const status = title ? [create("b", "", title), state in STEPS && facts(detail), bar()] : ending ? withCode(ending).filter(Boolean) : [];
  const summary = status[0] && create("div", state === "failed" && !title ? "error" : "", ...status);
  update(byId("switch-status"), [summary, ...cancel()].filter(Boolean)); // apart, so that progress does not replace a pressed button
  const isFailed = state === "failed" && !byId("models").open;
  const failure = () => [create("b", "", `Not switched to ${model}`), create("span", "problem", ...withCode(ending)), button("dismiss", null, "Close", dismissOutcome)];
  const banner = title ? [create("span", "", title), bar(), ...cancel()] : isFailed ? failure() : [];
  update(byId("switching"), banner.filter(Boolean));
}

/** Stop showing how the last switch has ended, also after a reload. */
function dismissOutcome() {
  if (isWatched && lastSwitch?.state === "failed") saveSetting("dismissedSwitch", lastSwitch.id);
  isWatched = isSwitching();
  drawProgress();
}

export async function refreshSwitch() {
  if (!hasControls) return;
  const [before, wasSwitching] = [lastSwitch, isSwitching()];
  const found = await get(`${ROUTE}/switch`).catch(() => before);
  if (lastSwitch !== before) return; // the user has ordered another switch meanwhile
  lastSwitch = found;
  isWatched ||= isSwitching() || (lastSwitch?.state === "failed" && lastSwitch.id !== loadSettings().dismissedSwitch);
  if (!isSwitching()) cancelNote = "";
  if (cancelNote === CANCELLING && lastSwitch.state === "loading") cancelNote = "It was too late to cancel.";
  drawProgress();
  if (wasSwitching && !isSwitching() && byId("models").open) loadChoices();
}

async function loadChoices() {
  const own = ++listings;
  byId("listing").hidden = choices.length > 0;
  const found = await get(`${ROUTE}/models`).catch((error) => ({ choices: [], refusal: error.message }));
  if (own !== listings) return;
  choices = found.choices;
  byId("listing").hidden = true;
  showMessage("switch-refusal", found.refusal);
  byId("switch-fields").disabled = Boolean(found.refusal);
  drawChoices();
}

/** Forget what the picker last showed, since the machines and their models may have changed. */
function resetPicker() {
  [choices, planned] = [[], null];
  byId("wanted").value = byId("switch-refusal").textContent = "";
  byId("switch-fields").disabled = false;
  drawChoices();
}

/** Plan the typed model, or the first one that the typed text has left in the list. Nothing changes yet. */
function planTyped(event) {
  event.preventDefault();
  const typed = wantedModel();
  const isWhole = isListed(typed) || LOOKS_LIKE_A_NAME.test(typed);
  showPlan(isWhole ? typed : (matching(typed)[0]?.name ?? typed));
}

async function cancelSwitch() {
  cancelNote = CANCELLING;
  drawProgress();
  await post(`${ROUTE}/switch/cancel`).catch((error) => (cancelNote = `Not cancelled: ${error.message}`));
  await refreshSwitch();
}

async function orderSwitch() {
  const model = wantedModel();
  if (!confirmSwitch(model)) return;
  try {
    [lastSwitch, isWatched, cancelNote] = [await post(`${ROUTE}/use`, { model }), true, ""];
    byId("switch-refusal").textContent = "";
    choose("");
  } catch (error) {
    showMessage("switch-refusal", error.message);
  }
}

function choose(name) {
  chosen = name;
  saveSetting("model", name);
  drawModels(swarm, hasControls);
  document.dispatchEvent(new Event("modelchange"));
}

byId("open-models").addEventListener("click", () => {
  resetPicker();
  byId("models").showModal();
  drawProgress();
  if (hasControls) loadChoices();
});
byId("models").addEventListener("close", dismissOutcome);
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
  showPlan(name);
  byId("show-plan").focus(); // the pressed row is drawn anew, and Enter must not switch
});
byId("wanted").addEventListener("input", drawChoices);
byId("switch").addEventListener("submit", planTyped);
byId("use").addEventListener("click", orderSwitch);
