// A conversation and its turns, as they are held in memory and stored. docs/FORMATS.md describes the fields.

export const VERSION = 2;
const MAX_TITLE_CHARACTERS = 80;

// crypto.randomUUID is missing over plain HTTP.
export const newId = () => [...crypto.getRandomValues(new Uint32Array(2))].map((word) => word.toString(36)).join("");

/** Create a conversation. Requests leave out the turns before `firstTurn`, and the reasoning of those before `firstReasoning`. */
export function newConversation(system) {
  return { version: VERSION, id: newId(), updated: Date.now(), system, firstTurn: 0, firstReasoning: 0, turns: [] };
}

/**
 * Create a turn without an answer. `images` are keys of the attachment store, and `documents` each have a `key`, if it has any.
 * `origins` splits an output's text into runs of [token origin, length].
 * `finish` stays "interrupted" until the gateway or the user ends the answer, so a turn that is saved in mid-stream is already correct.
 */
export function newTurn({ prompt, images, documents }) {
  const output = () => ({ text: "", origins: [] });
  return { prompt, images, documents, reasoning: output(), content: output(), finish: "interrupted", error: null, stats: {}, route: [] };
}

export const hasOutput = ({ reasoning, content }) => Boolean(reasoning.text || content.text);

/** Return whether later requests leave a turn out. If the gateway has refused its message, it would refuse them too. */
export const isLeftOut = (turn) => Boolean(turn.error) && !hasOutput(turn);

export const canContinue = (turn) => hasOutput(turn) && ["interrupted", "stopped"].includes(turn.finish);

export const titleOf = ({ turns: [first] }) => (first.prompt || first.documents?.[0]?.name || "Image").slice(0, MAX_TITLE_CHARACTERS);

/** Return stored data as a conversation of today's version, or null if it is damaged or lacks this `version` and `id`. */
export function parseConversation(stored, version, id) {
  const hasTurns = Array.isArray(stored?.turns) && stored.turns.length > 0 && stored.turns.every(isTurn);
  return hasTurns && stored.version === version && stored.id === id ? { firstReasoning: 0, ...stored, version: VERSION } : null;
}

function isTurn(turn) {
  const isOutput = (output) => typeof output?.text === "string" && Array.isArray(output.origins);
  const isDocument = (each) => typeof each?.key === "string" && typeof each.name === "string";
  const hasInput = typeof turn?.prompt === "string" && Array.isArray(turn.images ?? []) && (turn.documents ?? []).every?.(isDocument);
  return hasInput && [turn.content, turn.reasoning].every(isOutput) && turn.stats && turn.route;
}
