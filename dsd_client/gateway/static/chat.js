// The open chat. The gateway has the only copy: this tab asks it for each change, and draws what it then reports.
// The URL's fragment names the chat, so links, reloads and Back all work.

import { act, options, sendMessage, watchChat } from "./chats.js";
import * as composer from "./composer.js";
import { byId, notify } from "./dom.js";
import { diagnose, fillsContext, needsDiagnosis, noteContextLength, remedyFor } from "./full_context.js";
import { followChats, isBeingDeleted, markOpen } from "./history.js";
import { askForSwitch } from "./models.js";
import { showRoute } from "./pipeline.js";
import { follow, scrollToEnd } from "./scrolling.js";
import { loadSettings, saveSetting } from "./storage.js";
import { canContinue, TurnView } from "./turn_view.js";

const GONE = "this conversation has been deleted, or belongs to somebody else";
const RECONNECTING = "the gateway does not respond; the answer is shown again when it does";

const systemPrompt = byId("system-prompt");
let chat = newChat("");
let progress = {}; // of the running answer: its `prefill`, or the reason for its `stall`
let views = new Map(); // by the id of each turn that is shown
let frame = 0; // the requested animation frame: tokens may arrive faster than the display refreshes
let watching = null; // the AbortController of the request that reports the chat
let savingSystem = Promise.resolve();
const unsavedSystems = new Map(); // by chat: the system prompt that is on its way to the gateway

/** The id "" stands for a chat that has no message yet. */
function newChat(id) {
  return { id, revision: null, answer: null, system: id ? "" : (loadSettings().system ?? ""), turns: [] };
}

export function setContextLength(tokens) {
  if (noteContextLength(tokens)) drawLastTurn();
}

// -- watching ----------------------------------------------------------------------------------------------------------------

/** Open the chat that the URL names, or a new one. An answer in the previous one goes on. */
async function open() {
  chat = newChat(/^#([\w-]+)$/.exec(location.hash)?.[1] ?? "");
  notify("");
  markOpen(chat.id);
  composer.showDraft(chat.id);
  byId("turns").ariaBusy = "true";
  draw();
  await watch();
  scrollToEnd();
}

/** Follow the open chat until no answer runs in it. Resolves once it has been drawn, or that has failed. */
function watch() {
  watching?.abort();
  watching = null;
  if (chat.id) return new Promise(readEvents);
  byId("turns").ariaBusy = "false";
}

async function readEvents(onDrawn) {
  const controller = new AbortController();
  watching = controller;
  try {
    for await (const event of watchChat(chat.id, controller.signal)) {
      if (event.delta) extendAnswer(event);
      else if (event.chat) showChat(event);
      else showGone();
      onDrawn();
      if (document.hidden && chat.answer) controller.abort(); // a browser opens only six connections for all of its tabs
    }
  } catch (error) {
    if (!controller.signal.aborted) showBroken(error);
  }
  if (watching === controller) {
    watching = null;
    byId("turns").ariaBusy = "false";
  }
  onDrawn();
}

function showChat(event) {
  if (chat.isBroken) notify("");
  ({ chat, progress } = event);
  byId("turns").ariaBusy = "false";
  draw();
}

function extendAnswer({ delta, progress: latest }) {
  const turn = chat.turns.at(-1);
  for (const part of ["reasoning", "content"]) {
    turn[part].text += delta[part].text;
    for (const run of delta[part].origins) turn[part].origins.push(run);
  }
  Object.assign(turn, { stats: delta.stats, route: delta.route });
  progress = latest;
  cancelAnimationFrame(frame);
  frame = requestAnimationFrame(drawLastTurn);
}

function showGone() {
  if (isBeingDeleted(chat.id)) return;
  history.replaceState(null, "", location.pathname + location.search);
  composer.moveDraft(chat.id, "");
  open();
  notify(GONE);
}

function showBroken(error) {
  Object.assign(chat, { revision: null, isBroken: true });
  progress = { stall: RECONNECTING };
  if (chat.answer) drawLastTurn();
  else if (!chat.turns.length) notify(error.message);
}

/** Read the open chat again if the list of `chats` shows that it has changed, as in another tab or in a terminal. */
function onList(chats) {
  const listed = chats.find(({ id }) => id === chat.id);
  const isReported = watching && (!chat.answer || listed?.answer !== chat.answer);
  if (chat.id && !isReported && listed?.revision !== chat.revision) watch();
}

// -- drawing -----------------------------------------------------------------------------------------------------------------

function draw() {
  const system = unsavedSystems.get(chat.id) ?? chat.system;
  if (systemPrompt.value.trim() !== system) systemPrompt.value = system;
  byId("system-preview").textContent = system;
  composer.setRunning(Boolean(chat.answer));
  drawTurns();
}

function drawTurns() {
  const showsOrigins = byId("colours").checked;
  byId("legend").hidden = !showsOrigins;
  byId("turns").classList.toggle("running", Boolean(chat.answer));
  const earlier = views;
  views = new Map();
  for (const [index, turn] of chat.turns.entries()) {
    const view = earlier.get(turn.id) ?? new TurnView(chat.id, turn, showsOrigins, steering);
    views.set(turn.id, view);
    view.turn = turn;
    view.markContext({ isFirst: index > 0 && index === chat.first_turn, lacksReasoning: index < chat.first_reasoning });
    if (index < chat.turns.length - 1) view.drawEnded();
  }
  // The turns that stay are not moved, so they keep their focus, selection and open editor.
  for (const [id, view] of earlier) if (!views.has(id)) view.element.remove();
  byId("turns").append(...[...views.values()].map((view) => view.element).filter((element) => !element.isConnected));
  drawLastTurn();
}

function forgetViews() {
  views = new Map();
  byId("turns").replaceChildren();
}

function drawLastTurn() {
  cancelAnimationFrame(frame);
  const turn = chat.turns.at(-1);
  showRoute(turn?.route ?? [], Boolean(chat.answer));
  if (!turn) return;
  if (chat.answer) views.get(turn.id).drawRunning(progress);
  else drawEnded(turn);
  follow();
}

function drawEnded(turn) {
  if (needsDiagnosis(turn)) diagnose(chat).then(drawLastTurn);
  const isFull = fillsContext(turn);
  const { firstTurn, tooLong } = remedyFor(turn);
  const offer = firstTurn !== undefined && { turns: firstTurn - chat.first_turn, firstTurn };
  views.get(turn.id).drawEnded({ isLast: true, mayContinue: canContinue(turn) && !isFull, isFull, tooLong, offer });
}

// -- changing ----------------------------------------------------------------------------------------------------------------

/** Ask the gateway for a change of the open chat, and draw the outcome. Resolves with whether it was made. */
function change(action, body) {
  const { id } = chat;
  notify("");
  return composer.whileBusy(async () => {
    await savingSystem;
    const error = await act(id, action, body).then(() => null, (failure) => failure);
    if (chat.id === id && (!error || error.status)) await watch();
    if (error) notify(error.message);
    return !error;
  });
}

/** Start an answer for a turn. The button that was pressed goes away, so the focus moves on. */
async function answer(action, turn, fields) {
  const consent = askForSwitch();
  const isStarted = consent && (await change(action, { turn, ...fields, options: { ...options(), ...consent } }));
  if (!isStarted) return false;
  scrollToEnd();
  composer.takeFocus();
  return true;
}

/** What the buttons of a turn do. Each takes the id of the turn. */
const steering = {
  /** With `firstTurn`, all earlier reasoning and the turns before that one leave the context. They stay on the page. */
  regenerate: (turn, firstTurn) => answer("regenerate", turn, { first_turn: firstTurn }),
  resume: (turn) => answer("continue", turn),
  edit: (turn, prompt) => answer("edit", turn, { prompt }),
  async select(turn, direction) {
    if (await change("select", { turn })) views.get(turn)?.focusVersions(direction);
  },
  async remove(turn) {
    const isLast = turn === chat.turns.at(-1).id;
    if (!confirm(isLast ? "Remove this message and its answer?" : "Remove this message, and everything after it?")) return;
    if (!(await change("remove", { turn }))) return;
    notify("");
    composer.takeFocus();
  },
};

/** Return the function that sends a message to the chat that is open now, with the settings of this moment. */
function addressMessage() {
  const { id } = chat;
  const fields = { chat: id || undefined, system: id ? undefined : chat.system, options: options() };
  return async (message, onSent) => {
    const consent = askForSwitch(fields.options.model);
    if (!consent) return;
    await savingSystem;
    const sent = await sendMessage({ ...fields, ...message, options: { ...fields.options, ...consent } });
    onSent();
    if (chat.id !== id) return;
    if (!id) adopt(sent.id);
    await watch();
    scrollToEnd();
  };
}

/** Make the open chat, which was new, the one with this id. */
function adopt(id) {
  history.replaceState(null, "", `#${id}`);
  chat.id = id;
  composer.moveDraft("", id);
  composer.showDraft(id);
  markOpen(id);
}

/** Save a system prompt. Writes follow each other, and each takes the latest text. */
function saveSystem(id, system) {
  unsavedSystems.set(id, system);
  savingSystem = savingSystem.then(async () => {
    const latest = unsavedSystems.get(id);
    if (latest === undefined) return;
    await act(id, "update", { system: latest }).catch((error) => notify(`the system prompt is not saved: ${error.message}`));
    if (unsavedSystems.get(id) === latest) unsavedSystems.delete(id);
  });
}

// -- input -------------------------------------------------------------------------------------------------------------------

function openAnother() {
  forgetViews();
  return open();
}

composer.listen({ addressMessage, stop: () => change("stop") });

byId("new-chat").addEventListener("click", () => {
  if (location.hash) history.pushState(null, "", location.pathname);
  openAnother();
  byId("message").focus();
});

systemPrompt.addEventListener("input", () => {
  chat.system = byId("system-preview").textContent = systemPrompt.value.trim();
  saveSetting("system", chat.system);
  if (chat.id) saveSystem(chat.id, chat.system);
});

byId("colours").checked = loadSettings().colours === true;
byId("colours").addEventListener("change", ({ target }) => {
  saveSetting("colours", target.checked);
  forgetViews();
  drawTurns();
});

document.addEventListener("visibilitychange", () => {
  if (!chat.answer) return;
  if (document.hidden) watching?.abort();
  else watch();
});
addEventListener("hashchange", () => {
  openAnother();
  if (!document.querySelector("dialog[open]")) composer.takeFocus();
});
followChats({
  onList,
  onDelete(id) {
    composer.forgetDraft(id);
    if (id !== chat.id) return;
    history.replaceState(null, "", location.pathname + location.search);
    openAnother();
  },
});
open();
