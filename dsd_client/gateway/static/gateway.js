// The gateway's HTTP interface. Failures are Errors with the gateway's message, and its `code` and HTTP `status` if any.
// Paths are relative to the page, which a proxy may serve under a sub-path.

import { ownerKey } from "./owner_key.js";
import { apiKey } from "./settings.js";

const TIMEOUT_MILLISECONDS = 30000; // longer than the gateway waits for a frozen node

/** Fetch the JSON at `path`. */
export async function get(path, headers) {
  const response = await request(path, { headers, signal: AbortSignal.timeout(TIMEOUT_MILLISECONDS) });
  return response.json();
}

/** Send a POST to `path`, with `body` as JSON if there is one, and return the JSON response. */
export async function post(path, body, headers, signal = AbortSignal.timeout(TIMEOUT_MILLISECONDS)) {
  const response = await request(path, { method: "POST", body: JSON.stringify(body), headers, signal });
  return response.json();
}

/**
 * Yield the chunks of a streamed chat completion, `{prefill: {step, done, total, note}}` for the progress of "encode" and "prefill", and
 * `{stall}` with the reason why the answer has stalled, which is "" when it goes on.
 */
export async function* streamChat(body, signal) {
  const response = await request("v1/chat/completions", { method: "POST", body: JSON.stringify(body), signal });
  for await (const event of serverSentEvents(response.body)) {
    const progress = /^: (encode|prefill) (\d+)\/(\d+)(?:\n: (.*))?$/.exec(event);
    if (progress) yield { prefill: { step: progress[1], done: Number(progress[2]), total: Number(progress[3]), note: progress[4] } };
    if (event.startsWith(": waiting: ")) yield { stall: event.slice(": waiting: ".length) };
    if (event === ": resumed") yield { stall: "" };
    if (!event.startsWith("data: ")) continue;
    const data = event.slice("data: ".length);
    if (data === "[DONE]") return;
    const chunk = JSON.parse(data);
    if (chunk.error) throw Object.assign(new Error(chunk.error.message), chunk.error);
    yield chunk;
  }
  throw new Error("the connection to the gateway broke before the answer ended");
}

async function request(path, options) {
  const keys = { ...(apiKey() && { Authorization: `Bearer ${apiKey()}` }), ...(ownerKey() && { "X-DSD-Owner-Key": ownerKey() }) };
  const headers = { "Content-Type": "application/json", ...keys, ...options.headers };
  const response = await fetch(path, { ...options, headers }).catch(() => {
    throw new Error("the gateway does not respond; check that DSD is running on its machine");
  });
  if (response.ok) return response;
  const error = (await response.json().catch(() => null))?.error;
  const message = error?.message ?? `the gateway responded with status ${response.status}`;
  throw Object.assign(new Error(message), { code: error?.code, longer_context: error?.longer_context, status: response.status });
}

/** Yield the events of a response body until it ends or breaks. */
async function* serverSentEvents(body) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const { done, value } = await reader.read().catch(() => ({ done: true }));
    if (done) return;
    const events = (rest + value).split("\n\n");
    rest = events.pop();
    yield* events;
  }
}
