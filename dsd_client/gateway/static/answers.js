// The running answers of this tab, at most one for each conversation. Each goes on whichever conversation is open, and is saved
// as it arrives.

import { complete, messagesOf } from "./completion.js";
import { hasOutput, newTurn } from "./conversation.js";
import { keepUnsaved, saveConversation, saveProgress } from "./conversation_store.js";
import { diagnose, fillsContext } from "./full_context.js";
import { modelField } from "./models.js";
import { reasoningFields } from "./reasoning.js";
import { sampling } from "./settings.js";

export const MAX_RUNNING = 4; // a browser opens six connections to a host, and the page polls on two
const SAVE_MILLISECONDS = 1000; // what a crash of the browser can lose

// By the conversation's id: the `conversation`, an AbortController, the latest `progress`, the timer of the next save, and the
// turn that is `replaced`.
const running = new Map();
let listeners = {};

/** Set the listeners `onProgress` and `onEnd`. Each is called with a conversation's id. */
export const listen = (given) => (listeners = given);

export const runningAnswer = (id) => running.get(id);

export const isAtLimit = () => running.size >= MAX_RUNNING;

/** Add a turn, and stream its answer. */
export function ask(conversation, input) {
  conversation.turns.push(newTurn(input));
  saveConversation(conversation);
  run(conversation, {});
}

/** Replace the last turn's answer. It stays saved until some of the new one has arrived. */
export function regenerate(conversation) {
  const replaced = conversation.turns.pop();
  conversation.turns.push(newTurn(replaced));
  run(conversation, { replaced });
}

/** Continue the last turn's answer where it ends, which may be within its reasoning. */
export function resume(conversation) {
  Object.assign(conversation.turns.at(-1), { finish: "interrupted", error: null });
  saveConversation(conversation);
  run(conversation, { isContinued: true });
}

/** End an answer at the user's wish. */
export function stop(id) {
  const turn = running.get(id).conversation.turns.at(-1);
  if (turn.finish === "interrupted" && !turn.error) turn.finish = "stopped";
  end(id);
}

/** End a conversation's answer, if one runs, without saving it. */
export function abandon(id) {
  running.get(id)?.controller.abort();
  clearTimeout(running.get(id)?.saveTimer);
  running.delete(id);
}

async function run(conversation, { replaced, isContinued = false }) {
  const answer = { conversation, controller: new AbortController(), progress: {}, saveTimer: 0, replaced };
  const { signal } = answer.controller;
  const turn = conversation.turns.at(-1);
  running.set(conversation.id, answer);

  const fields = { ...modelField(), ...sampling(), ...reasoningFields() };
  if (isContinued) fields.continue_final_message = true;
  const messages = await messagesOf(conversation, isContinued);
  await complete(turn, { messages, ...fields }, signal, (progress) => noteProgress(answer, progress));
  if (!signal.aborted && fillsContext(turn)) await diagnose(conversation, signal);
  if (!signal.aborted) end(conversation.id);
}

function noteProgress(answer, progress) {
  const { conversation, replaced } = answer;
  answer.progress = progress;
  listeners.onProgress(conversation.id);
  if (replaced && !hasOutput(conversation.turns.at(-1))) return;
  answer.saveTimer ||= setTimeout(() => {
    answer.saveTimer = 0;
    saveProgress(conversation);
  }, SAVE_MILLISECONDS);
}

/** End a running answer, and save what has arrived. */
function end(id) {
  const { conversation, replaced } = running.get(id);
  abandon(id);
  const turn = conversation.turns.at(-1);
  if (replaced && isBetter(replaced, turn)) Object.assign(turn, replaced, { error: turn.error });
  saveConversation(conversation);
  listeners.onEnd(id);
}

/** Return whether a replaced turn should come back. It does not in place of interrupted reasoning, which can be continued. */
function isBetter(replaced, turn) {
  if (!hasOutput(turn)) return hasOutput(replaced);
  return Boolean(replaced.content.text) && !turn.content.text && turn.finish !== "interrupted";
}

addEventListener("pagehide", () => {
  for (const id of running.keys()) end(id);
  keepUnsaved();
});
