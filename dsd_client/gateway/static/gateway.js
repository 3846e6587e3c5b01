// The gateway's HTTP interface.

const keyField = document.getElementById("key");
keyField.value = sessionStorage.getItem("key") ?? "";
keyField.addEventListener("change", () => sessionStorage.setItem("key", keyField.value));

function headers() {
  const key = keyField.value;
  return { "Content-Type": "application/json", ...(key && { Authorization: `Bearer ${key}` }) };
}

/** Return an Error with the gateway's message and error `code`. */
function failure(error) {
  return Object.assign(new Error(error.message), { code: error.code });
}

async function failureOf(response) {
  const body = await response.json().catch(() => null);
  return failure(body?.error ?? { message: `the gateway answered ${response.status}` });
}

/** Fetch the JSON at `path`. Throws an Error with the gateway's message. */
export async function get(path) {
  const response = await fetch(path, { headers: headers() });
  if (!response.ok) throw await failureOf(response);
  return response.json();
}

/** Yield the events of a streamed completion. Throws an Error with the gateway's message, even mid-stream. */
export async function* stream(path, body, signal, onPrefill) {
  const response = await fetch(path, { method: "POST", headers: headers(), body: JSON.stringify(body), signal });
  if (!response.ok) throw await failureOf(response);
  for await (const line of eventsOf(response.body)) {
    const progress = /^: prefill (\d+)\/(\d+)$/.exec(line);
    if (progress) onPrefill(Number(progress[1]), Number(progress[2]));
    if (!line.startsWith("data: ")) continue;
    const data = line.slice(6);
    if (data === "[DONE]") return;
    const event = JSON.parse(data);
    if (event.error) throw failure(event.error);
    yield event;
  }
  throw new Error("the connection to the gateway broke before the answer had ended");
}

async function* eventsOf(bytes) {
  const reader = bytes.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const { done, value } = await reader.read();
    if (done) return;
    const events = (rest + value).split("\n\n");
    rest = events.pop();
    yield* events;
  }
}
