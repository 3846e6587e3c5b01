// The saved conversations, which all tabs share. docs/FORMATS.md describes the formats.
//
// They are in IndexedDB. One of version 1 stays in localStorage until it changes, and is removed there only after its new form
// is on the disk. If both exist, the later one counts. So neither a full storage nor a crash loses it.

import { deleteAttachments } from "./attachment_store.js";
import { parseConversation, titleOf, VERSION } from "./conversation.js";
import { deleteRecords, readHeaders, readRecords, writeRecords } from "./conversation_records.js";
import { local, session } from "./web_storage.js";

const VERSION_1 = "dsd.conversation.";
const UNSAVED = "dsd.unsaved.";

const tabs = new BroadcastChannel("dsd.conversations");
const summaries = new Map(); // by id: `id`, `title` and `updated`
const unsaved = new Map(); // by id: the `conversation` whose latest write is under way, or `hasFailed`
let listeners = {};

/**
 * Read the list of conversations, and resolve with false if IndexedDB is blocked. `given` has the listeners. `onWritten()` follows
 * each write of this tab. Another tab's change or deletion calls `onChange(id)`, and its running answer
 * `onProgress(id, index, turn)`. `onList()` follows once the list shows such a change, or a deletion by this tab.
 */
export async function openStore(given) {
  listeners = given;
  for (const id of local.namesAfter(VERSION_1)) summarize(readVersion1(id));
  const headers = await readHeaders().catch(() => null);
  for (const header of headers ?? []) if (isLatest(header)) summaries.set(header.id, header);
  for (const id of session.namesAfter(UNSAVED)) {
    const conversation = parseConversation(session.read(UNSAVED + id), VERSION, id);
    session.remove(UNSAVED + id);
    if (conversation && isLatest(conversation)) write(conversation);
  }
  return headers !== null;
}

/** Return the `id` and `title` of each conversation, newest first. */
export const listConversations = () => [...summaries.values()].sort((one, other) => other.updated - one.updated);

/** Return the ids of the conversations that a full or blocked storage has refused. They last as long as this tab. */
export const refusedIds = () => [...unsaved].filter(([, { hasFailed }]) => hasFailed).map(([id]) => id);

/** Return a conversation, or null if it is missing, damaged or from a later release. */
export async function loadConversation(id) {
  if (unsaved.has(id)) return unsaved.get(id).conversation;
  const older = readVersion1(id); // first, since another tab may be migrating it
  const stored = await readRecords(id).catch(() => null);
  return !stored || older?.updated > stored.updated ? older : stored;
}

export function saveConversation(conversation) {
  conversation.updated = Math.max(Date.now(), conversation.updated + 1); // also if the clock was set back
  write(conversation);
}

/** Save what has arrived of a running answer. The conversation keeps its place in the list. */
export function saveProgress(conversation) {
  const { id, turns } = conversation;
  write(conversation, { id, index: turns.length - 1, turn: turns.at(-1) });
}

/** Delete a conversation, and then try the refused ones again. It stays in the list until a reload can no longer undo that. */
export async function deleteConversation(id) {
  forgetUnsaved(id);
  local.remove(VERSION_1 + id);
  await Promise.allSettled([deleteRecords(id), deleteAttachments(id)]);
  tabs.postMessage({ id });
  for (const refused of refusedIds()) write(unsaved.get(refused).conversation);
  await relist(id);
}

/** Keep the unsaved conversations for this tab's next page. A page that unloads cannot wait for IndexedDB. */
export function keepUnsaved() {
  for (const [id, { conversation }] of unsaved) session.write(UNSAVED + id, conversation);
}

async function write(conversation, message = { id: conversation.id }) {
  const { id } = conversation;
  const attempt = { conversation, hasFailed: unsaved.get(id)?.hasFailed };
  unsaved.set(id, attempt);
  summarize(conversation);
  const isWanted = () => unsaved.get(id)?.conversation === conversation; // it may be deleted meanwhile, or changed by another tab
  const migrates = readVersion1(id) !== null;
  attempt.hasFailed = await writeRecords(conversation, isWanted, migrates ? "strict" : "default").then(() => false, () => true);
  if (!attempt.hasFailed && isWanted()) {
    if (migrates) local.remove(VERSION_1 + id);
    if (unsaved.get(id) === attempt) forgetUnsaved(id);
    tabs.postMessage(message);
  }
  listeners.onWritten();
}

function forgetUnsaved(id) {
  unsaved.delete(id);
  session.remove(UNSAVED + id); // it is there if the page has returned from the browser's back/forward cache
}

const readVersion1 = (id) => parseConversation(local.read(VERSION_1 + id), 1, id);

const isLatest = ({ id, updated }) => !(summaries.get(id)?.updated >= updated);

function summarize(conversation) {
  if (conversation) summaries.set(conversation.id, { id: conversation.id, title: titleOf(conversation), updated: conversation.updated });
}

function followChange(id) {
  forgetUnsaved(id);
  listeners.onChange(id);
  relist(id);
}

async function relist(id) {
  const conversation = await loadConversation(id);
  if (conversation) summarize(conversation);
  else summaries.delete(id);
  listeners.onList();
}

tabs.onmessage = ({ data: { id, index, turn } }) => (turn ? listeners.onProgress(id, index, turn) : followChange(id));
addEventListener("storage", ({ key }) => key?.startsWith(VERSION_1) && followChange(key.slice(VERSION_1.length)));
