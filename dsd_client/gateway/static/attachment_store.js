// The images and document texts of saved conversations, in IndexedDB. docs/FORMATS.md describes the format.

import { Database } from "./database.js";

const database = new Database("dsd", ["images"]);
const blobs = new Map(); // by key: the attachments of this visit, which therefore work without storage too

/** Save a Blob, and return false if the storage is full or blocked. A key starts with its conversation's id and a dot. */
export function saveAttachment(key, blob) {
  blobs.set(key, blob);
  return database.transact("readwrite", (store) => store.put(blob, key)).then(() => true, () => false);
}

/** Return an attachment as a Blob, or undefined if the browser has lost it. */
export async function loadAttachment(key) {
  return blobs.get(key) ?? database.transact("readonly", (store) => store.get(key)).then(({ result }) => result, () => undefined);
}

export async function deleteAttachments(conversationId) {
  for (const key of blobs.keys()) if (key.startsWith(`${conversationId}.`)) blobs.delete(key);
  const keys = () => IDBKeyRange.bound(`${conversationId}.`, `${conversationId}/`); // "/" follows "."
  await database.transact("readwrite", (store) => store.delete(keys())).catch(() => {});
}
