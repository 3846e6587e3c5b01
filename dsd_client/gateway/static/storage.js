// Settings and keys in the browser. docs/FORMATS.md describes the format.

import { local } from "./web_storage.js";

const SETTINGS = "dsd.settings";
const OWNER_KEY = "dsd.owner";
const KEY = "dsd.key";

export const loadSettings = () => local.read(SETTINGS) ?? {};

export const saveSetting = (name, value) => local.write(SETTINGS, { ...loadSettings(), [name]: value });

/** Call `listener` whenever another tab may have changed the settings. */
export function onSettingsChange(listener) {
  addEventListener("storage", ({ key }) => key === SETTINGS && listener());
  addEventListener("pageshow", ({ persisted }) => persisted && listener()); // the page got no events while it was left
}

/** Return the API key, and whether it is remembered beyond this tab. */
export function loadKey() {
  const remembered = local.read(KEY);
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
  } catch {
    // Site data is blocked, so the key must be entered after every reload.
  }
  if (isRemembered && key) local.write(KEY, key);
  else local.remove(KEY);
}

export const loadOwnerKey = () => local.read(OWNER_KEY) ?? "";

export const saveOwnerKey = (key) => local.write(OWNER_KEY, key);
