// The open conversation: sending, stopping, regenerating, and keeping it saved.

import { saveAttachment } from "./attachment_store.js";
import { takeAttachments, whenAttached } from "./attachments.js";
import { complete, messagesOf, newTurn } from "./completion.js";
import { byId } from "./dom.js";
import { findRemedy } from "./full_context.js";
import { drawHistory } from "./history.js";
import { modelField } from "./models.js";
import { showRoute } from "./pipeline.js";
import { reasoningFields } from "./reasoning.js";
import { follow, scrollToEnd } from "./scrolling.js";
import { sampling } from "./settings.js";
import * as storage from "./storage.js";
import { TurnView } from "./turn_view.js";

const NOT_SAVED = "This conversation is not saved: the browser's storage is full or blocked. Delete old conversations.";
const ATTACHMENT_NOT_SAVED = "An attachment is not saved, and will be gone after a reload: the browser's storage is full or blocked.";
const IME_KEY_CODE = 229; // of every key that an input method has handled, such as the Enter that confirms a word

const message = byId("message");
let contextLength = Infinity; // in tokens
let isWaiting = false; // the gateway has not found its swarm yet
let conversation = null;
let views = []; // one for each turn
let running = null; // the running completion: its AbortController, and the turn that it replaces
let remedies = new WeakMap(); // by turn: what `findRemedy` has found for one that filled the context

export function setContextLength(tokens) {
  if (tokens === contextLength) return; // a redraw at every poll would take the focus from the turn's buttons
  contextLength = tokens;
  remedies = new WeakMap();
  drawLastTurn();
}

/** While the gateway waits, a message can be written but not sent. */
export function setWaiting(waits) {
  isWaiting = waits;
  setRunning(running);
}

// -- opening and saving ------------------------------------------------------------------------------------------------------

/** Open the conversation that the URL names, or a new one. */
function open() {
  stop();
  const saved = storage.loadConversation(location.hash.slice(1));
  conversation = saved ?? storage.newConversation(storage.loadSettings().system ?? "");
  byId("system-prompt").value = byId("system-preview").textContent = conversation.system;
  byId("notice").textContent = "";
  drawHistory(conversation.id, onChanged);
  drawTurns();
  scrollToEnd();
}

function save() {
  if (!conversation.turns.length) return;
  conversation.updated = Date.now();
  byId("notice").textContent = storage.saveConversation(conversation) ? "" : NOT_SAVED;
  drawHistory(conversation.id, onChanged);
}

/** Follow a deletion, or a change in another tab. A running completion is dropped unsaved, or it would undo the change. */
function onChanged(id) {
  if (id !== conversation.id) return drawHistory(conversation.id, onChanged);
  running?.controller.abort();
  setRunning(null);
  open();
}

// -- drawing -----------------------------------------------------------------------------------------------------------------

function drawTurns() {
  const showsOrigins = byId("colours").checked;
  byId("legend").hidden = !showsOrigins;
  views = conversation.turns.map((turn) => new TurnView(turn, showsOrigins));
  for (const view of views.slice(0, -1)) view.drawEnded();
  if (conversation.firstTurn) views[conversation.firstTurn]?.element.classList.add("first-in-context");
  byId("turns").replaceChildren(...views.map((view) => view.element));
  drawLastTurn();
}

function drawLastTurn(progress) {
  const turn = conversation.turns.at(-1);
  showRoute(turn?.route ?? [], running !== null);
  if (!turn) return;
  if (running) views.at(-1).drawRunning(progress);
  else drawEnded(turn);
  follow();
}

function drawEnded(turn) {
  const isFull = fillsContext(turn);
  if (isFull && !remedies.has(turn) && contextLength < Infinity) diagnose(turn).then(() => drawLastTurn());
  const { firstTurn, tooLong } = remedies.get(turn) ?? {};
  const offer = firstTurn && { turns: firstTurn - conversation.firstTurn, accept: () => truncate(firstTurn) };
  views.at(-1).drawEnded({ regenerate, isFull, tooLong, offer });
}

const fillsContext = ({ error, stats }) => error?.code === "context_length_exceeded" || stats.prompt_tokens + stats.new_tokens >= contextLength;

/** Find the remedy for the last turn. */
async function diagnose(turn, signal) {
  const found = remedies.set(turn, {}); // a changed context length replaces the map, and so discards this result
  found.set(turn, await findRemedy({ ...conversation, turns: [...conversation.turns] }, signal));
}

function setRunning(completion) {
  running = completion;
  byId("send").textContent = running ? "Stop" : "Send";
  byId("send").disabled = isWaiting && !running;
}

// -- generating --------------------------------------------------------------------------------------------------------------

/** Add a turn and stream its answer. `replaced` is the turn that comes back if no new answer arrives. */
async function generate(input, replaced) {
  const controller = new AbortController();
  const turn = newTurn(input);
  conversation.turns.push(turn);
  history.replaceState(null, "", `#${conversation.id}`);
  setRunning({ controller, replaced });
  save();
  drawTurns();
  scrollToEnd();

  let frame = 0; // tokens may arrive faster than the display refreshes
  const request = { messages: await messagesOf(conversation), ...modelField(), ...sampling(), ...reasoningFields() };
  await complete(turn, request, controller.signal, (progress) => {
    cancelAnimationFrame(frame);
    frame = requestAnimationFrame(() => drawLastTurn(progress));
  });
  cancelAnimationFrame(frame);
  if (running?.controller === controller && fillsContext(turn)) await diagnose(turn, controller.signal);
  if (running?.controller === controller) stop();
}

/** End the running completion, if any, and save what has arrived. */
function stop() {
  if (!running) return;
  const { controller, replaced } = running;
  controller.abort();
  setRunning(null);
  const turn = conversation.turns.at(-1);
  if (replaced?.content.text && !turn.content.text) Object.assign(turn, replaced, { error: turn.error });
  save();
  drawLastTurn();
}

function regenerate() {
  const replaced = conversation.turns.pop();
  generate(replaced, replaced);
}

/** Leave the turns before `firstTurn` out of the context, and regenerate. They stay on the page. */
function truncate(firstTurn) {
  conversation.firstTurn = firstTurn;
  regenerate();
}

// -- input -------------------------------------------------------------------------------------------------------------------

function fitMessageField() {
  message.style.height = "auto";
  message.style.height = `${message.scrollHeight}px`;
}

/** Put an attachment into the store, and return its key. */
function keep(blob) {
  const key = `${conversation.id}.${storage.newId()}`;
  saveAttachment(key, blob).then((isSaved) => {
    if (!isSaved) byId("notice").textContent = ATTACHMENT_NOT_SAVED;
  });
  return key;
}

byId("composer").addEventListener("submit", async (event) => {
  event.preventDefault();
  if (running) return stop();
  const isComplete = await whenAttached();
  if (!isComplete || running || isWaiting) return;
  const [prompt, attached] = [message.value.trim(), takeAttachments()];
  const images = attached.images.map(keep);
  const documents = attached.documents.map(({ blob, ...described }) => ({ key: keep(blob), ...described }));
  if (!prompt && !images.length && !documents.length) return;
  message.value = "";
  fitMessageField();
  generate({ prompt, images: images.length ? images : undefined, documents: documents.length ? documents : undefined });
});

message.addEventListener("input", fitMessageField);
message.addEventListener("keydown", (event) => {
  if (event.key !== "Enter" || event.shiftKey) return;
  if (event.isComposing || event.keyCode === IME_KEY_CODE) return; // Safari ends the composition before this event
  event.preventDefault();
  if (!running) byId("composer").requestSubmit();
});

byId("new-chat").addEventListener("click", () => {
  stop();
  if (location.hash) history.pushState(null, "", location.pathname);
  open();
  message.focus();
});

byId("system-prompt").addEventListener("input", ({ target }) => {
  conversation.system = byId("system-preview").textContent = target.value.trim();
  storage.saveSetting("system", conversation.system);
  save();
});

byId("colours").checked = storage.loadSettings().colours === true;
byId("colours").addEventListener("change", ({ target }) => {
  storage.saveSetting("colours", target.checked);
  drawTurns();
});

addEventListener("hashchange", open);
addEventListener("pagehide", stop);
storage.onChangeElsewhere(onChanged);
open();
