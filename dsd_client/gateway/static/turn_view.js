// Displays one turn: the user's message, and the answer with its reasoning, statistics and buttons.

import { loadAttachment } from "./chats.js";
import { isSendKey } from "./composer.js";
import { documentCard, warningsOf } from "./documents.js";
import { button, copyButton, create, errorBox, iconButton, picture, update, withCode } from "./dom.js";
import { closeEdit, editOf, setEdit } from "./edits.js";
import { count, duration } from "./format.js";
import { renderMarkdown } from "./markdown.js";

const ORIGINS = new Set(["accepted", "relaxed", "recovered", "bonus"]);
const FULL = "This conversation is full: it has reached the context length.";
const CUT_BY_CONTEXT = "The answer was cut, because the context is full. Shorten the message, or ask for a shorter answer.";
const ENDINGS = { stopped: "Stopped", interrupted: "Interrupted", length: "Reached the token limit" };
const CUT_EARLIER = "Cut by the full context";
const WRITERS = { terminal: "Being written in a terminal", page: "Being written by another gateway" };
const FORGOTTEN = "The model no longer sees the messages above.";
const NO_ANSWER = {
  length: "The token limit was reached before the answer began. Raise Max tokens in the settings, or lower the reasoning.",
  stop: "The model ended its turn without an answer. Try again.",
};
const REASONING_CLOSED = "The reasoning was ended early, to leave room for the answer within Max tokens or the context.";
const EDIT_HINT = "The earlier version stays, with its answers.";
const MAX_EDITOR_ROWS = 12;
const LEFT_OUT = "Later messages are sent without this one.";

const hasOutput = ({ reasoning, content }) => Boolean(reasoning.text || content.text);

/** Return whether later requests leave a turn out. If the gateway has refused its message, it would refuse them too. */
export const isLeftOut = (turn) => Boolean(turn.error) && !hasOutput(turn);

export const canContinue = (turn) => hasOutput(turn) && turn.finish in ENDINGS;

export class TurnView {
  /** With `showsOrigins`, the answer is unformatted text coloured by token origin. `steering` has the actions of the buttons. */
  constructor(chatId, turn, showsOrigins, steering) {
    this.chatId = chatId;
    this.steering = steering;
    this.editor = null; // while it is open
    this.look = null; // all that the status of an ended turn shows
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
    this.question = Object.assign(create("div", turn.prompt && "user", turn.prompt), { hidden: !turn.prompt });
    const warnings = turn.documents.flatMap(warningsOf).map((warning) => create("p", "unread", warning));
    this.leftOut = Object.assign(create("p", "left-out", LEFT_OUT), { hidden: true });
    const edit = iconButton("edit", "edit", "Edit this message", () => this.beginEdit());
    this.tools = create("div", "message-tools", edit, iconButton("remove-turn", "delete", "Remove this message", () => steering.remove(turn.id)));
    const attached = [thumbnails(chatId, turn.images), documentCards(chatId, turn.documents), ...warnings];
    this.forgotten = null; // the mark above the first turn that requests still carry
    this.element = create("li", "turn", ...attached, this.question, this.leftOut, this.tools, answer);
  }

  /** Say whether this is the first turn that requests still carry, and whether they lack its reasoning. */
  markContext({ isFirst, lacksReasoning }) {
    this.element.classList.toggle("first-in-context", isFirst);
    if (isFirst && !this.forgotten) {
      this.forgotten = create("div", "forgotten", FORGOTTEN, button("quiet remember", null, "Undo", this.steering.remember));
      this.element.prepend(this.forgotten);
    } else if (!isFirst) {
      this.forgotten?.remove();
      this.forgotten = null;
    }
    this.details.firstChild.textContent = lacksReasoning ? "Reasoning (the model no longer sees it)" : "Reasoning";
  }

  beginEdit() {
    setEdit(this.chatId, this.turn, this.turn.prompt);
    this.drawEdit();
    this.editor.firstChild.focus();
  }

  /** While the message has an open edit, show a field in its place, whose text is sent as a new version. */
  drawEdit() {
    const edit = editOf(this.chatId, this.turn);
    if (Boolean(edit) === Boolean(this.editor)) return;
    const shown = this.editor ?? this.question;
    this.editor = edit ? this.createEditor(edit.text) : null;
    shown.replaceWith(this.editor ?? this.question);
    this.tools.hidden = Boolean(edit);
  }

  createEditor(text) {
    const rows = Math.min(MAX_EDITOR_ROWS, text.split("\n").length + 1);
    const field = Object.assign(create("textarea"), { value: text, rows, dir: "auto", ariaLabel: "Edited message" });
    const close = () => {
      closeEdit(this.chatId, this.turn);
      this.drawEdit();
      this.tools.firstChild.focus();
    };
    const send = button("primary", null, "Send", () => this.steering.edit(this.turn));
    field.addEventListener("input", () => setEdit(this.chatId, this.turn, field.value));
    field.addEventListener("keydown", (event) => {
      if (event.key === "Escape" && !event.isComposing) close();
      if (!isSendKey(event)) return;
      event.preventDefault();
      send.click();
    });
    return create("div", "editor", field, create("p", "hint", EDIT_HINT), button("", null, "Cancel", close), send);
  }

  /** Focus the button that goes on to the "earlier" or "later" version, or at the end the other one. */
  focusVersions(direction) {
    (this.status.querySelector(`.${direction}:enabled`) ?? this.status.querySelector(".versions :enabled"))?.focus();
  }

  /** Draw a running turn. `prefill` is its progress, if the gateway reports any, and `stall` why it has stopped. */
  drawRunning({ prefill, stall }) {
    this.look = null;
    this.leftOut.hidden = true;
    this.drawOutputs();
    Object.assign(this.content, { ariaLive: "polite", ariaBusy: "true" }); // screen readers wait for the whole answer
    // The reasoning is open while it streams. Acting only on a change leaves the user's own choice alone.
    const isReasoning = !this.turn.content.text;
    if (isReasoning !== this.isReasoning) this.details.open = this.isReasoning = isReasoning;
    if (this.turn.writer) {
      update(this.status, [create("span", "waiting elsewhere", WRITERS[this.turn.writer])]);
    } else if (stall) {
      this.status.replaceChildren(Object.assign(create("span", "stall", ...withCode(`Waiting: ${stall}`)), { role: "status" }));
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
   * Draw a turn that has ended. Only the last has more fields than `wasFull`. If the context is full, `tooLong` may say that this turn alone
   * exceeds it. Or `offer` has the number of `turns` whose loss would help, which is 0 if that of their reasoning does, and the
   * `firstTurn` that would be left.
   */
  drawEnded(state = {}) {
    const { isLast, mayContinue, isFull, wasFull, tooLong, offer } = state;
    const { id, content, reasoning, finish, stats, versions } = this.turn;
    // A complete answer has an error only if a later attempt at it has failed. That is over once the conversation goes on.
    const error = isLast || finish === "interrupted" || !hasOutput(this.turn) ? this.turn.error : null;
    const look = JSON.stringify([state, content.text, reasoning.text.length, error, finish, stats, versions]);
    if (look === this.look) return; // a redraw would take the focus from the buttons
    this.look = look;
    this.drawOutputs();
    this.content.ariaBusy = "false";
    this.leftOut.hidden = !isLeftOut(this.turn);
    const cause = offer ? FULL : tooLong;
    const problem = cause ? withLongerContext(cause, error) : (error?.message ?? (isFull && finish === "length" && CUT_BY_CONTEXT));
    const isCut = wasFull && finish === "length";
    const lacksAnswer = !content.text.trim() && !isCut && NO_ANSWER[finish];
    const actions = create(
      "div",
      "actions",
      versionSwitch(this.turn, this.steering.select),
      mayContinue && button("resume", "play", "Continue", () => this.steering.resume(id)),
      content.text && copyButton(content.text),
      isLast && button("quiet regenerate", "again", content.text ? "Regenerate" : "Try again", () => this.steering.regenerate(id)),
      statsLine(stats, !problem && !lacksAnswer && (isCut ? CUT_EARLIER : ENDINGS[finish])),
    );
    const remedy = offer && button("truncate", null, `Forget its ${lossOf(offer)} and ask again`, () => this.steering.regenerate(id, offer.firstTurn));
    const note = problem ? errorBox(problem, remedy) : lacksAnswer && create("p", "no-answer", lacksAnswer);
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

/** Return the buttons that go to a turn's other versions, or null if it has none. */
function versionSwitch({ id, versions }, select) {
  if (versions.length < 2) return null;
  const index = versions.indexOf(id);
  const step = (direction, label, other) => Object.assign(iconButton(direction, "down", label, () => select(other, direction)), { disabled: !other });
  const [earlier, later] = [step("earlier", "Earlier version", versions[index - 1]), step("later", "Later version", versions[index + 1])];
  return create("div", "versions", earlier, `${index + 1}/${versions.length}`, later);
}

function lossOf({ turns }) {
  if (turns === 0) return "earlier reasoning";
  return turns === 1 ? "oldest turn" : `oldest ${turns} turns`;
}

/** Return a row of a turn's images, or null if it has none. Each has its final height before it loads. */
function thumbnails(chatId, keys) {
  if (!keys.length) return null;
  const items = keys.map((key) => {
    const item = create("li");
    loadAttachment(chatId, key).then(
      (blob) => item.append(blob ? picture(blob) : create("span", "hint", "This image is no longer stored.")),
      (error) => item.append(create("span", "hint", `This image cannot be shown: ${error.message}.`)),
    );
    return item;
  });
  return create("ul", "images", ...items);
}

/** Return a row of a turn's documents, or null if it has none. */
function documentCards(chatId, documents) {
  if (!documents.length) return null;
  const items = documents.map((each) => {
    const item = create("li", "", documentCard(each));
    const markIfLost = (blob) => blob || item.replaceChildren(documentCard(each, "No longer stored"));
    loadAttachment(chatId, each.key, "HEAD").then(markIfLost, () => {});
    return item;
  });
  return create("ul", "documents", ...items);
}

function originSpans({ text, origins }) {
  let start = 0;
  const uncovered = text.length - origins.reduce((sum, [, length]) => sum + length, 0); // the terminal stores no origins
  return [...origins, ...(uncovered > 0 ? [["", uncovered]] : [])].map(([origin, length]) => {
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
    stats.relaxed_note,
    stats.cached_tokens && count(stats.cached_tokens, "cached token"),
    stats.truncated?.reasoning && `without the reasoning of ${count(stats.truncated.reasoning, "earlier turn")}`,
    stats.cache_note && `cache miss: ${stats.cache_note}`,
  ];
  return create("span", "stats", ...fields.filter(Boolean).map((field) => create("span", "", field)));
}

/** The swarm's context may be shorter than the model's. The gateway's refusal then names the setting that would fit. */
function withLongerContext(cause, error) {
  const remedy = error?.longer_context;
  return remedy ? `${cause} For a longer context, ${remedy}.` : cause;
}
