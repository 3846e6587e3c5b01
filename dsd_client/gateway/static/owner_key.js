// The owner's key, which the link of `dsd up` or `dsd-client serve` hands to this browser. A new link fires "ownerchange" on the document.

import { loadOwnerKey, saveOwnerKey } from "./storage.js";

let unsavedKey = null; // for a browser that stores nothing
let replacement = Promise.resolve();

/** Return the key, or "" if this browser has none. Only the gateway knows whether it is still valid. */
export const ownerKey = () => /^[0-9a-f]+$/.exec(unsavedKey ?? loadOwnerKey())?.[0] ?? "";

/** Return the key once no replacement is under way. With the old key, the gateway would take the owner for a guest. */
export const settledOwnerKey = () => replacement.then(ownerKey);

/** Hold back this page's requests until `reply` has come, and keep its `owner_key`, if it has one. Return the reply. */
export function replaceOwnerKey(reply) {
  const kept = reply.then(({ owner_key: key }) => key && keepOwnerKey(key));
  replacement = kept.catch(() => {}); // the caller shows the error
  return reply;
}

function keepOwnerKey(key) {
  saveOwnerKey(key);
  unsavedKey = loadOwnerKey() === key ? null : key;
}

/** Take the key from the link, and remove it from the address bar, where it could be seen or shared. */
function takeKeyFromLink() {
  const key = /^#owner=([0-9a-f]+)$/.exec(location.hash)?.[1];
  if (!key) return;
  history.replaceState(null, "", location.pathname + location.search);
  keepOwnerKey(key);
  document.dispatchEvent(new Event("ownerchange"));
}

// Without its final slash, the address is about to be replaced, and the link has to survive that.
if (location.pathname.endsWith("/")) takeKeyFromLink();
addEventListener("hashchange", takeKeyFromLink);
