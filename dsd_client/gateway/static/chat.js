// The open chat. The gateway has the only copy: this tab asks it for each change, and draws what it then reports.
// The URL's fragment names the chat, so links, reloads and Back all work.

import { act, options, sendMessage, watchChat } from "./chats.js";
import * as composer from "./composer.js";
import { byId, notify } from "./dom.js";
import { closeEdit, editOf, takeStrandedEdits } from "./edits.js";
import { clearFound, showFound } from "./found_text.js";
import { diagnose, filledContext, fillsContext, needsDiagnosis, noteContextLength, remedyFor } from "./full_context.js";
import { isPairedDevice } from "./gateway.js";
import { followChats, isBeingDeleted, markOpen } from "./history.js";
import { askForSwitch } from "./models.js";
import { showRoute } from "./pipeline.js";
import { follow, scrollToEnd } from "./scrolling.js";
import { loadSettings, onSettingsChange, saveSetting } from "./storage.js";
import { changeSystem, forgetSystem, saveSystem, systemOf } from "./system_prompt.js";
import { canContinue, TurnView } from "./turn_view.js";

const GONE = "this conversation has been deleted, or belongs to somebody else";
const LOCKED_OUT = "the gateway does not respond; if this device was locked out, the answer has ended";
const RECONNECTING = "the gateway does not respond; the answer is shown again when it does";
const STRANDED = "the message that you were editing is no longer shown, so your text is now in the field below";
const ELSEWHERE_MILLISECONDS = 1000; // how often an answer of another process is read, which is how often a terminal saves it

const systemPrompt = byId("system-prompt");
let chat = newChat("");
let progress = {}; // of the running answer: its `prefill`, or the reason for its `stall`
let views = new Map(); // by the id of each turn that is shown
let frame = 0; // the requested animation frame: tokens may arrive faster than the display refreshes
let watching = null; // the AbortController of the request that reports the chat
let rereading = 0; // the timer that follows an answer of another process
let isStarting = false; // the gateway has been asked for an answer, which is not drawn yet
let hit = null; // the place that a search has found, until its chat is shown

/** The id "" stands for a chat that has no message yet. */
function newChat(id) {
  return { id, revision: null, answer: null, system: id ? "" : (loadSettings().system ?? ""), turns: [] };
}

export function setContextLength(tokens) {
  if (noteContextLength(tokens)) drawTurns();
}

// -- watching ----------------------------------------------------------------------------------------------------------------

/** Open the chat that the URL names, or a new one. An answer in the previous one goes on. */
async function open() {
  chat = newChat(/^#([\w-]+)$/.exec(location.hash)?.[1] ?? "");
  notify("");
  clearFound();
  markOpen(chat.id);
  composer.showDraft(chat.id);
  byId("turns").ariaBusy = "true";
  draw();
  await watch();
  if (hit?.id === chat.id) await showHit();
  else scrollToEnd();
}

/** Show the place that a search has found in the open chat, in a version that has it. */
async function showHit() {
  const { turn, query } = hit;
  hit = null;
  if (!views.has(turn)) await change("select", { turn });
  if (views.has(turn)) showFound(views.get(turn).element, query);
}

/** Follow the open chat until no answer runs in it. Resolves once it has been drawn, or that has failed. */
function watch() {
  clearTimeout(rereading);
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
  composer.confirmSent(chat.id, chat.turns);
  if (rescueEdits(chat.turns)) notify(STRANDED);
  draw();
  clearTimeout(rereading);
  if (chat.turns.some((turn) => turn.writer)) rereading = setTimeout(() => document.hidden || watch(), ELSEWHERE_MILLISECONDS);
}

/** Move the edits that have no place among `turns` to the draft, and return whether there were any. */
function rescueEdits(turns) {
  const texts = takeStrandedEdits(chat.id, turns);
  for (const text of texts) composer.appendToDraft(chat.id, text);
  return texts.length > 0;
}

/** Return the turn whose answer this gateway is writing, unless another version is shown. */
const runningTurn = () => chat.turns.findLast((turn) => turn.id === chat.turn);

function extendAnswer({ delta, progress: latest }) {
  const turn = runningTurn();
  if (!turn) return;
  for (const part of ["reasoning", "content"]) {
    turn[part].text += delta[part].text;
    for (const run of delta[part].origins) turn[part].origins.push(run);
  }
  Object.assign(turn, { stats: delta.stats, route: delta.route });
  progress = latest;
  cancelAnimationFrame(frame);
  frame = requestAnimationFrame(drawLatest);
}

function showGone() {
  if (isBeingDeleted(chat.id)) return;
  history.replaceState(null, "", location.pathname + location.search);
  rescueEdits([]);
  forgetSystem(chat.id);
  composer.moveDraft(chat.id, "");
  open();
  notify(GONE);
}

function showBroken(error) {
  Object.assign(chat, { revision: null, isBroken: true });
  progress = { stall: isPairedDevice ? LOCKED_OUT : RECONNECTING };
  if (chat.answer) drawLatest();
  else if (!chat.turns.length) notify(error.message);
}

/** Read the open chat again if the list of `chats` shows that it has changed, as in another tab or in a terminal. */
function onList(chats) {
  const begun = composer.confirmSent("", chats);
  if (begun && !chat.id) adopt(begun);
  composer.confirmSent(chat.id, chat.turns);
  const listed = chats.find(({ id }) => id === chat.id);
  const isReported = watching && (!chat.answer || listed?.answer !== chat.answer);
  if (chat.id && !isReported && listed?.revision !== chat.revision) watch();
}

// -- drawing -----------------------------------------------------------------------------------------------------------------

function draw() {
  const system = systemOf(chat);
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
    view.drawEdit();
    if (turn.writer) view.drawRunning({});
    else if (index < chat.turns.length - 1 && turn.id !== chat.turn) view.drawEnded({ wasFull: filledContext(turn) });
  }
  // The turns that stay are not moved, so they keep their focus, selection and open editor.
  for (const [id, view] of earlier) if (!views.has(id)) view.element.remove();
  byId("turns").append(...[...views.values()].map((view) => view.element).filter((element) => !element.isConnected));
  drawLatest();
}

function forgetViews() {
  views = new Map();
  byId("turns").replaceChildren();
}

/** Draw the running turn and the last one, which differ if a terminal has gone on. */
function drawLatest() {
  cancelAnimationFrame(frame);
  const [running, last] = [runningTurn(), chat.turns.at(-1)];
  showRoute((running ?? last)?.route ?? [], Boolean(chat.answer));
  if (!last) return;
  if (running) views.get(running.id).drawRunning(progress);
  if (last !== running && !last.writer) drawEnded(last);
  follow();
}

function drawEnded(turn) {
  if (needsDiagnosis(turn)) diagnose(chat).then(drawLatest);
  const isFull = fillsContext(turn);
  const { firstTurn, tooLong } = remedyFor(turn);
  const offer = firstTurn !== undefined && { turns: firstTurn - chat.first_turn, firstTurn };
  views.get(turn.id).drawEnded({ isLast: true, mayContinue: canContinue(turn) && !isFull, isFull, wasFull: filledContext(turn), tooLong, offer });
}

// -- changing ----------------------------------------------------------------------------------------------------------------

/** Ask the gateway for a change of the open chat, once `prepare(id)` has succeeded, and draw the outcome. Resolves with whether it was made. */
function change(action, body, prepare = async () => {}) {
  const { id } = chat;
  notify("");
  return composer.whileBusy(async () => {
    const error = await prepare(id)
      .then(() => act(id, action, body))
      .then(() => null, (failure) => failure);
    if (chat.id === id && (!error || error.status)) await watch();
    if (error) notify(error.message);
    return !error;
  });
}

/** Start an answer for a turn. The button that was pressed goes away, so the focus moves on. */
async function answer(action, turn, fields) {
  if (isStarting) return false; // a double click
  const consent = askForSwitch();
  if (!consent) return false;
  isStarting = true;
  const isStarted = await change(action, { turn, ...fields, options: { ...options(), ...consent } }, saveSystem);
  isStarting = false;
  if (!isStarted) return false;
  scrollToEnd();
  composer.takeFocus();
  return true;
}

/** The actions of a turn's buttons. Those that act on the turn take its id, unless they say otherwise. */
const steering = {
  /** With `firstTurn`, all earlier reasoning and the turns before that one leave the context. They stay on the page. */
  regenerate: (turn, firstTurn) => answer("regenerate", turn, { first_turn: firstTurn }),
  resume: (turn) => answer("continue", turn),
  remember: () => change("remember", { turn: chat.turns.at(-1).id }),
  /** Send the open edit of a turn, which is given whole. */
  async edit(turn) {
    const chatId = chat.id;
    const { id, text } = editOf(chatId, turn);
    const isSent = await answer("edit", turn.id, { id, prompt: text.trim() });
    if (isSent && editOf(chatId, turn)?.id === id) closeEdit(chatId, turn);
  },
  async select(turn, direction) {
    if (await change("select", { turn })) views.get(turn)?.focusVersions(direction);
  },
  async remove(turn) {
    const { seen } = chat;
    if (!confirm(removalQuestion(turn))) return;
    if (!(await change("remove", { turn, seen }))) return;
    notify("");
    composer.takeFocus();
  },
};

function removalQuestion(id) {
  const { versions } = chat.turns.find((turn) => turn.id === id);
  const rest = id === chat.turns.at(-1).id ? " and its answer" : ", and everything after it";
  if (versions.length === 1) return `Remove this message${rest}?`;
  const others = versions.length === 2 ? "The other version stays" : `The other ${versions.length - 1} versions stay`;
  return `Remove version ${versions.indexOf(id) + 1} of this message${rest}? ${others}.`;
}

/** Return the function that sends a message to the chat that is open now, with the settings of this moment. */
function addressMessage() {
  const { id } = chat;
  const fields = { chat: id || undefined, system: id ? undefined : chat.system, options: options() };
  return async (message, onSent) => {
    const consent = askForSwitch(fields.options.model);
    if (!consent) return;
    await saveSystem(id);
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
  if (chat.id) changeSystem(chat.id, chat.system);
});

onSettingsChange(() => {
  if (chat.id) return; // the gateway reports a stored chat's system prompt
  chat.system = loadSettings().system ?? "";
  draw();
});

byId("colours").checked = loadSettings().colours === true;
byId("colours").addEventListener("change", ({ target }) => {
  saveSetting("colours", target.checked);
  forgetViews();
  drawTurns();
});

document.addEventListener("visibilitychange", () => {
  if (!chat.is_running) return;
  if (document.hidden) watching?.abort();
  else watch();
});
addEventListener("hashchange", () => {
  openAnother();
  if (!document.querySelector("dialog[open]")) composer.takeFocus();
});
followChats({
  onList,
  onHit(found) {
    hit = found;
    if (found.id === chat.id) showHit(); // otherwise its link opens the chat
  },
  onDelete(id) {
    takeStrandedEdits(id, []);
    forgetSystem(id);
    composer.forgetDraft(id);
    if (id !== chat.id) return;
    history.replaceState(null, "", location.pathname + location.search);
    openAnother();
  },
});
open();
