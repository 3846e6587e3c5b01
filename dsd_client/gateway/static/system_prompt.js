// Saves the system prompts of chats. One that the gateway has not confirmed lasts as long as the tab, and is tried again.

import { act } from "./chats.js";
import { notify } from "./dom.js";
import { TabRecords } from "./web_storage.js";

const unsaved = new TabRecords("dsd.system."); // by the id of a chat
let saving = Promise.resolve();

/** Return the system prompt that the user has last given a chat. */
export const systemOf = (chat) => unsaved.get(chat.id) ?? chat.system;

export const forgetSystem = (id) => unsaved.set(id, null);

export function changeSystem(id, system) {
  unsaved.set(id, system);
  saveSystem(id).catch((error) => notify(error.message));
}

/** Resolve once the gateway has a chat's system prompt. Writes follow each other, and each takes the latest text. */
export function saveSystem(id) {
  const written = saving.then(() => write(id));
  saving = written.catch(() => {});
  return written;
}

async function write(id) {
  const system = unsaved.get(id);
  if (system === null) return;
  try {
    await act(id, "update", { system });
  } catch (error) {
    throw new Error(`the system prompt is not saved: ${error.message}`);
  }
  if (unsaved.get(id) === system) forgetSystem(id);
}
