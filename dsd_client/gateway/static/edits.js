// The edits of earlier messages that are not sent yet. They last as long as the tab.
// An edit belongs to a place in its chat, which is the turn before it, so it stays open when another version is shown there.

import { newId } from "./chats.js";
import { TabRecords } from "./web_storage.js";

const byChat = new TabRecords("dsd.edits."); // each is {place: {id, text, original}}, with the id that the edit is sent under

const placeOf = (turn) => turn.parent ?? "";
const editsOf = (chatId) => byChat.get(chatId) ?? {};

/** Return the open edit of a turn, or undefined. */
export const editOf = (chatId, turn) => editsOf(chatId)[placeOf(turn)];

export function setEdit(chatId, turn, text) {
  byChat.set(chatId, { ...editsOf(chatId), [placeOf(turn)]: { id: newId(), text, original: turn.prompt } });
}

export function closeEdit(chatId, turn) {
  keepOnly(chatId, ([place]) => place !== placeOf(turn));
}

/** Close the edits that are among `turns` by now, and those whose place is not. Return the texts of the latter. */
export function takeStrandedEdits(chatId, turns) {
  const places = new Set(turns.map(placeOf));
  const ids = new Set(turns.map((turn) => turn.id));
  const stranded = Object.entries(editsOf(chatId)).filter(([place, { text, original }]) => !places.has(place) && text !== original);
  keepOnly(chatId, ([place, { id }]) => places.has(place) && !ids.has(id));
  return stranded.map(([, { text }]) => text);
}

function keepOnly(chatId, isKept) {
  const kept = Object.entries(editsOf(chatId)).filter(isKept);
  byChat.set(chatId, kept.length ? Object.fromEntries(kept) : null);
}
