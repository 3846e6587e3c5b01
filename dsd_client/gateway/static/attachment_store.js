// The images and document texts of saved conversations, in IndexedDB: localStorage holds only about 5 MB.
// docs/FORMATS.md describes the format.

const DATABASE = "dsd";
const STORE = "images";

const blobs = new Map(); // by key: the attachments of this visit, which therefore work without storage too
let database = null;

function openDatabase() {
  return new Promise((resolve, reject) => {
    const request = indexedDB.open(DATABASE, 1);
    request.onupgradeneeded = () => request.result.createObjectStore(STORE);
    request.onsuccess = () => resolve(request.result);
    request.onerror = () => reject(request.error);
  });
}

/** Return the result of the request that `act` makes on the store, once it is committed. */
async function transact(mode, act) {
  database ??= openDatabase();
  const transaction = (await database).transaction(STORE, mode);
  const request = act(transaction.objectStore(STORE));
  return new Promise((resolve, reject) => {
    transaction.oncomplete = () => resolve(request.result);
    transaction.onabort = () => reject(transaction.error);
  });
}

/** Save a Blob, and return false if the storage is full or blocked. A key starts with its conversation's id and a dot. */
export function saveAttachment(key, blob) {
  blobs.set(key, blob);
  return transact("readwrite", (store) => store.put(blob, key)).then(() => true, () => false);
}

/** Return an attachment as a Blob, or undefined if the browser has lost it. */
export const loadAttachment = async (key) => blobs.get(key) ?? transact("readonly", (store) => store.get(key)).catch(() => undefined);

export function deleteAttachments(conversationId) {
  for (const key of blobs.keys()) if (key.startsWith(`${conversationId}.`)) blobs.delete(key);
  const keys = () => IDBKeyRange.bound(`${conversationId}.`, `${conversationId}/`); // "/" follows "."
  transact("readwrite", (store) => store.delete(keys())).catch(() => {});
}
