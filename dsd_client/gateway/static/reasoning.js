// The reasoning control beside the message field. It offers what the model's template knows.

import { byId, create } from "./dom.js";
import { bindNumber, numberIn } from "./settings.js";
import { loadSettings, onSettingsChange, saveSetting } from "./storage.js";

const LABELS = { off: "Off", on: "On", minimal: "Minimal", low: "Low", medium: "Medium", high: "High", xhigh: "Extra high", max: "Max" };
const RANKS = { off: 0, minimal: 1, low: 2, on: 3, medium: 3, high: 4, xhigh: 5, max: 6 };

const select = byId("reasoning");
const budget = byId("reasoning-budget");
let wanted = loadSettings().reasoning; // it outlasts a model that lacks it
let offered = null;

/** Offer the `reasoning` of the swarm's status, or with null nothing. */
export function offerReasoning(offer) {
  if (JSON.stringify(offer) === JSON.stringify(offered)) return; // a redraw at every poll would close the open list
  offered = offer;
  const choices = offer?.choices ?? [];
  const option = (value, label) => Object.assign(create("option", "", label), { value });
  const usual = offer?.default ? `Default (${LABELS[offer.default].toLowerCase()})` : "Default";
  select.replaceChildren(option("", usual), ...choices.map((choice) => option(choice, LABELS[choice])));
  select.value = nearest(choices);
  select.parentElement.hidden = choices.length === 0;
  budget.parentElement.hidden = !offer?.takes_budget;
  showChoice();
}

/** As in the API, the higher of two equally near levels wins. A wish for reasoning never switches it off. */
function nearest(choices) {
  if (!Object.hasOwn(RANKS, wanted)) return "";
  const distance = (choice) => Math.abs(RANKS[choice] - RANKS[wanted]);
  const candidates = choices.filter((choice) => choice !== "off" || wanted === "off");
  return candidates.toReversed().toSorted((one, other) => distance(one) - distance(other))[0] ?? "";
}

const levelInForce = () => select.value || offered?.default;

/** The closed control names only the level in force, so that it fits a phone. */
function showChoice() {
  byId("reasoning-level").textContent = LABELS[levelInForce()] ?? "Default";
  const hasOwnEffort = !["", "on"].includes(select.value); // which overrides the gateway's budget
  budget.placeholder = (!hasOwnEffort && offered?.default_budget) || "no limit";
}

/** Return the request fields for what the page shows. */
export function reasoningFields() {
  if (select.value === "off") return { reasoning_effort: "none" };
  const isLimited = offered?.takes_budget && numberIn(budget) !== undefined && levelInForce() !== "off";
  const limit = isLimited ? { reasoning_budget_tokens: numberIn(budget) } : {};
  if (select.value === "on") return { enable_thinking: true, ...limit };
  return select.value ? { reasoning_effort: select.value, ...limit } : limit;
}

select.addEventListener("change", () => {
  wanted = select.value;
  saveSetting("reasoning", wanted);
  showChoice();
});

onSettingsChange(() => {
  wanted = loadSettings().reasoning;
  select.value = nearest(offered?.choices ?? []);
  showChoice();
});
bindNumber("reasoning_budget", budget);
