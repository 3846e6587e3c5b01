// A markdown-it plugin that leaves maths, code and references as they are written, where Markdown would take them for markup.
//
// In doubt a character stays: a stray asterisk does no harm, but "234" for "2*3*4" does. literal_text.py has the same rules.

const OPERAND_END = /[\p{L}\p{N})\]}.^\\|!%]/u;
const OPERAND_START = /[\p{L}\p{N}([{\\]/u;
const PUNCTUATION = /[!"#%&'()+,\-./:;<=>?@\]^{|}]/; // but for that which begins code, a link, a formula or more emphasis
const NEVER_EMPHASISED_FIRST = /[./,;:)=]/;
const FIRST_UNSPACED = "\u2e80"; // Chinese, Japanese and Korean have no spaces around bold text
const ESCAPABLE = /[*_$|`#[\]]/;
const LITERAL_BACKSLASH = /:\\|\\(?![*_$|`#[\]])/;
const MAX_WORD_CHARACTERS = 80; // how far from a backslash its word is searched
const MAX_MARGIN_DIGITS = 2; // what fits the margin of a list
const OPERATOR_CLASSES = { "+": "plus", "-": "minus", "*": "times" };
const LITERAL_LINE = /^(>[>=]|(\d+[.)]|[-+*]|#+)$)/; // ">>> x", ">= 5", and markers without any text, such as "42."

export function literalText(parser) {
  parser.disable(["reference", "entity", "lheading"]); // These hide "[1]: https://…", "&lt;" and a line of "=".
  parser.normalizeLinkText = (text) => text;
  parser.inline.State = withStrictEmphasis(parser.inline.State);
  parser.inline.ruler.before("escape", "literal_backslash", literalBackslash);
  parser.block.ruler.before("blockquote", "literal_line", literalLine);
  parser.core.ruler.push("list_numbers", keepListNumbers);
  parser.core.ruler.push("operators", keepOperators);
}

function withStrictEmphasis(State) {
  return class extends State {
    scanDelims(start, canSplitWord) {
      const scanned = super.scanDelims(start, canSplitWord);
      const run = this.src.slice(start, start + scanned.length);
      if (run.startsWith("~")) return scanned;
      const [before, after] = [this.src[start - 1] ?? " ", this.src[start + run.length] ?? " "];
      return { ...scanned, can_open: scanned.can_open && mayOpen(before, run, after), can_close: scanned.can_close && mayClose(run, after) };
    }
  };
}

/** Not in "2*3", "(a)*b", "__init__", "'*'" or "*.py". */
function mayOpen(before, run, after) {
  if (run.startsWith("__") || isOperand(OPERAND_END, before, run)) return false;
  return !(/\s/.test(before) ? NEVER_EMPHASISED_FIRST : PUNCTUATION).test(after);
}

const mayClose = (run, after) => !run.startsWith("__") && !isOperand(OPERAND_START, after, run);

const isOperand = (pattern, neighbour, run) => pattern.test(neighbour) && (run.length === 1 || neighbour < FIRST_UNSPACED);

/** Keep the backslashes of a word unless all of them escape markup. Paths, regular expressions and LaTeX have others. */
function literalBackslash(state, isSilent) {
  const { src, pos } = state;
  if (src[pos] !== "\\") return false;
  const wordStart = src.slice(Math.max(0, pos - MAX_WORD_CHARACTERS), pos).split(/\s/).at(-1);
  const wordEnd = src.slice(pos, pos + MAX_WORD_CHARACTERS).split(/\s/)[0];
  if (!LITERAL_BACKSLASH.test(wordStart + wordEnd)) return false;
  const next = pos + 1 < state.posMax ? src[pos + 1] : "";
  const text = next === "\\" || ESCAPABLE.test(next) ? `\\${next}` : "\\";
  if (!isSilent) state.pending += text;
  state.pos += text.length;
  return true;
}

function literalLine(state, line) {
  const content = state.src.slice(state.bMarks[line] + state.tShift[line], state.eMarks[line]).trimEnd();
  if (!LITERAL_LINE.test(content)) return false;
  state.push("paragraph_open", "p", 1);
  Object.assign(state.push("inline", "", 0), { content, children: [] });
  state.push("paragraph_close", "p", -1);
  state.line = line + 1;
  return true;
}

/** A browser would count the items. */
function keepListNumbers(state) {
  for (const item of state.tokens.filter((token) => token.type === "list_item_open")) {
    if (item.info) item.attrSet("value", item.info);
    if (item.info.length > MAX_MARGIN_DIGITS) item.attrSet("class", "long-number");
  }
}

/** Keep an item's marker if it may be an operator: a plus, or any in a list whose items all begin with a digit. */
function keepOperators({ tokens }) {
  const lists = [];
  for (const [index, token] of tokens.entries()) {
    if (token.type === "bullet_list_open") lists.push([]);
    if (token.type === "list_item_open" && !token.info) lists.at(-1).push({ item: token, text: tokens[index + 2].content });
    if (token.type !== "bullet_list_close") continue;
    const items = lists.pop();
    if (token.markup === "+" || items.every(({ text }) => /^\p{Nd}/u.test(text))) {
      for (const { item } of items) item.attrSet("class", OPERATOR_CLASSES[item.markup]);
    }
  }
}
