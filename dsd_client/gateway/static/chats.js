// This person's chats in the gateway, which stores them and runs their answers. Functions reject as those of gateway.js do.

import { request, serverSentEvents } from "./gateway.js";
import { modelField } from "./models.js";
import { importOldChats } from "./old_chats.js";
import { reasoningFields } from "./reasoning.js";
import { sampling } from "./settings.js";

const ROUTE = "v1/dsd/chats";
const TIMEOUT_MILLISECONDS = 600000; // for 100 MB of attachments over a weak Wi-Fi
const SILENCE_MILLISECONDS = 30000; // after which a watched connection counts as broken: the gateway sends keep-alives

let session = null;

/** Return a random id. The gateway stores a message only once under its id, however often it is sent. */
export const newId = () => [...crypto.getRandomValues(new Uint8Array(8))].map((byte) => byte.toString(16).padStart(2, "0")).join("");

/** Return the fields of a chat completion that the user has set. */
export const options = () => ({ ...modelField(), ...sampling(), ...reasoningFields() });

/**
 * Get this browser's cookie, and hand over the conversations that it has stored itself. Resolves with a sentence if one
 * of its conversations cannot be shown, or else with "".
 */
export function openSession() {
  session ??= startSession().catch((error) => {
    session = null;
    throw error;
  });
  return session;
}

/** Make the next call open the session again, as it must for a new owner's key. */
export function resetSession() {
  session = null;
}

async function startSession() {
  const { problem, unsettled_seconds: unsettledSeconds } = await (await send("/session", { body: {} })).json();
  return (await importOldChats((body) => send("/import", { body }), unsettledSeconds)) || problem;
}

function send(path, { body, method = body ? "POST" : "GET", signal = AbortSignal.timeout(TIMEOUT_MILLISECONDS) }) {
  return request(ROUTE + path, { method, body: JSON.stringify(body), headers: { "X-DSD-Page": "1" }, signal });
}

async function call(path, details = {}) {
  await openSession();
  return send(path, details).catch((error) => {
    if (error.code === "no_identity") resetSession(); // the cookie has been cleared
    throw error;
  });
}

/** Return the list's `mark` and `is_owner`, and its `chats` unless that is `known`. In that case the gateway first waits for a change. */
export async function listChats(known, stopped) {
  await openSession();
  const signal = AbortSignal.any([stopped, AbortSignal.timeout(SILENCE_MILLISECONDS)]);
  return (await call(`?known=${known}`, { signal })).json();
}

export const searchChats = async (query) => (await call("/search", { body: { query } })).json();

/**
 * Send a message to the chat `body.chat`, or to a new one, which gets the message's id. Resolves with the chat's `id`.
 * An error that is not the gateway's own refusal has `mayHaveArrived`.
 */
export async function sendMessage(body) {
  try {
    return await (await call("/messages", { body })).json();
  } catch (error) {
    throw Object.assign(error, { mayHaveArrived: !(error.code || error.status < 500) });
  }
}

/** Do something with a chat, such as "stop" or "delete", and return the response. */
export const act = async (id, action, body = {}) => (await call(`/${id}/${action}`, { body })).json();

export const exportChat = async (id, format) => (await call(`/${id}/export/${format}`)).blob();

/** Return an attachment as a Blob, which is empty with the method "HEAD", or null if it is lost. */
export async function loadAttachment(id, key, method = "GET") {
  const response = await call(`/${id}/attachments/${encodeURIComponent(key)}`, { method });
  return response.status === 204 ? null : response.blob();
}

/** Yield `{chat}`, which is null if it is gone, and then `{delta}` for its running answer, until no answer runs. */
export async function* watchChat(id, stopped) {
  await openSession();
  const silence = new AbortController();
  let timer = setTimeout(() => silence.abort(), SILENCE_MILLISECONDS);
  const response = await call(`/${id}`, { signal: AbortSignal.any([stopped, silence.signal]) });
  let isRunning = true;
  for await (const text of serverSentEvents(response.body)) {
    stopped.throwIfAborted(); // events that were already read must not reach another chat
    clearTimeout(timer);
    timer = setTimeout(() => silence.abort(), SILENCE_MILLISECONDS);
    if (!text.startsWith("data: ")) continue;
    const event = JSON.parse(text.slice("data: ".length));
    if ("chat" in event) isRunning = Boolean(event.chat?.answer);
    yield event;
  }
  if (isRunning) throw new Error("the connection to the gateway broke");
}
