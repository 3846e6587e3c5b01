// Hands the conversations that releases up to 0.12.0 stored in this browser to the gateway. docs/FORMATS.md has their formats.
// A conversation that is damaged or from an unknown version is ignored and kept.

import { base64 } from "./documents.js";
import { local, session } from "./web_storage.js";

const VERSION_1 = "dsd.conversation.";
const UNSAVED = "dsd.unsaved.";
const RECORDS = "dsd.conversations";
const ATTACHMENTS = "dsd";
const MAX_ORIGINS = 500000; // each is three of the two million JSON values that an import may have

const turnsOf = (id) => IDBKeyRange.bound([id, 0], [id, Infinity]);
const attachmentsOf = (id) => IDBKeyRange.bound(`${id}.`, `${id}/`); // "/" follows "."

/**
 * Call `upload` with each conversation, and return a sentence if one has failed, or else "". An old copy goes once the gateway
 * has stored it, and `unsettledSeconds` have passed: until then a crash of the browser could lose the cookie that unlocks it.
 */
export async function importOldChats(upload, unsettledSeconds) {
  const settled = new Promise((resolve) => setTimeout(resolve, 1000 * unsettledSeconds));
  const failures = [];
  for (const id of await listIds()) {
    try {
      const conversation = await readLatest(id);
      if (!conversation) continue;
      await upload({ ...conversation, turns: withFewOrigins(conversation.turns), files: await readFiles(id) });
      const fingerprint = fingerprintOf(conversation);
      const removal = settled.then(() => removeUnchanged(id, fingerprint)).catch(() => {}); // the next visit tries again
      if (!unsettledSeconds) await removal;
    } catch (error) {
      failures.push(error);
    }
  }
  if (!failures.length) return "";
  const subject = failures.length === 1 ? "An earlier conversation is" : `${failures.length} earlier conversations are`;
  return `${subject} kept in this browser, and cannot be shown yet: ${failures[0].message}. A reload tries again.`;
}

/** Return `turns` with the colours of only so many of the latest that the upload stays within the gateway's bounds. */
function withFewOrigins(turns) {
  let left = MAX_ORIGINS;
  const trimmed = (output) => {
    const origins = output?.origins?.slice(0, left);
    left -= origins?.length ?? 0;
    return { ...output, origins };
  };
  return [...turns].reverse().map((turn) => ({ ...turn, content: trimmed(turn.content), reasoning: trimmed(turn.reasoning) })).reverse();
}

async function listIds() {
  const stored = await transact(RECORDS, "readonly", (headers) => [headers.getAllKeys()]).catch(() => []);
  return new Set([...local.namesAfter(VERSION_1), ...(stored[0] ?? []), ...session.namesAfter(UNSAVED)]);
}

/** Return the copy of a conversation that was updated last, or undefined. */
async function readLatest(id) {
  const [header, turns] = await transact(RECORDS, "readonly", (headers, turns) => [headers.get(id), turns.getAll(turnsOf(id))]);
  const copies = [[{ ...header, turns }, 2], [local.read(VERSION_1 + id), 1], [session.read(UNSAVED + id), 2]];
  const sound = copies.filter(([copy, version]) => copy?.version === version && copy.id === id && hasTurns(copy));
  return sound.map(([copy]) => copy).sort((one, other) => other.updated - one.updated)[0];
}

const hasTurns = ({ turns }) => Array.isArray(turns) && turns.length > 0 && turns.every((turn) => typeof turn?.prompt === "string");

/** Only a conversation's last turn ever changed, and a running answer did not change `updated`. */
const fingerprintOf = ({ updated, turns }) => JSON.stringify([updated, turns.length, turns.at(-1).content?.text, turns.at(-1).reasoning?.text]);

/** Return the attachments of a conversation, by key. */
async function readFiles(id) {
  const read = (store) => [store.getAllKeys(attachmentsOf(id)), store.getAll(attachmentsOf(id))];
  const [keys = [], blobs] = await transact(ATTACHMENTS, "readonly", read);
  const files = {};
  for (const [index, key] of keys.entries()) {
    const content = await base64(blobs[index]);
    if (content === null) throw new Error("the browser cannot read one of its attachments");
    files[key] = { content, media_type: blobs[index].type.split(";")[0] || "text/plain" };
  }
  return files;
}

/** Remove a conversation, unless a tab of the earlier release has changed it since it was read. */
async function removeUnchanged(id, fingerprint) {
  const latest = await readLatest(id);
  if (latest && fingerprintOf(latest) !== fingerprint) return;
  local.remove(VERSION_1 + id);
  await transact(RECORDS, "readwrite", (headers, turns) => [headers.delete(id), turns.delete(turnsOf(id))]);
  session.remove(UNSAVED + id);
  await transact(ATTACHMENTS, "readwrite", (store) => [store.delete(attachmentsOf(id))]);
}

/** Call `act` with a database's stores, and resolve with the results of the requests that it returns, or with [] without one. */
async function transact(name, mode, act) {
  if (!(await indexedDB.databases()).some((each) => each.name === name)) return []; // opening would create it
  const database = await new Promise((resolve, reject) => {
    Object.assign(indexedDB.open(name), { onsuccess: ({ target }) => resolve(target.result), onerror: ({ target }) => reject(target.error) });
  });
  const stores = [...database.objectStoreNames]; // in alphabetical order
  const transaction = database.transaction(stores, mode);
  const requests = act(...stores.map((store) => transaction.objectStore(store)));
  database.close(); // which waits for the transaction
  await new Promise((resolve, reject) => Object.assign(transaction, { oncomplete: resolve, onabort: () => reject(transaction.error) }));
  return requests.map((request) => request.result);
}
