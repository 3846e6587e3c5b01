// The list of chats, which follows the gateway's while the page is visible: searching it, and renaming, exporting and deleting.

import { act, exportChat, listChats, openSession, resetSession, searchChats } from "./chats.js";
import { takeFocus } from "./composer.js";
import { byId, create, iconButton, notify, sentence, showMessage } from "./dom.js";
import { ownerKey } from "./owner_key.js";

const RETRY_MILLISECONDS = 2000;
const SEARCH_MILLISECONDS = 200; // after the last key
const DOWNLOAD_MILLISECONDS = 60000; // for which an export's URL stays valid
const PLACES = {
  owner: "Saved on the gateway's machine, and shared with dsd chat.",
  guest: "Saved on the gateway's machine, encrypted for this browser. The conversations of dsd chat are the owner's: to see them, open the link with #owner= that dsd up or dsd-client serve prints.",
  formerOwner: "This browser's owner's key has been replaced. To see the owner's conversations again, open the new link from dsd up or dsd-client serve.",
};

const [list, search] = [byId("conversations"), byId("search")];
let chats = [];
let hits = null; // the chats that the search has found, each with a `turn` and an `excerpt`
let items = new Map(); // by the id of a chat: its `element` in the list, and the `look` that this has
let openId = "";
let chosen = null; // the chat of the dialog
let polling = new AbortController();
let deletedId = ""; // the chat that this tab is deleting
let searchTimer = 0;
let searching = Promise.resolve();
let isSearchDue = false;
let listeners = {};

/**
 * Follow the list. `onList(chats)` is called after each poll, `onDelete(id)` when the user has deleted a chat, and
 * `onHit({id, turn, query})` when they follow a hit of the search.
 */
export async function followChats(given) {
  listeners = given;
  for (let known = ""; ; ) {
    polling = new AbortController();
    const woken = new Promise((resolve) => polling.signal.addEventListener("abort", resolve));
    known = await poll(known, polling.signal);
    list.ariaBusy = "false";
    if (document.hidden) await woken;
    else if (!known) await Promise.race([woken, new Promise((resolve) => setTimeout(resolve, RETRY_MILLISECONDS))]);
  }
}

/** Wait for a list that differs from the one with the mark `known`, and return its mark, or "" after a failure. */
async function poll(known, signal) {
  try {
    const problem = await openSession();
    const listed = await listChats(known, signal);
    showPlace(listed.is_owner);
    if (listed.chats) show(listed.chats);
    warn(describeUnsaved() || problem);
    listeners.onList(chats);
    return listed.mark;
  } catch (error) {
    // The header already says that the gateway does not respond, needs its API key, or is excluded.
    if (error.status && error.status !== 401 && error.code !== "expelled") warn(sentence(`conversations cannot be listed or saved: ${error.message}`));
    return "";
  }
}

export const isBeingDeleted = (id) => id === deletedId;

export function markOpen(id) {
  openId = id;
  draw();
}

function show(listed) {
  chats = listed;
  draw();
  if (hits) runSearch();
}

function showPlace(isOwner) {
  const place = isOwner ? PLACES.owner : ownerKey() ? PLACES.formerOwner : PLACES.guest;
  if (byId("chats-place").textContent !== place) byId("chats-place").textContent = place; // which keeps a selection
}

function describeUnsaved() {
  const chat = chats.find(({ unsaved }) => unsaved);
  return chat && `The answer in "${chat.title}" is not saved yet: ${chat.unsaved}.`;
}

function warn(text) {
  if (byId("unsaved").textContent !== text) byId("unsaved").textContent = text; // a screen reader announces every assignment
}

// -- drawing -----------------------------------------------------------------------------------------------------------------

function draw() {
  const earlier = items;
  items = new Map();
  for (const chat of hits ?? chats) {
    const look = JSON.stringify(hits ? [chat.title, chat.turn, chat.excerpt] : chat.title);
    const item = earlier.get(chat.id)?.look === look ? earlier.get(chat.id) : { look, element: listItem(chat) };
    const link = item.element.firstChild;
    link.ariaCurrent = chat.id === openId ? "page" : null;
    link.classList.toggle("running", Boolean(chat.is_running));
    link.ariaDescription = chat.is_running ? "An answer is running" : null;
    items.set(chat.id, item);
  }
  // An item that keeps its place is not moved, or it would lose the focus.
  for (const [id, item] of earlier) if (items.get(id) !== item) item.element.remove();
  let next = list.firstChild;
  for (const { element } of items.values()) {
    if (element === next) next = next.nextSibling;
    else list.insertBefore(element, next);
  }
  byId("no-hits").hidden = hits?.length !== 0;
}

function listItem({ id, title, turn, excerpt }) {
  const link = Object.assign(create("a", "", title, excerpt && create("small", "", excerpt)), { href: `#${id}`, title, dir: "auto" });
  link.addEventListener("click", () => {
    byId("history").hidePopover();
    takeFocus();
    if (excerpt && turn) listeners.onHit({ id, turn, query: search.value.trim() });
  });
  const more = iconButton("more", "edit", "Rename or export", () => openDialog({ id, title }));
  return create("li", "", link, more, iconButton("delete", "delete", "Delete this conversation", () => remove(id, title)));
}

// -- actions -----------------------------------------------------------------------------------------------------------------

/** Search for the field's text. A search reads every chat, so only one runs at a time, and the next takes the latest text. */
function runSearch() {
  isSearchDue = true;
  searching = searching.then(async () => {
    if (!isSearchDue) return;
    isSearchDue = false;
    const query = search.value.trim();
    const found = query ? await searchChats(query).catch((error) => notify(`the search has failed: ${error.message}`)) : null;
    if (query !== search.value.trim()) return;
    hits = found ?? null;
    draw();
  });
}

async function remove(id, title) {
  const listed = chats.find((chat) => chat.id === id);
  const updated = listed?.answer ? undefined : listed?.updated; // the page's own answer may end while the question is open
  if (!confirm(`Delete "${title}"?`)) return;
  deletedId = id;
  try {
    await act(id, "delete", { updated });
  } catch (error) {
    return notify(`the conversation is not deleted: ${error.message}`);
  } finally {
    deletedId = "";
  }
  listeners.onDelete(id);
  if (byId("history").matches(":popover-open")) byId("history").querySelector(".close").focus();
  else takeFocus();
}

function openDialog(chat) {
  chosen = chat;
  byId("chat-title").value = chat.title;
  byId("chat-problem").textContent = "";
  byId("chat-dialog").showModal();
}

/** Do the work of one of the dialog's buttons, and close it unless that fails. */
function inDialog(work) {
  work.then(
    () => byId("chat-dialog").close(),
    (error) => showMessage("chat-problem", sentence(error.message)),
  );
}

async function rename() {
  const title = byId("chat-title").value.trim();
  if (title === chosen.title) return;
  await act(chosen.id, "update", { title });
  byId("chat-dialog").close();
  takeFocus(); // the button that opened the dialog is replaced
}

async function download(format) {
  const href = URL.createObjectURL(await exportChat(chosen.id, format));
  const name = chosen.title.replace(/[^\p{L}\p{M}\p{N}]+/gu, " ").trim() || "conversation";
  Object.assign(create("a"), { href, download: `${name}.${format}` }).click();
  setTimeout(() => URL.revokeObjectURL(href), DOWNLOAD_MILLISECONDS);
}

search.addEventListener("input", () => {
  clearTimeout(searchTimer);
  searchTimer = setTimeout(runSearch, SEARCH_MILLISECONDS);
});
byId("chat-form").addEventListener("submit", (event) => {
  event.preventDefault();
  inDialog(rename());
});
byId("export-markdown").addEventListener("click", () => inDialog(download("md")));
byId("export-json").addEventListener("click", () => inDialog(download("json")));
byId("close-chat-dialog").addEventListener("click", () => byId("chat-dialog").close());

/** Poll again at once, since this browser may have a new key. */
function restart() {
  resetSession();
  polling.abort();
}

document.addEventListener("visibilitychange", () => document.hidden || polling.abort());
document.addEventListener("ownerchange", restart);
byId("settings").addEventListener("close", () => polling.abort());
