// The open conversation: its turns on the screen, and what the user does with them.

import * as answers from "./answers.js";
import { saveAttachment } from "./attachment_store.js";
import { takeAttachments, whenAttached } from "./attachments.js";
import { canContinue, newConversation, newId } from "./conversation.js";
import * as store from "./conversation_store.js";
import { byId } from "./dom.js";
import { diagnose, fillsContext, needsDiagnosis, noteContextLength, remedyFor } from "./full_context.js";
import { drawHistory } from "./history.js";
import { showRoute } from "./pipeline.js";
import { follow, scrollToEnd } from "./scrolling.js";
import { loadSettings, saveSetting } from "./storage.js";
import { TurnView } from "./turn_view.js";

const BLOCKED = "The browser's storage is blocked, so conversations are not saved, and saved ones may be missing. Allow this site to store data.";
const NOT_SAVED = "is not saved: the browser's storage is full or blocked. Delete old conversations.";
const ATTACHMENT_NOT_SAVED = "An attachment is not saved, and will be gone after a reload: the browser's storage is full or blocked.";
const TOO_MANY = `${answers.MAX_RUNNING} answers are running in other conversations. Wait for one of them, or stop it.`;
const IME_KEY_CODE = 229; // of every key that an input method has handled, such as the Enter that confirms a word
const SILENCE_MILLISECONDS = 5000; // after which another tab's answer counts as interrupted

const message = byId("message");
let isWaiting = false; // the gateway has not found its swarm yet
let isBlocked = false; // IndexedDB could not be read, and has not been written since
let conversation = newConversation(loadSettings().system ?? "");
let opening = null; // the promise of the conversation that is being loaded
let views = []; // one for each turn
let frame = 0; // the requested animation frame: tokens may arrive faster than the display refreshes
let elsewhere = 0; // the timer that runs while another tab writes the last turn

const running = () => answers.runningAnswer(conversation.id);

export function setContextLength(tokens) {
  if (noteContextLength(tokens)) drawLastTurn(); // a redraw at every poll would take the focus from the turn's buttons
}

/** While the gateway waits, a message can be written but not sent. */
export function setWaiting(waits) {
  isWaiting = waits;
  drawSend();
}

// -- opening -----------------------------------------------------------------------------------------------------------------

/** Open the conversation that the URL names, or a new one. An answer in the previous one goes on. */
async function open() {
  const id = location.hash.slice(1);
  const loading = id ? storeOpened.then(() => answers.runningAnswer(id)?.conversation ?? store.loadConversation(id)) : null;
  opening = loading;
  byId("turns").ariaBusy = "true";
  const saved = loading && (await loading);
  if (opening !== loading) return;
  opening = null;
  conversation = saved ?? newConversation(loadSettings().system ?? "");
  byId("system-prompt").value = byId("system-preview").textContent = conversation.system;
  byId("notice").textContent = "";
  byId("turns").ariaBusy = "false";
  endElsewhere();
  drawAll();
  scrollToEnd();
}

/** Follow a deletion, or a change in another tab. A running answer is dropped unsaved, or it would undo the change. */
function onChange(id) {
  answers.abandon(id);
  drawList();
  if (id === location.hash.slice(1)) open();
}

/** Show what another tab has received of its answer. */
function onProgress(id, index, turn) {
  if (id !== conversation.id || running()) return;
  if (index !== conversation.turns.length - 1) return open();
  Object.assign(conversation.turns[index], turn);
  endElsewhere();
  elsewhere = setTimeout(() => {
    endElsewhere();
    drawLastTurn();
  }, SILENCE_MILLISECONDS);
  drawLastTurn();
}

function endElsewhere() {
  clearTimeout(elsewhere);
  elsewhere = 0;
}

// -- drawing -----------------------------------------------------------------------------------------------------------------

function drawAll() {
  drawList();
  drawSend();
  drawTurns();
}

function drawList() {
  drawHistory(conversation.id, onChange);
  drawUnsaved();
}

function drawUnsaved() {
  const refused = store.refusedIds();
  const other = store.listConversations().find(({ id }) => refused.includes(id));
  const subject = refused.includes(conversation.id) ? "This conversation" : other && `"${other.title}"`;
  const text = isBlocked ? BLOCKED : subject ? `${subject} ${NOT_SAVED}` : "";
  if (byId("unsaved").textContent !== text) byId("unsaved").textContent = text; // a screen reader announces every assignment
}

function drawSend() {
  byId("send").textContent = running() ? "Stop" : "Send";
  byId("send").disabled = isWaiting && !running();
}

function drawTurns() {
  const showsOrigins = byId("colours").checked;
  byId("legend").hidden = !showsOrigins;
  views = conversation.turns.map((turn) => new TurnView(turn, showsOrigins));
  for (const view of views.slice(0, -1)) view.drawEnded();
  for (const view of views.slice(0, conversation.firstReasoning)) view.markReasoningDropped();
  if (conversation.firstTurn) views[conversation.firstTurn]?.element.classList.add("first-in-context");
  byId("turns").replaceChildren(...views.map((view) => view.element));
  drawLastTurn();
}

function drawLastTurn() {
  cancelAnimationFrame(frame);
  const turn = conversation.turns.at(-1);
  showRoute(turn?.route ?? [], Boolean(running()));
  if (!turn) return;
  if (running()) views.at(-1).drawRunning(running().progress);
  else if (elsewhere) views.at(-1).drawRunning({ isElsewhere: true });
  else drawEnded(turn);
  follow();
}

function drawEnded(turn) {
  if (needsDiagnosis(turn)) diagnose(conversation).then(drawLastTurn);
  const isFull = fillsContext(turn);
  const { firstTurn, tooLong } = remedyFor(turn);
  const offer = firstTurn !== undefined && { turns: firstTurn - conversation.firstTurn, accept: () => truncate(firstTurn) };
  views.at(-1).drawEnded({ regenerate, resume: canContinue(turn) && !isFull && resume, isFull, tooLong, offer });
}

answers.listen({
  onProgress(id) {
    if (id !== conversation.id) return;
    cancelAnimationFrame(frame);
    frame = requestAnimationFrame(drawLastTurn);
  },
  onEnd(id) {
    drawList();
    if (id !== conversation.id) return;
    drawSend();
    drawLastTurn();
  },
});

// -- generating --------------------------------------------------------------------------------------------------------------

/** Return whether one more answer may start, and otherwise say why not. */
function mayStart() {
  byId("notice").textContent = answers.isAtLimit() ? TOO_MANY : "";
  return !answers.isAtLimit() && !opening;
}

function showStart() {
  history.replaceState(null, "", `#${conversation.id}`);
  endElsewhere();
  drawAll();
  scrollToEnd();
}

function regenerate() {
  if (!mayStart()) return;
  answers.regenerate(conversation);
  showStart();
}

function resume() {
  if (!mayStart()) return;
  answers.resume(conversation);
  showStart();
}

/** Leave all earlier reasoning and the turns before `firstTurn` out of the context, and regenerate. They stay on the page. */
function truncate(firstTurn) {
  if (!mayStart()) return;
  Object.assign(conversation, { firstTurn, firstReasoning: conversation.turns.length - 1 });
  regenerate();
}

// -- input -------------------------------------------------------------------------------------------------------------------

function fitMessageField() {
  message.style.height = "auto";
  message.style.height = `${message.scrollHeight}px`;
}

/** Put an attachment into the store, and return its key. */
function keep(blob) {
  const key = `${conversation.id}.${newId()}`;
  saveAttachment(key, blob).then((isSaved) => {
    if (!isSaved) byId("notice").textContent = ATTACHMENT_NOT_SAVED;
  });
  return key;
}

byId("composer").addEventListener("submit", async (event) => {
  event.preventDefault();
  if (running()) return answers.stop(conversation.id);
  const isComplete = await whenAttached();
  await opening;
  if (!isComplete || running() || isWaiting || !mayStart()) return;
  const [prompt, attached] = [message.value.trim(), takeAttachments()];
  const images = attached.images.map(keep);
  const documents = attached.documents.map(({ blob, ...described }) => ({ key: keep(blob), ...described }));
  if (!prompt && !images.length && !documents.length) return;
  message.value = "";
  fitMessageField();
  answers.ask(conversation, { prompt, images: images.length ? images : undefined, documents: documents.length ? documents : undefined });
  showStart();
});

message.addEventListener("input", fitMessageField);
message.addEventListener("keydown", (event) => {
  if (event.key !== "Enter" || event.shiftKey) return;
  if (event.isComposing || event.keyCode === IME_KEY_CODE) return; // Safari ends the composition before this event
  event.preventDefault();
  if (!running()) byId("composer").requestSubmit();
});

byId("new-chat").addEventListener("click", () => {
  if (location.hash) history.pushState(null, "", location.pathname);
  open();
  message.focus();
});

byId("system-prompt").addEventListener("input", ({ target }) => {
  conversation.system = byId("system-preview").textContent = target.value.trim();
  saveSetting("system", conversation.system);
  if (conversation.turns.length) store.saveConversation(conversation);
  drawList();
});

byId("colours").checked = loadSettings().colours === true;
byId("colours").addEventListener("change", ({ target }) => {
  saveSetting("colours", target.checked);
  drawTurns();
});

function onWritten() {
  isBlocked &&= store.refusedIds().length > 0;
  drawUnsaved();
}

const storeOpened = store.openStore({ onWritten, onChange, onList: drawList, onProgress }).then((isReadable) => {
  isBlocked = !isReadable;
  drawList();
  byId("conversations").ariaBusy = "false";
});
addEventListener("hashchange", open);
open();
