// The message field and its button. Each chat has its own draft, which lasts as long as the tab.

import { Attachments } from "./attachments.js";
import { newId } from "./chats.js";
import { byId, notify, sentence } from "./dom.js";
import { session, TabRecords } from "./web_storage.js";

const DRAFT = "dsd.draft.";
const IME_KEY_CODE = 229; // of every key that an input method has handled, such as the Enter that confirms a word
const DOUBLE_CLICK_MILLISECONDS = 500; // the default of Windows and macOS
const STILL_RUNNING = "an answer is still running; send this message when it has ended, or stop it first";

const unconfirmed = new TabRecords("dsd.sent."); // by draft: the `id`, `text` and attachments' `keys` of the message last sent
const field = byId("message");
const drafts = new Map(); // by the id of a chat, which is "" for a new one
let shown = null;
let isRunning = false; // an answer runs in the open chat
let isWaiting = false; // the gateway has not found its swarm yet
let unfinished = 0; // the changes that the gateway has been asked for, and that are not drawn yet
let clickedAt = -Infinity;
let listeners = {};

class Draft {
  isSending = false;

  constructor(id) {
    this.id = id;
    this.attachments = new Attachments(id);
    const saved = session.read(DRAFT + id);
    this.text = typeof saved === "string" ? saved : "";
  }

  setText(text) {
    this.text = text;
    if (text) session.write(DRAFT + this.id, text);
    else session.remove(DRAFT + this.id);
    if (this === shown) drawField();
  }

  /** Return the draft as a message. It keeps its id while it is unchanged, so sending it again cannot store it twice. */
  asMessage() {
    const { keys, files } = this.attachments.encode();
    const earlier = unconfirmed.get(this.id);
    const isRepeated = earlier?.text.trim() === this.text.trim() && String(earlier.keys) === String(keys);
    const id = isRepeated ? earlier.id : newId();
    unconfirmed.set(this.id, { id, text: this.text, keys });
    return { id, prompt: this.text.trim(), attachments: files };
  }

  /** Remove what the gateway has stored from the draft. What was typed meanwhile stays. */
  removeSent() {
    const sent = unconfirmed.get(this.id);
    if (!sent) return;
    unconfirmed.set(this.id, null);
    if (this.text.startsWith(sent.text)) this.setText(this.text.slice(sent.text.length));
    this.attachments.removeSent(sent.keys);
  }
}

/** `stop()` ends the running answer. `addressMessage()` returns a function that sends to the chat that is open at that moment. */
export const listen = (given) => (listeners = given);

function draftOf(id) {
  if (!drafts.has(id)) drafts.set(id, new Draft(id));
  return drafts.get(id);
}

export function showDraft(id) {
  shown = draftOf(id);
  shown.attachments.show();
  drawField();
}

/** Add the draft of one chat to that of another. */
export function moveDraft(fromId, toId) {
  const [from, to] = [draftOf(fromId), draftOf(toId)];
  appendToDraft(toId, from.text);
  from.attachments.moveTo(toId, to.attachments);
  to.attachments = from.attachments;
  from.attachments = new Attachments(fromId);
  forgetDraft(fromId);
}

export function appendToDraft(id, text) {
  const draft = draftOf(id);
  draft.setText([draft.text, text].filter(Boolean).join("\n"));
}

export function forgetDraft(id) {
  draftOf(id).attachments.forget();
  drafts.delete(id);
  session.remove(DRAFT + id);
  unconfirmed.set(id, null);
}

/** If a message whose response was lost is among the `stored` turns or chats, remove it from its draft, and return its id. */
export function confirmSent(draftId, stored) {
  const draft = draftOf(draftId);
  const id = unconfirmed.get(draftId)?.id;
  if (draft.isSending || !id || !stored.some((each) => each.id === id)) return null;
  draft.removeSent();
  if (draft === shown) notify("");
  return id;
}

export function setRunning(runs) {
  if (!runs && byId("notice").textContent === sentence(STILL_RUNNING)) notify("");
  isRunning = runs;
  drawButton();
}

/** While the gateway waits, a message can be written but not sent. */
export function setWaiting(waits) {
  isWaiting = waits;
  drawButton();
}

/** Mark the form as busy until `work` has finished, and return its result. */
export async function whileBusy(work) {
  unfinished++;
  drawButton();
  try {
    return await work();
  } finally {
    unfinished--;
    drawButton();
  }
}

/** Put the focus where the user goes on. On a touch screen, the field's keyboard would cover the answer. */
export function takeFocus() {
  (matchMedia("(pointer: coarse)").matches ? byId("transcript") : field).focus({ preventScroll: true });
}

function drawButton() {
  byId("send").textContent = isRunning ? "Stop" : "Send";
  byId("send").disabled = isWaiting && !isRunning;
  byId("composer").ariaBusy = String(unfinished > 0);
}

function drawField() {
  if (field.value !== shown.text) field.value = shown.text;
  field.style.height = "auto";
  field.style.height = `${field.scrollHeight}px`;
}

/** Send the draft once its files are read. It stays in the field until the gateway has stored it. */
async function send() {
  const draft = shown;
  if (draft.isSending || isWaiting) return;
  if (isRunning) return field.value.trim() && notify(STILL_RUNNING);
  const deliver = listeners.addressMessage();
  draft.isSending = true;
  try {
    if (!(await draft.attachments.whenRead())) return;
    const message = draft.asMessage();
    if (!message.prompt && !message.attachments.length) return;
    notify("");
    await deliver(message, () => draft.removeSent());
  } catch (error) {
    const state = error.mayHaveArrived ? "the message may not have arrived, and sending it again makes no second one" : "the message is not sent";
    notify(`${state}: ${error.message}`);
  } finally {
    draft.isSending = false;
  }
}

/** Return whether a key's event is the Enter that sends. */
export function isSendKey(event) {
  const isComposed = event.isComposing || event.keyCode === IME_KEY_CODE; // Safari ends the composition before this event
  return event.key === "Enter" && !event.shiftKey && !isComposed;
}

byId("composer").addEventListener("submit", (event) => event.preventDefault());
byId("send").addEventListener("click", ({ timeStamp }) => {
  // The button changes between Send and Stop under the pointer, so a second click would undo the first.
  if (timeStamp - clickedAt < DOUBLE_CLICK_MILLISECONDS) return;
  clickedAt = timeStamp;
  if (isRunning) listeners.stop();
  else whileBusy(send);
});

field.addEventListener("input", () => shown.setText(field.value));
field.addEventListener("keydown", (event) => {
  if (!isSendKey(event)) return;
  event.preventDefault();
  whileBusy(send);
});
