// Conversations and settings in localStorage. docs/FORMATS.md describes the format.
//
// Each conversation has its own key, so that two tabs never overwrite each other's conversations.

import { deleteAttachments } from "./attachment_store.js";

const PREFIX = "dsd.conversation.";
const SETTINGS = "dsd.settings";
const OWNER_KEY = "dsd.owner";
const KEY = "dsd.key";
const VERSION = 1;

// crypto.randomUUID is missing over plain HTTP.
export const newId = () => [...crypto.getRandomValues(new Uint32Array(2))].map((word) => word.toString(36)).join("");

export function newConversation(system) {
  return { version: VERSION, id: newId(), updated: Date.now(), system, firstTurn: 0, turns: [] };
}

/** Return a saved conversation, or null if it is missing, damaged or from a later release. */
export function loadConversation(id) {
  const saved = read(PREFIX + id);
  const hasTurns = Array.isArray(saved?.turns) && saved.turns.length > 0 && saved.turns.every(isTurn);
  return hasTurns && saved.version === VERSION && saved.id === id ? saved : null;
}

function isTurn(turn) {
  const isOutput = (output) => typeof output?.text === "string" && Array.isArray(output.origins);
  const isDocument = (each) => typeof each?.key === "string" && typeof each.name === "string";
  const hasInput = typeof turn?.prompt === "string" && Array.isArray(turn.images ?? []) && (turn.documents ?? []).every?.(isDocument);
  return hasInput && [turn.content, turn.reasoning].every(isOutput) && turn.stats && turn.route;
}

/** Return the saved conversations, newest first. */
export function listConversations() {
  const ids = keys().filter((key) => key.startsWith(PREFIX)).map((key) => key.slice(PREFIX.length));
  return ids.map(loadConversation).filter(Boolean).sort((one, other) => other.updated - one.updated);
}

/** Save a conversation, and return false if the storage is full or disabled. */
export const saveConversation = (conversation) => write(PREFIX + conversation.id, conversation);

export function deleteConversation(id) {
  localStorage.removeItem(PREFIX + id);
  deleteAttachments(id);
}

/** Call `listener` with a conversation's id whenever another tab saves or deletes it. */
export function onChangeElsewhere(listener) {
  addEventListener("storage", ({ key }) => key?.startsWith(PREFIX) && listener(key.slice(PREFIX.length)));
}

export const loadSettings = () => read(SETTINGS) ?? {};

export const saveSetting = (name, value) => write(SETTINGS, { ...loadSettings(), [name]: value });

/** Return the API key, and whether it is remembered beyond this tab. */
export function loadKey() {
  const remembered = read(KEY);
  try {
    return typeof remembered === "string" ? [remembered, true] : [sessionStorage.getItem("key") ?? "", false];
  } catch {
    return ["", false];
  }
}

/** Keep the API key for as long as the tab lasts, or until further notice. */
export function saveKey(key, isRemembered) {
  try {
    sessionStorage.setItem("key", key);
    if (isRemembered && key) write(KEY, key);
    else localStorage.removeItem(KEY);
  } catch {
    // Site data is blocked, so the key must be entered after every reload.
  }
}

export const loadOwnerKey = () => read(OWNER_KEY) ?? "";

export const saveOwnerKey = (key) => write(OWNER_KEY, key);

// Every access to localStorage throws if the user has blocked site data. The chat then works without it.

function keys() {
  try {
    return Object.keys(localStorage);
  } catch {
    return [];
  }
}

function read(key) {
  try {
    return JSON.parse(localStorage.getItem(key));
  } catch {
    return null;
  }
}

function write(key, value) {
  try {
    localStorage.setItem(key, JSON.stringify(value));
    return true;
  } catch {
    return false;
  }
}
