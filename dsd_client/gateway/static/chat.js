// The chat: what was said, and where each token of it came from.

import { stream } from "./gateway.js";

const element = (id) => document.getElementById(id);
const ORIGINS = new Set(["accepted", "relaxed", "recovered", "bonus"]);
const NEAR = 48; // pixels

const turns = element("turns");
const messages = [];
let model = null;
let positions = Infinity; // tokens that the model can read and write in all
let asking = null; // the AbortController of the answer that is under way

export function start(servedModel, itsPositions) {
  model = servedModel;
  positions = itsPositions;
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
  if (messages.at(-1)?.content !== said) return; // forgotten meanwhile
  if (answer.text) {
    messages.push({ role: "assistant", content: answer.text });
  } else {
    messages.pop();
    element("said").value ||= said; // to be sent again
  }
  if (isFull || (answer.tokensInAll >= positions && messages.length > 2)) offerWayOn(said, question);
}

/** The history leaves no room: for the question, or for all of its answer. */
function offerWayOn(said, question) {
  const isRead = isAtEnd();
  const notice = turn("error");
  notice.textContent = "This conversation is full: the model cannot read more at once.\n";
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
  if (isRead) scrollToEnd();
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
  const isRead = kind === "user" || isAtEnd();
  turns.append(item);
  if (isRead) scrollToEnd();
  return item;
}

// -- what is in view ---------------------------------------------------------------------------------------------------------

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

/** One answer on the page, and its figures while it comes. */
class Answer {
  constructor(item) {
    this.text = "";
    this.item = item;
    this.prefill = Object.assign(document.createElement("label"), { className: "prefill" });
    this.thoughts = null; // where they are shown, if there are any
    this.unshown = []; // tokens whose text has yet to come, if it does: tags have none
    this.counts = { accepted: 0, relaxed: 0, recovered: 0, bonus: 0 };
    this.askedAt = performance.now();
    this.firstAt = null;
    this.tokensInAll = 0; // its question and all before it included; known at the end
  }

  showPrefill(done, total) {
    const isRead = isAtEnd();
    const bar = Object.assign(document.createElement("progress"), { max: total, value: done });
    this.prefill.replaceChildren(bar, `Prefill: ${done} of ${total} tokens`);
    this.item.append(this.prefill);
    if (isRead) scrollToEnd();
  }

  take(event) {
    const isRead = isAtEnd();
    this.prefill.remove();
    const delta = event.choices[0]?.delta ?? {};
    for (const token of event.dsd?.tokens ?? []) {
      if (ORIGINS.has(token.origin)) this.counts[token.origin] += 1;
      this.unshown.push({ ...token });
    }
    if (delta.reasoning_content) this.show(delta.reasoning_content, (this.thoughts ??= this.placeForThoughts()));
    if (delta.content) this.show(delta.content, this.item);
    this.text += delta.content ?? "";
    this.measure(event.dsd);
    if (event.dsd?.cached_tokens !== undefined) element("kept").textContent = event.dsd.cached_tokens;
    if (event.dsd?.prompt_tokens) this.tokensInAll = event.dsd.prompt_tokens + event.dsd.new_tokens;
    if (isRead) scrollToEnd(); // who has scrolled up stays there
  }

  /** Text, in the colours of its tokens. */
  show(text, place) {
    const tags = this.unshown.map((token) => token.text).join("").indexOf(text);
    if (tags < 0) {
      (place.lastChild ?? place).append(text); // of earlier tokens; it was held back until the answer ended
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

  /** The next tokens with so many characters; one may be cut. */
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

  placeForThoughts() {
    const thoughts = document.createElement("details");
    const summary = document.createElement("summary");
    summary.textContent = "Thoughts";
    const said = document.createElement("div");
    thoughts.append(summary, said);
    this.item.prepend(thoughts);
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
