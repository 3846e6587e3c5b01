// The settings dialog: sampling parameters and the API key.

import { byId } from "./dom.js";
import { loadKey, loadSettings, onSettingsChange, saveKey, saveSetting } from "./storage.js";

const FIELDS = { temperature: byId("temperature"), max_tokens: byId("max-tokens"), seed: byId("seed") };

/** Keep a number's field equal to the setting `name` of all tabs. An invalid number is not saved, and goes when the dialog closes. */
export function bindNumber(name, field) {
  const load = () => {
    field.value = loadSettings()[name] ?? "";
    if (!field.checkValidity()) field.value = ""; // earlier releases saved anything
  };
  load();
  onSettingsChange(load);
  field.addEventListener("change", () => field.checkValidity() && saveSetting(name, field.value));
  byId("settings").addEventListener("close", () => field.checkValidity() || load());
}

/** Return the number in a field, or undefined if it is empty or invalid. */
export const numberIn = (field) => (field.value !== "" && field.checkValidity() ? Number(field.value) : undefined);

for (const [name, field] of Object.entries(FIELDS)) bindNumber(name, field);

const keepKey = () => saveKey(byId("key").value, byId("remember-key").checked);

/** Take the key from a pairing link, and remove it from the address bar, where it could be seen or shared. */
function takeKeyFromLink() {
  const key = new URLSearchParams(location.hash.slice(1).replaceAll("+", "%2B")).get("key");
  if (!key) return;
  history.replaceState(null, "", location.pathname + location.search);
  [byId("key").value, byId("remember-key").checked] = [key, true];
  keepKey();
  byId("settings").close();
}

[byId("key").value, byId("remember-key").checked] = loadKey();
// Without its final slash, the address is about to be replaced, and the link has to survive that.
if (location.pathname.endsWith("/")) takeKeyFromLink();
addEventListener("hashchange", takeKeyFromLink);
for (const id of ["key", "remember-key"]) byId(id).addEventListener("change", keepKey);

byId("open-settings").addEventListener("click", () => byId("settings").showModal());
byId("settings").addEventListener("close", () => (byId("key-needed").hidden = true));

/** Return the request fields that the user has set. */
export const sampling = () => Object.fromEntries(Object.entries(FIELDS).map(([name, field]) => [name, numberIn(field)]));

export const apiKey = () => byId("key").value.trim();

export function askForKey() {
  byId("key-needed").hidden = false;
  byId("settings").showModal();
  byId("key").focus();
}
