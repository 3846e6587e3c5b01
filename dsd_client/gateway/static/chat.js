// The chat panel: the conversation, with each token coloured by its origin.

import { stream } from "./gateway.js";

const element = (id) => document.getElementById(id);
const ORIGINS = new Set(["accepted", "relaxed", "recovered", "bonus"]);
const NEAR = 48; // pixels

const turns = element("turns");
const messages = [];
let model = null;
let contextLength = Infinity; // the model's context length, in tokens
let asking = null; // the AbortController of the running request

export function start(servedModel, maxModelLength) {
  model = servedModel;
  contextLength = maxModelLength;
}

element("ask").addEventListener("submit", (event) => {
  event.preventDefault();
  if (asking) asking.abort();
  else ask(element("said").value.trim());
});

element("said").addEventListener("keydown", (event) => {
  if (event.key !== "Enter" || event.shiftKey || event.isComposing) return;
  event.preventDefault();
  if (!asking) element("ask").requestSubmit();
});

element("forget").addEventListener("click", forget);

function forget() {
  asking?.abort();
  messages.length = 0;
  turns.replaceChildren();
}

async function ask(said) {
  if (!said || !model) return;
  element("said").value = "";
  const question = turn("user");
  question.textContent = said;
  messages.push({ role: "user", content: said });
  const answer = new Answer(turn("assistant"));
  let isFull = false;
  asking = new AbortController();
  element("send").textContent = "Stop";
  try {
    const onPrefill = (done, total) => answer.showPrefill(done, total);
    for await (const event of stream("/v1/chat/completions", request(), asking.signal, onPrefill)) answer.take(event);
  } catch (error) {
    isFull = error.code === "context_length_exceeded" && messages.length > 1;
    if (error.name !== "AbortError" && !isFull) turn("error").textContent = error.message;
  } finally {
    answer.prefill.remove();
    asking = null;
    element("send").textContent = "Send";
  }
  if (messages.at(-1)?.content !== said) return; // the chat was cleared in the meantime
  if (answer.text) {
    messages.push({ role: "assistant", content: answer.text });
  } else {
    messages.pop();
    element("said").value ||= said; // to be sent again
  }
  if (isFull || (answer.totalTokens >= contextLength && messages.length > 2)) offerTruncation(said, question);
}

/** Offer to shorten or clear a conversation that has filled the context window. */
function offerTruncation(said, question) {
  const shouldScroll = isAtEnd();
  const notice = turn("error");
  notice.textContent = "This conversation is full: it has reached the model's context length.\n";
  const askAgain = () => {
    if (asking) return;
    if (messages.at(-2)?.content === said) messages.splice(-2); // its answer was cut short
    messages.splice(0, 2 * Math.ceil(messages.length / 4));
    while (question.nextSibling) question.nextSibling.remove();
    question.remove();
    if (element("said").value === said) element("said").value = "";
    ask(said);
  };
  notice.append(button("Forget its first half and ask again", askAgain), button("New chat", forget));
  if (shouldScroll) scrollToEnd();
}

function button(text, onClick) {
  const made = document.createElement("button");
  made.type = "button";
  made.textContent = text;
  made.addEventListener("click", onClick);
  return made;
}

function request() {
  const number = (id) => (element(id).value === "" ? undefined : Number(element(id).value));
  return {
    model,
    messages,
    stream: true,
    temperature: number("temperature"),
    seed: number("seed"),
    max_tokens: number("max-tokens"),
    dsd: { tokens: true },
  };
}

function turn(kind) {
  const item = document.createElement("li");
  item.className = kind;
  const shouldScroll = kind === "user" || isAtEnd();
  turns.append(item);
  if (shouldScroll) scrollToEnd();
  return item;
}

// -- scrolling ---------------------------------------------------------------------------------------------------------------

let wasAtEnd = true; // before the list became shorter or taller

function isAtEnd() {
  return turns.scrollHeight - turns.scrollTop - turns.clientHeight < NEAR;
}

function scrollToEnd() {
  turns.scrollTop = turns.scrollHeight;
  wasAtEnd = true;
}

turns.addEventListener("scroll", () => (wasAtEnd = isAtEnd()));
new ResizeObserver(() => wasAtEnd && scrollToEnd()).observe(turns);

/** Renders one streamed completion and its live statistics. */
class Answer {
  constructor(item) {
    this.text = "";
    this.item = item;
    this.prefill = Object.assign(document.createElement("label"), { className: "prefill" });
    this.reasoning = null; // the element that shows the reasoning, if any
    this.unshown = []; // tokens whose text has not arrived yet; that of tags never does
    this.counts = { accepted: 0, relaxed: 0, recovered: 0, bonus: 0 };
    this.askedAt = performance.now();
    this.firstAt = null;
    this.totalTokens = 0; // prompt plus completion tokens, known at the end
  }

  showPrefill(done, total) {
    const shouldScroll = isAtEnd();
    const bar = Object.assign(document.createElement("progress"), { max: total, value: done });
    this.prefill.replaceChildren(bar, `Prefill: ${done} of ${total} tokens`);
    this.item.append(this.prefill);
    if (shouldScroll) scrollToEnd();
  }

  take(event) {
    const shouldScroll = isAtEnd();
    this.prefill.remove();
    const delta = event.choices[0]?.delta ?? {};
    for (const token of event.dsd?.tokens ?? []) {
      if (ORIGINS.has(token.origin)) this.counts[token.origin] += 1;
      this.unshown.push({ ...token });
    }
    if (delta.reasoning_content) this.show(delta.reasoning_content, (this.reasoning ??= this.createReasoningBox()));
    if (delta.content) this.show(delta.content, this.item);
    this.text += delta.content ?? "";
    this.measure(event.dsd);
    if (event.dsd?.cached_tokens !== undefined) element("kept").textContent = event.dsd.cached_tokens;
    if (event.dsd?.prompt_tokens) this.totalTokens = event.dsd.prompt_tokens + event.dsd.new_tokens;
    if (shouldScroll) scrollToEnd(); // keep the position if the user has scrolled up
  }

  /** Append text to `place`, coloured by the origin of its tokens. */
  show(text, place) {
    const tags = this.unshown.map((token) => token.text).join("").indexOf(text);
    if (tags < 0) {
      (place.lastChild ?? place).append(text); // text of earlier tokens, held back until the completion ended
      return;
    }
    this.takeText(tags);
    for (const { origin, text: part } of this.takeText(text.length)) {
      const piece = document.createElement("span");
      if (ORIGINS.has(origin)) piece.className = piece.title = origin;
      piece.textContent = part;
      place.append(piece);
    }
  }

  /** Remove and return the pending tokens that cover `length` characters, splitting the last if necessary. */
  takeText(length) {
    const taken = [];
    while (length > 0) {
      const [token] = this.unshown;
      taken.push({ ...token, text: token.text.slice(0, length) });
      length -= token.text.length;
      if (length < 0) token.text = token.text.slice(length);
      else this.unshown.shift();
    }
    return taken;
  }

  createReasoningBox() {
    const reasoning = document.createElement("details");
    const summary = document.createElement("summary");
    summary.textContent = "Reasoning";
    const said = document.createElement("div");
    reasoning.append(summary, said);
    this.item.prepend(reasoning);
    return said;
  }

  measure(dsd) {
    const now = performance.now();
    const { accepted, relaxed, recovered, bonus } = this.counts;
    const tokens = accepted + relaxed + recovered + bonus;
    const judged = accepted + relaxed + recovered;
    if (tokens && this.firstAt === null) this.firstAt = now;
    const speed = dsd?.tokens_per_second ?? (tokens > 1 ? (1000 * tokens) / (now - this.askedAt) : null);
    element("speed").textContent = speed === null ? "–" : speed.toFixed(1);
    element("acceptance").textContent = judged ? `${Math.round((100 * (accepted + relaxed)) / judged)} %` : "–";
    element("tokens").textContent = tokens || "–";
    element("first").textContent = this.firstAt === null ? "–" : `${Math.round(this.firstAt - this.askedAt)} ms`;
  }
}
