// The settings dialog: sampling parameters and the API key.

import { byId } from "./dom.js";
import { loadSettings, saveSetting } from "./storage.js";

const FIELDS = { temperature: byId("temperature"), max_tokens: byId("max-tokens"), seed: byId("seed") };

for (const [name, field] of Object.entries(FIELDS)) {
  field.value = loadSettings()[name] ?? "";
  field.addEventListener("change", () => saveSetting(name, field.value));
}

// The key is a secret, so it lasts only as long as the tab.
try {
  byId("key").value = sessionStorage.getItem("key") ?? "";
  byId("key").addEventListener("change", () => sessionStorage.setItem("key", byId("key").value));
} catch {
  // Site data is blocked, so the key must be entered after every reload.
}

byId("open-settings").addEventListener("click", () => byId("settings").showModal());
byId("settings").addEventListener("close", () => (byId("key-needed").hidden = true));

/** Return the request fields that the user has set. */
export function sampling() {
  const given = Object.entries(FIELDS).filter(([, field]) => field.value !== "");
  return Object.fromEntries(given.map(([name, field]) => [name, Number(field.value)]));
}

export const apiKey = () => byId("key").value.trim();

export function askForKey() {
  byId("key-needed").hidden = false;
  byId("settings").showModal();
  byId("key").focus();
}
