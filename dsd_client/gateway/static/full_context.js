// Finds out what helps when a conversation has filled the context, by counting tokens. Nothing is offered on a guess.

import { act, loadAttachment, options } from "./chats.js";
import { post } from "./gateway.js";
import { modelField } from "./models.js";
import { isLeftOut } from "./turn_view.js";

const MIN_GAIN_SHARE = 1 / 8; // of the context, for which it is worth asking again without the earlier reasoning
const ANSWER_SHARE = 1 / 8; // of the context, which forgetting turns should leave free
const TIMEOUT_MILLISECONDS = 60000; // the largest file has half a million tokens

let contextLength = Infinity; // in tokens
let remedies = new WeakMap(); // by turn: what `findRemedy` has found for one that filled the context

/** Return whether the context length has changed. */
export function noteContextLength(tokens) {
  if (tokens === contextLength) return false;
  contextLength = tokens;
  remedies = new WeakMap();
  return true;
}

export const fillsContext = ({ error, stats }) => error?.code === "context_length_exceeded" || stats.prompt_tokens + stats.new_tokens >= contextLength;

/** Return whether an answer reached the context length of its time. Answers of earlier releases do not say what that was. */
export const filledContext = ({ stats }) => stats.prompt_tokens + stats.new_tokens >= (stats.context_length ?? contextLength);

export const needsDiagnosis = (turn) => fillsContext(turn) && !remedies.has(turn) && contextLength < Infinity;

export const remedyFor = (turn) => (fillsContext(turn) && remedies.get(turn)) || {};

/** Find the remedy for the last turn, which has filled the context. */
export async function diagnose(conversation) {
  const turn = conversation.turns.at(-1);
  const found = remedies.set(turn, {}); // a changed context length replaces the map, and so discards this result
  found.set(turn, await findRemedy(conversation).catch(() => ({})));
}

/**
 * Return `{firstTurn}` if the last turn fits once all earlier reasoning and the turns before that one are left out, `{tooLong}`
 * with a sentence if it exceeds the context by itself, and `{}` if neither holds. Rejects if the gateway cannot count.
 */
async function findRemedy(conversation) {
  const { turns } = conversation;
  const last = turns.length - 1;
  const countFrom = (firstTurn) => act(conversation.id, "count", { first_turn: firstTurn, options: options() });
  const { count: alone, context } = await countFrom(last);
  if (alone >= context) return { tooLong: await describeTooLong(conversation, context) };
  // The gateway has dropped all old reasoning before it refuses a prompt, but an answer may be cut while some is left.
  const { prompt_tokens: prompt, new_tokens: cut = 0 } = turns[last].stats;
  const hadReasoning = cut > 0 && turns.slice(Math.max(conversation.first_turn, conversation.first_reasoning), last).some((turn) => turn.reasoning.text);
  const gain = hadReasoning ? prompt - (await countFrom(conversation.first_turn)).count : 0;
  if (gain > 0 && gain >= Math.min(MIN_GAIN_SHARE * context, cut)) return { firstTurn: conversation.first_turn };
  // An answer that was cut should have room for twice its length.
  const earlier = [...turns.keys()].filter((index) => index >= conversation.first_turn && index < last && !isLeftOut(turns[index]));
  const most = context - Math.max(ANSWER_SHARE * context, 2 * cut);
  for (let kept = Math.floor(earlier.length / 2); kept > 0; kept = Math.floor(kept / 2)) {
    if ((await countFrom(earlier.at(-kept))).count <= most) return { firstTurn: earlier.at(-kept) };
  }
  return earlier.length ? { firstTurn: last } : {};
}

/** Name the longest part of the last turn, with its tokens. */
async function describeTooLong({ id, system, turns }, context) {
  const { prompt, documents } = turns.at(-1);
  const parts = [
    { name: "Your message", text: prompt },
    { name: "The system prompt", text: system },
  ];
  for (const { name, key } of documents) parts.push({ name: `The file ${name}`, text: await (await loadAttachment(id, key))?.text() });
  let longest = { name: "", count: 0 };
  for (const { name, text } of parts.filter((part) => part.text)) {
    const { count } = await post("tokenize", { content: text, ...modelField() }, {}, AbortSignal.timeout(TIMEOUT_MILLISECONDS));
    if (count > longest.count) longest = { name, count };
  }
  const [tokens, limit] = [longest.count, context].map((number) => number.toLocaleString("en"));
  if (longest.count >= context) return `${longest.name} has ${tokens} tokens, but the context holds only ${limit}. Send a part of it.`;
  const largest = longest.count ? ` ${longest.name} has ${tokens} of them.` : "";
  return `This message alone needs more than the context's ${limit} tokens.${largest} Send less at once.`;
}
