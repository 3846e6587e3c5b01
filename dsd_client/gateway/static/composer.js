// The message field and its button. Each chat has its own draft, whose text lasts as long as the tab.

import { Attachments } from "./attachments.js";
import { byId, notify } from "./dom.js";
import { session } from "./web_storage.js";

const DRAFT = "dsd.draft.";
const IME_KEY_CODE = 229; // of every key that an input method has handled, such as the Enter that confirms a word
const DOUBLE_CLICK_MILLISECONDS = 500; // the default of Windows and macOS

const field = byId("message");
const drafts = new Map(); // by the id of a chat, which is "" for a new one
let shown = null;
let isRunning = false; // an answer runs in the open chat
let isWaiting = false; // the gateway has not found its swarm yet
let unfinished = 0; // the changes that the gateway has been asked for, and that are not drawn yet
let clickedAt = -Infinity;
let listeners = {};

class Draft {
  attachments = new Attachments();
  isSending = false;

  constructor(id) {
    this.id = id;
    const saved = session.read(DRAFT + id);
    this.text = typeof saved === "string" ? saved : "";
  }

  setText(text) {
    this.text = text;
    if (text) session.write(DRAFT + this.id, text);
    else session.remove(DRAFT + this.id);
    if (this === shown) drawField();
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
  to.setText([to.text, from.text].filter(Boolean).join("\n"));
  if (to.attachments.isEmpty) to.attachments = from.attachments;
  forgetDraft(fromId);
}

export function forgetDraft(id) {
  drafts.delete(id);
  session.remove(DRAFT + id);
}

export function setRunning(runs) {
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
  if (draft.isSending || isRunning || isWaiting) return;
  const deliver = listeners.addressMessage();
  draft.isSending = true;
  try {
    if (!(await draft.attachments.whenRead())) return;
    const { text } = draft;
    const { attachments, remove } = await draft.attachments.encode();
    if (!text.trim() && !attachments.length) return;
    notify("");
    await deliver({ prompt: text.trim(), attachments }, () => {
      draft.setText(draft.text.startsWith(text) ? draft.text.slice(text.length) : draft.text);
      remove();
    });
  } catch (error) {
    notify(`the message is not sent: ${error.message}`);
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
