// Conversations in IndexedDB. Each has a header, and a record for each turn: the list of conversations reads only headers, and
// a running answer rewrites only its own turn. All functions reject if the storage is full or blocked.
//
// The attachments have another database. A new store there would need an upgrade, which any tab of an older release blocks.

import { newId, parseConversation, titleOf, VERSION } from "./conversation.js";
import { Database } from "./database.js";

const database = new Database("dsd.conversations", ["headers", "turns"]);
const lastHeaders = new WeakMap(); // by conversation: the header that this tab has last read or written

const turnsFrom = (id, index) => IDBKeyRange.bound([id, index], [id, Infinity]);

/** Return the headers, without those that are damaged or from a later release. */
export async function readHeaders() {
  const { result } = await database.transact("readonly", (headers) => headers.getAll());
  return result.filter((header) => header?.version === VERSION && typeof header.title === "string");
}

/** Return a conversation, or null if it is missing, damaged or from a later release. */
export async function readRecords(id) {
  const requests = await database.transact("readonly", (headers, turns) => [headers.get(id), turns.getAll(turnsFrom(id, 0))]);
  const [header, turns] = requests.map((request) => request.result);
  const conversation = parseConversation({ ...header, turns }, VERSION, id);
  if (conversation) lastHeaders.set(conversation, header);
  return conversation;
}

/** Write a conversation in one transaction, unless `isWanted()` has become false by its start. */
export function writeRecords(conversation, isWanted, durability) {
  const write = (headers, turns) => {
    headers.get(conversation.id).onsuccess = ({ target }) => isWanted() && putChanges(conversation, target.result, headers, turns);
  };
  return database.transact("readwrite", write, durability);
}

function putChanges(conversation, storedHeader, headerStore, turnStore) {
  const { turns, ...fields } = conversation;
  const last = lastHeaders.get(conversation);
  // Only a conversation's last turn ever changes. After a failed write, or one by another tab, all turns are written.
  const isKnown = last !== undefined && last.revision === storedHeader?.revision;
  const firstChanged = isKnown ? last.turnCount - 1 : 0;
  const header = { ...fields, title: titleOf(conversation), turnCount: turns.length, revision: newId() };
  turnStore.delete(turnsFrom(header.id, turns.length));
  for (let index = firstChanged; index < turns.length; index++) turnStore.put(turns[index], [header.id, index]);
  headerStore.put(header, header.id);
  lastHeaders.set(conversation, header);
}

export function deleteRecords(id) {
  return database.transact("readwrite", (headers, turns) => [headers.delete(id), turns.delete(turnsFrom(id, 0))]);
}
