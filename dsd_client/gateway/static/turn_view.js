// Displays one turn: the user's message, and the answer with its reasoning, statistics and buttons.

import { loadAttachment } from "./attachment_store.js";
import { isLeftOut } from "./conversation.js";
import { documentCard, warningsOf } from "./documents.js";
import { button, copyButton, create, picture, update } from "./dom.js";
import { count, duration } from "./format.js";
import { renderMarkdown } from "./markdown.js";

const ORIGINS = new Set(["accepted", "relaxed", "recovered", "bonus"]);
const FULL = "This conversation is full: it has reached the context length.";
const CUT_BY_CONTEXT = "The answer was cut, because the context is full. Shorten the message, or ask for a shorter answer.";
const ENDINGS = { stopped: "Stopped", interrupted: "Interrupted", length: "Reached the token limit" };
const NO_ANSWER = {
  length: "The token limit was reached during the reasoning. Raise Max tokens in the settings, or lower the reasoning.",
  stop: "The model ended its turn without an answer. Try again, or lower the reasoning.",
};
const REASONING_CLOSED = "The reasoning was ended early, to leave room for the answer within Max tokens or the context.";
const LEFT_OUT = "Later messages are sent without this one.";

export class TurnView {
  /** With `showsOrigins`, the answer is unformatted text coloured by token origin. */
  constructor(turn, showsOrigins) {
    this.turn = turn;
    this.showsOrigins = showsOrigins;
    this.isReasoning = false;
    this.drawn = new Map(); // the text that each container shows
    const style = showsOrigins ? "tokens" : "markdown";
    this.reasoning = create("div", style);
    this.details = create("details", "reasoning", create("summary", "", "Reasoning"), this.reasoning);
    this.content = create("div", `content ${style}`);
    this.status = create("div", "status");
    const answer = create("div", "assistant", this.details, this.content, this.status);
    const question = turn.prompt && create("div", "user", turn.prompt);
    const warnings = (turn.documents ?? []).flatMap(warningsOf).map((warning) => create("p", "unread", warning));
    this.leftOut = Object.assign(create("p", "left-out", LEFT_OUT), { hidden: true });
    this.element = create("li", "turn", thumbnails(turn.images), documentCards(turn.documents), ...warnings, question, this.leftOut, answer);
  }

  /** Say that requests no longer carry this turn's reasoning. */
  markReasoningDropped() {
    this.details.firstChild.textContent = "Reasoning (the model no longer sees it)";
  }

  /** Draw a running turn. `prefill` is its progress, if the gateway reports any, and `stall` why it has stopped. */
  drawRunning({ prefill, stall, isElsewhere } = {}) {
    this.drawOutputs();
    Object.assign(this.content, { ariaLive: "polite", ariaBusy: "true" }); // screen readers wait for the whole answer
    // The reasoning is open while it streams. Acting only on a change leaves the user's own choice alone.
    const isReasoning = !this.turn.content.text;
    if (isReasoning !== this.isReasoning) this.details.open = this.isReasoning = isReasoning;
    if (stall) {
      this.status.replaceChildren(Object.assign(create("span", "stall", `Waiting: ${stall}`), { role: "status" }));
    } else if (isElsewhere) {
      update(this.status, [create("span", "waiting", "Running in another tab")]);
    } else if (prefill) {
      const bar = Object.assign(create("progress"), { max: prefill.total, value: prefill.done });
      const [step, unit] = prefill.step === "encode" ? ["Encoding images", "tiles"] : ["Prefill", "tokens"];
      this.status.replaceChildren(create("label", "prefill", bar, `${step}: ${prefill.done} of ${prefill.total} ${unit}`));
      if (prefill.note) this.status.append(create("p", "hint", `Slow: ${prefill.note}.`));
    } else if (this.turn.stats.new_tokens) {
      this.status.replaceChildren(statsLine(this.turn.stats));
    } else {
      update(this.status, [create("span", "waiting", "Waiting for the first token")]);
    }
  }

  /**
   * Draw a turn that has ended. Only the last turn has `regenerate` and `isFull`, and `resume` if it can be continued. If the
   * context is full, `tooLong` may say that this turn alone exceeds it. Or `offer` has the number of `turns` whose loss would help,
   * which is 0 if that of their reasoning does, and the function to `accept` that.
   */
  drawEnded({ regenerate, resume, isFull, tooLong, offer } = {}) {
    const { content, error, finish, stats } = this.turn;
    this.drawOutputs();
    this.content.ariaBusy = "false";
    this.leftOut.hidden = !isLeftOut(this.turn);
    const cause = offer ? FULL : tooLong;
    const problem = cause ? withLongerContext(cause, error) : (error?.message ?? (isFull && finish === "length" && CUT_BY_CONTEXT));
    const lacksAnswer = this.turn.reasoning.text && !content.text.trim() && NO_ANSWER[finish];
    const actions = create(
      "div",
      "actions",
      resume && button("resume", "play", "Continue", resume),
      content.text && copyButton(content.text),
      regenerate && button("quiet regenerate", "again", content.text ? "Regenerate" : "Try again", regenerate),
      statsLine(stats, !problem && !lacksAnswer && ENDINGS[finish]),
    );
    const remedy = offer && button("truncate", null, `Forget its ${lossOf(offer)} and ask again`, offer.accept);
    const note = problem ? create("div", "error", create("p", "", problem), remedy) : lacksAnswer && create("p", "no-answer", lacksAnswer);
    const closed = stats.reasoning_closed && create("p", "reasoning-closed", REASONING_CLOSED);
    this.status.replaceChildren(...[closed, note, actions].filter(Boolean));
  }

  drawOutputs() {
    this.details.hidden = !this.turn.reasoning.text;
    for (const [container, output] of [[this.reasoning, this.turn.reasoning], [this.content, this.turn.content]]) {
      if (this.drawn.get(container) === output.text) continue; // long reasoning would be parsed again for every token
      this.drawn.set(container, output.text);
      if (this.showsOrigins) update(container, originSpans(output));
      else renderMarkdown(container, output.text);
    }
  }
}

function lossOf({ turns }) {
  if (turns === 0) return "earlier reasoning";
  return turns === 1 ? "oldest turn" : `oldest ${turns} turns`;
}

/** Return a row of a turn's images, or null if it has none. Each has its final height before it loads. */
function thumbnails(keys) {
  if (!keys?.length) return null;
  const items = keys.map((key) => {
    const item = create("li");
    loadAttachment(key).then((blob) => item.append(blob ? picture(blob) : create("span", "hint", "This image is no longer stored.")));
    return item;
  });
  return create("ul", "images", ...items);
}

/** Return a row of a turn's documents, or null if it has none. */
function documentCards(documents) {
  if (!documents?.length) return null;
  const items = documents.map((each) => {
    const item = create("li", "", documentCard(each));
    loadAttachment(each.key).then((blob) => blob || item.replaceChildren(documentCard(each, "No longer stored")));
    return item;
  });
  return create("ul", "documents", ...items);
}

function originSpans({ text, origins }) {
  let start = 0;
  return origins.map(([origin, length]) => {
    const span = create("span", "", text.slice(start, start + length));
    start += length;
    if (ORIGINS.has(origin)) span.className = span.title = origin;
    return span;
  });
}

/** Return the speed of decoding. Chats that earlier releases stored have only that of the whole request. */
function speed({ decode_tokens_per_second: decoding, tokens_per_second: overall }) {
  if (decoding === undefined) return overall && `${overall.toFixed(1)} tokens/s with prefill`;
  return decoding && `${decoding.toFixed(1)} tokens/s`;
}

function statsLine(stats, ending) {
  const fields = [
    ending,
    stats.new_tokens && count(stats.new_tokens, "token"),
    speed(stats),
    stats.seconds_to_first_token && `TTFT ${duration(stats.seconds_to_first_token)}`,
    typeof stats.acceptance === "number" && `${Math.round(100 * stats.acceptance)}% of drafts accepted`,
    stats.cached_tokens && count(stats.cached_tokens, "cached token"),
    stats.truncated?.reasoning && `without the reasoning of ${count(stats.truncated.reasoning, "earlier turn")}`,
    stats.cache_note && `cache miss: ${stats.cache_note}`,
  ];
  return create("span", "stats", ...fields.filter(Boolean).map((field) => create("span", "", field)));
}

/** The swarm's context may be shorter than the model's. The gateway's refusal then names the setting that would fit. */
function withLongerContext(cause, error) {
  const remedy = error?.longerContext;
  return remedy ? `${cause} For a longer context, ${remedy}.` : cause;
}
