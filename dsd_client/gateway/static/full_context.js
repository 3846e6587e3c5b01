// Finds out what helps when a conversation has filled the context, by counting tokens. Nothing is offered on a guess.

import { loadAttachment } from "./attachment_store.js";
import { isLeftOut, messagesOf } from "./completion.js";
import { post } from "./gateway.js";
import { modelField } from "./models.js";
import { reasoningFields } from "./reasoning.js";

const ANSWER_SHARE = 1 / 8; // of the context, which forgetting turns should leave free
const TIMEOUT_MILLISECONDS = 60000; // the largest file has half a million tokens

/**
 * Return `{firstTurn}` if the last turn fits once the turns before that one are left out, `{tooLong}` with a sentence if it
 * exceeds the context by itself, and `{}` if neither holds or the gateway cannot count.
 */
export async function findRemedy(conversation, stopped) {
  const signal = AbortSignal.any([AbortSignal.timeout(TIMEOUT_MILLISECONDS), ...(stopped ? [stopped] : [])]);
  const tokenize = (fields) => post("tokenize", { ...fields, ...modelField() }, {}, signal);
  const countFrom = async (firstTurn) => tokenize({ messages: await messagesOf({ ...conversation, firstTurn }), ...reasoningFields() });
  const { turns } = conversation;
  const last = turns.length - 1;
  try {
    const { count: alone, max_model_len: context } = await countFrom(last);
    if (alone >= context) return { tooLong: await describeTooLong(conversation, context, tokenize) };
    // An answer that was cut should have room for twice its length.
    const earlier = [...turns.keys()].filter((index) => index >= conversation.firstTurn && index < last && !isLeftOut(turns[index]));
    const most = context - Math.max(ANSWER_SHARE * context, 2 * (turns[last].stats.new_tokens ?? 0));
    for (let kept = Math.floor(earlier.length / 2); kept > 0; kept = Math.floor(kept / 2)) {
      if ((await countFrom(earlier.at(-kept))).count <= most) return { firstTurn: earlier.at(-kept) };
    }
    return earlier.length ? { firstTurn: last } : {};
  } catch {
    return {};
  }
}

/** Name the longest part of the last turn, with its tokens. */
async function describeTooLong({ system, turns }, context, tokenize) {
  const { prompt, documents = [] } = turns.at(-1);
  const parts = [
    { name: "Your message", text: prompt },
    { name: "The system prompt", text: system },
  ];
  for (const { name, key } of documents) parts.push({ name: `The file ${name}`, text: await (await loadAttachment(key))?.text() });
  let longest = { name: "", count: 0 };
  for (const { name, text } of parts.filter((part) => part.text)) {
    const { count } = await tokenize({ content: text });
    if (count > longest.count) longest = { name, count };
  }
  const [tokens, limit] = [longest.count, context].map((number) => number.toLocaleString("en"));
  if (longest.count >= context) return `${longest.name} has ${tokens} tokens, but the context holds only ${limit}. Send a part of it.`;
  const largest = longest.count ? ` ${longest.name} has ${tokens} of them.` : "";
  return `This message alone needs more than the context's ${limit} tokens.${largest} Send less at once.`;
}
