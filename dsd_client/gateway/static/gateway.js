// The gateway's HTTP interface. Failures are Errors with the gateway's message, and its `code` and HTTP `status` if any.
// Paths are relative to the page, which a proxy may serve under a sub-path.

import { settledOwnerKey } from "./owner_key.js";
import { apiKey } from "./settings.js";

const TIMEOUT_MILLISECONDS = 30000; // longer than the gateway waits for a frozen node
/** The page's words for the fields that the gateway names when it refuses a value. */
const FIELD_NAMES = { model: "the model's name", prompt: "the message", system: "the system prompt", query: "the search", attachments: "the list of files" };

let silence = "the gateway does not respond; check that DSD is running on its machine";
let expulsion = null; // the gateway's last words, if its machine was excluded from the swarm

export let isPairedDevice = false;

export function notePairedDevice() {
  isPairedDevice = true;
  silence = "the gateway does not respond; this device may have been locked out, or DSD is not running on its machine";
}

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

/** Send a request with this browser's keys, and return the response unless it is an error. */
export async function request(path, options) {
  const ownerKey = await settledOwnerKey();
  const keys = { ...(apiKey() && { Authorization: `Bearer ${apiKey()}` }), ...(ownerKey && { "X-DSD-Owner-Key": ownerKey }) };
  const headers = { "Content-Type": "application/json", ...keys, ...options.headers };
  const known = expulsion;
  const response = await fetch(path, { ...options, headers }).catch((cause) => {
    if (cause.name === "TimeoutError") throw new Error("the gateway has not answered in time; its machine or the network may be busy");
    throw Object.assign(new Error(expulsion ?? silence), expulsion && { code: "expelled" });
  });
  // Neither a request from before the news refutes it, nor a control, which answers until the gateway ends.
  if (response.ok && expulsion === known && path.startsWith("v1/dsd/swarm")) expulsion = null;
  if (response.ok) return response;
  const error = (await response.json().catch(() => null))?.error;
  const message = error ? inPageWords(error) : `the gateway responded with status ${response.status}`;
  if (error?.code === "expelled") expulsion = message;
  throw Object.assign(new Error(message), { code: error?.code, status: response.status });
}

/** Reword "options.max_tokens: Input should be…", which is meant for programs, as "the max tokens should be…". */
function inPageWords({ message, param }) {
  if (!message.startsWith(`${param}: `)) return message;
  const field = param.split(".").at(-1);
  const name = FIELD_NAMES[field] ?? `the ${field.replaceAll("_", " ")}`;
  const [, subject, rest] = message.slice(`${param}: `.length).match(/^(String |Input |List |)(?:Value error, )?(.*)$/s);
  return `${name}${subject ? "" : ":"} ${rest.replace(" after validation", "")}`;
}

/** Yield the events of a response body until it ends or breaks. */
export async function* serverSentEvents(body) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const { done, value } = await reader.read().catch(() => ({ done: true }));
    if (done) return;
    if (!value.includes("\n")) {
      rest += value; // splitting a long event again for each of its parts would take quadratic time
      continue;
    }
    const events = (rest + value).split("\n\n");
    rest = events.pop();
    yield* events;
  }
}
