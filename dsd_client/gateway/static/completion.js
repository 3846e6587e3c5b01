// Runs one chat completion, and collects its chunks in a turn: a prompt with its answer.

import { streamChat } from "./gateway.js";

/**
 * Create a turn without an answer. `origins` splits an output's text into runs of [token origin, length].
 * `finish` stays "stopped" unless the gateway ends the answer, so a turn that is saved in mid-stream is already correct.
 */
export function newTurn(prompt) {
  const output = () => ({ text: "", origins: [] });
  return { prompt, reasoning: output(), content: output(), finish: "stopped", error: null, stats: {}, route: [] };
}

/** Return the chat messages that precede the last turn's answer. Turns without an answer are left out. */
export function messagesOf({ system, firstTurn, turns }) {
  const messages = system ? [{ role: "system", content: system }] : [];
  for (const { prompt, content } of turns.slice(firstTurn, -1)) {
    if (content.text) messages.push({ role: "user", content: prompt }, { role: "assistant", content: content.text });
  }
  return [...messages, { role: "user", content: turns.at(-1).prompt }];
}

/** Stream an answer into `turn`, and call `onProgress(prefill)` after each event. A failure is recorded in the turn. */
export async function complete(turn, request, signal, onProgress) {
  const pending = []; // tokens whose text has not arrived; that of tags such as </think> never does
  const startedAt = performance.now();
  let tokens = 0;
  try {
    for await (const { prefill, choices, dsd = {} } of streamChat({ ...request, stream: true, dsd: { tokens: true } }, signal)) {
      const { delta, finish_reason: finish } = choices?.[0] ?? {};
      pending.push(...(dsd.tokens ?? []));
      append(turn.reasoning, delta?.reasoning_content, pending);
      append(turn.content, delta?.content, pending);
      turn.finish = finish ?? turn.finish;
      turn.route = dsd.route ?? turn.route;
      tokens += dsd.tokens?.length ?? 0;
      if (dsd.new_tokens !== undefined) {
        const { new_tokens, tokens_per_second, seconds_to_first_token, acceptance, prompt_tokens, cached_tokens } = dsd;
        turn.stats = { new_tokens, tokens_per_second, seconds_to_first_token, acceptance, prompt_tokens, cached_tokens };
      } else if (dsd.tokens?.length) {
        turn.stats = { new_tokens: tokens, tokens_per_second: (1000 * tokens) / (performance.now() - startedAt) };
      }
      onProgress(prefill);
    }
  } catch (error) {
    if (!signal.aborted) turn.error = { message: error.message, code: error.code };
  }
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
