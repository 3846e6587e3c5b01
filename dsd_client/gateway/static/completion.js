// Runs one chat completion, and collects its chunks in a turn: a prompt with its answer.

import { loadAttachment } from "./attachment_store.js";
import { MAX_IMAGES } from "./attachments.js";
import { hasOutput, isLeftOut } from "./conversation.js";
import { dataUrl } from "./documents.js";
import { streamChat } from "./gateway.js";

const MAX_IMAGE_BYTES = 21 * 2 ** 20; // in base64, they leave 4 MiB of the gateway's 32 for text
const MIN_RATE_SECONDS = 0.2; // of decoding before a running answer shows its speed, since accepted drafts arrive in bursts
const STATS = [
  "new_tokens", "prompt_tokens", "cached_tokens", "cache_note", "truncated", "reasoning_closed",
  "tokens_per_second", "decode_tokens_per_second", "seconds_to_first_token", "acceptance",
];
const NO_IMAGE = "[This message had an image, which is no longer shown.]";
const NO_DOCUMENT = "[This message had a file, which is no longer shown.]";

/**
 * Return the chat messages that precede the last turn's answer, and with `isContinued` also its beginning. Of the reasoning
 * that is sent, the model's template decides what it keeps.
 */
export async function messagesOf({ system, firstTurn, firstReasoning, turns }, isContinued = false) {
  const sent = [...turns.slice(firstTurn, -1).filter((turn) => !isLeftOut(turn)), turns.at(-1)];
  const urls = await imageUrls(sent.flatMap((turn) => turn.images ?? []));
  const imagePart = (key) => (urls.has(key) ? { type: "image_url", image_url: { url: urls.get(key) } } : { type: "text", text: NO_IMAGE });
  const texts = await Promise.all(sent.map(userText));
  const messages = sent.flatMap((turn, index) => {
    const [{ images, reasoning, content }, text] = [turn, texts[index]];
    const parts = images?.length && [...images.map(imagePart), ...(text ? [{ type: "text", text }] : [])];
    const question = { role: "user", content: parts || text };
    const hasReasoning = reasoning.text && turns.indexOf(turn) >= firstReasoning;
    const answer = { role: "assistant", content: content.text, ...(hasReasoning && { reasoning_content: reasoning.text }) };
    return hasOutput(turn) && (isContinued || turn !== sent.at(-1)) ? [question, answer] : [question];
  });
  return [...(system ? [{ role: "system", content: system }] : []), ...messages];
}

/** Return a turn's documents and prompt, joined as the gateway joins the parts of a message. */
async function userText({ documents, prompt }) {
  const textOf = async ({ key }) => (await loadAttachment(key))?.text().catch(() => NO_DOCUMENT) ?? NO_DOCUMENT;
  const texts = await Promise.all((documents ?? []).map(textOf));
  return [...texts, prompt].filter(Boolean).join("\n");
}

/** Return the data URLs of the latest images that fit in a request, by key. */
async function imageUrls(keys) {
  const urls = new Map();
  let bytes = 0;
  for (const key of keys.slice(-MAX_IMAGES).reverse()) {
    const blob = await loadAttachment(key);
    bytes += blob?.size ?? 0;
    const url = blob && bytes <= MAX_IMAGE_BYTES && (await dataUrl(blob));
    if (url) urls.set(key, url);
  }
  return urls;
}

/**
 * Stream an answer into `turn`, after what it already has, and call `onProgress({prefill, stall})` after each event. A failure is
 * recorded in the turn.
 */
export async function complete(turn, request, signal, onProgress) {
  const pending = []; // tokens whose text has not arrived; that of tags such as </think> never does
  const startedAt = performance.now();
  let first = null; // the time and the tokens of the first chunk, from which the speed of decoding counts
  let tokens = 0;
  const earlier = turn.stats.new_tokens ?? 0; // of an answer that is continued
  // In a full context, the gateway leaves out old reasoning. Whether a turn goes too is for the user to decide.
  const body = { ...request, stream: true, truncation: "reasoning", dsd: { tokens: true } };
  try {
    for await (const { prefill, stall, choices, dsd = {} } of streamChat(body, signal)) {
      signal.throwIfAborted(); // events that were already read must not reach a turn that has ended
      const { delta, finish_reason: finish } = choices?.[0] ?? {};
      pending.push(...(dsd.tokens ?? []));
      append(turn.reasoning, delta?.reasoning_content, pending);
      append(turn.content, delta?.content, pending);
      turn.finish = finish ?? turn.finish;
      turn.route = dsd.route ?? turn.route;
      tokens += dsd.tokens?.length ?? 0;
      if (dsd.new_tokens !== undefined) {
        turn.stats = finalStats(dsd, earlier);
      } else if (dsd.tokens?.length) {
        const now = performance.now();
        first ??= { at: now, tokens };
        const decodeSeconds = (now - first.at) / 1000;
        turn.stats = { new_tokens: earlier + tokens, tokens_per_second: (1000 * tokens) / (now - startedAt) };
        turn.stats.decode_tokens_per_second = decodeSeconds < MIN_RATE_SECONDS ? 0 : (tokens - first.tokens) / decodeSeconds;
      }
      onProgress({ prefill, stall });
    }
  } catch (error) {
    if (!signal.aborted) turn.error = { message: error.message, code: error.code, longerContext: error.longer_context };
  }
}

/** Return what a turn keeps of a response's last `dsd` object. `earlier` tokens of the answer were in the request's prompt. */
function finalStats(dsd, earlier) {
  const stats = Object.fromEntries(STATS.filter((name) => dsd[name] !== undefined).map((name) => [name, dsd[name]]));
  return earlier ? { ...stats, new_tokens: stats.new_tokens + earlier, prompt_tokens: stats.prompt_tokens - earlier } : stats;
}

/** Append `text` to an output, and consume the pending tokens that produced it. */
function append(output, text, pending) {
  if (!text) return;
  output.text += text;
  const skipped = pending.map((token) => token.text).join("").indexOf(text);
  consume(pending, skipped);
  // Without a match, the text was held back from tokens that are already consumed.
  for (const [origin, length] of skipped < 0 ? [["", text.length]] : consume(pending, text.length)) {
    const last = output.origins.at(-1);
    if (last?.[0] === origin) last[1] += length;
    else if (length) output.origins.push([origin, length]);
  }
}

/** Remove `length` characters from the front of `pending`, and return them as runs of [origin, length]. */
function consume(pending, length) {
  const runs = [];
  while (length > 0) {
    const { origin, text } = pending.shift();
    runs.push([origin, Math.min(length, text.length)]);
    if (text.length > length) pending.unshift({ origin, text: text.slice(length) });
    length -= text.length;
  }
  return runs;
}
