// A markdown-it plugin that finds LaTeX formulas between $ and $, $$ and $$, \( and \), or \[ and \].
//
// Dollars are also prices and shell variables, and \[ is also an escaped bracket, so most of this decides what is no formula.
// Each formula becomes a token of type "formula", whose `meta` has its `source` with the delimiters, and `isDisplay`.

export const MAX_FORMULA_CHARACTERS = 4000; // bounds the search for a closer, and the work of rendering on each frame
const CLOSERS = { $$: "$$", $: "$", "\\(": "\\)", "\\[": "\\]" };
const DISPLAY_OPENERS = ["$$", "\\["];
const CODE_INDENT = 4;

export function formulaSyntax(parser) {
  parser.inline.ruler.before("escape", "formula", inlineFormula);
  parser.block.ruler.before("fence", "formula", blockFormula, { alt: ["paragraph", "reference", "blockquote", "list"] });
}

function addToken(state, content, meta) {
  Object.assign(state.push("formula", "", 0), { content, meta });
}

/** Return the offset of the first `closer` from `start` on that no backslash escapes, or -1. */
function findCloser(text, closer, start, end) {
  for (let at = start; at + closer.length <= Math.min(end, start + MAX_FORMULA_CHARACTERS); at++) {
    if (text.startsWith(closer, at)) return at;
    if (text[at] === "\\") at++;
  }
  return -1;
}

// -- within a paragraph ------------------------------------------------------------------------------------------------------

function inlineFormula(state, isSilent) {
  const found = formulaAt(state.src, state.pos, state.posMax);
  if (!found) return false;
  const { content, ...meta } = found;
  if (!isSilent) addToken(state, content, meta);
  state.pos += meta.source.length;
  return true;
}

/** Return the `content`, `source` and `isDisplay` of the formula that starts at `start` and ends by `limit`, or null. */
export function formulaAt(text, start, limit) {
  const opener = Object.keys(CLOSERS).find((each) => text.startsWith(each, start));
  if (!opener) return null;
  const closerAt = findCloser(text, CLOSERS[opener], start + opener.length, limit);
  if (closerAt < 0) return null;
  const end = closerAt + opener.length;
  const content = text.slice(start + opener.length, closerAt);
  if (!isFormula(opener, content, text.slice(Math.max(0, start - 2), start), text.slice(end, end + 2))) return null;
  return { content, source: text.slice(start, end), isDisplay: DISPLAY_OPENERS.includes(opener) };
}

/** `before` and `after` are the two characters on each side of the delimiters. */
function isFormula(opener, content, before, after) {
  if (!content.trim() || content.includes("`")) return false; // the closer is in code
  if (opener === "\\(") return true;
  if (opener === "\\[") return /[\\^=+<>]|_\{|^\s/.test(content); // not \[1\] or \[sic\]
  const touchesWord = /[A-Za-z\d$]$/.test(before) || /^[A-Za-z\d${]/.test(after); // US$5, $5-$10, $HOME/$USER
  const isCurrencySign = /^\s?[),;:!?/"”]/.test(content); // "($) and ($)"
  if (touchesWord || isCurrencySign) return false;
  const hasSyntax = /[\\^=]/.test(content);
  const hasWords = /\p{L}{3}/u.test(content.replace(/\{[^{}]*\}/g, ""));
  const [startsWithSpace, endsWithSpace] = [/^\s/.test(content), /\s$/.test(content)];
  if (opener === "$$") return hasSyntax || !(hasWords && endsWithSpace); // not "$$ for lunch, $$ for dinner"
  if (content.includes("\n") || startsWithSpace !== endsWithSpace) return false; // "$5 and $10"
  if (!startsWithSpace) return hasSyntax || !/^[\d.,]+\s+\p{L}{2}/u.test(content); // not "$5 or 6$"
  // Some models write "$ x $". So do "the $ sign and the $ key", "5 $ to 10 $" and "$ 5 to $ 10".
  const followsAmounts = /\d\s$/.test(before) && /\s[\d.,]+\s$/.test(content);
  const precedesAmounts = /^\s\d/.test(content) && /^\s\d/.test(after);
  return hasSyntax || !(hasWords || followsAmounts || precedesAmounts);
}

// -- on lines of their own ---------------------------------------------------------------------------------------------------

/** Take a formula's lines before Markdown reads "+ b" as a list item, or "=" as the underline of a heading. */
function blockFormula(state, startLine, endLine, isSilent) {
  const first = lineAt(state, startLine);
  const opener = DISPLAY_OPENERS.find((each) => first.startsWith(each));
  if (!opener || first.startsWith("$$$") || state.sCount[startLine] - state.blkIndent >= CODE_INDENT) return false;
  if (isSilent && opener === "$$" && closesFormula(state, startLine)) return false;
  const found = readBlock(state, startLine, endLine, opener);
  if (!found) return false;
  const { source, nextLine, isClosed } = found;
  const content = isClosed ? source.slice(opener.length, -opener.length) : null;
  if (isClosed && !isFormula(opener, content, "", "")) return false;
  if (isSilent) return true;
  addToken(state, content, { source, isDisplay: true });
  state.line = nextLine;
  return true;
}

const lineAt = (state, line) => state.src.slice(state.bMarks[line] + state.tShift[line], state.eMarks[line]).trimEnd();

/** Return whether the paragraph above `line` has opened a formula, as in "Thus: $$". */
function closesFormula(state, line) {
  const above = state.src.slice(state.bMarks[state.line], state.bMarks[line]).replace(/`[^`]*`/g, "");
  return state.parentType === "paragraph" && above.split("$$").length % 2 === 0;
}

/** Return the lines up to the closer, or those of a formula that is still streaming, or null if they are no block. */
function readBlock(state, startLine, endLine, opener) {
  const isOpenerAlone = lineAt(state, startLine) === opener;
  const lines = [];
  let length = 0;
  for (let line = startLine; line < endLine && length <= MAX_FORMULA_CHARACTERS; line++) {
    const text = lineAt(state, line);
    const isOutside = text ? line > startLine && state.sCount[line] < state.blkIndent : !isOpenerAlone;
    if (isOutside || /^(```|~~~)/.test(text)) return null;
    lines.push(text);
    length += text.length + 1;
    const closerAt = findCloser(text, CLOSERS[opener], line === startLine ? opener.length : 0, text.length);
    if (closerAt >= 0) return closerAt + opener.length === text.length ? { source: lines.join("\n"), nextLine: line + 1, isClosed: true } : null;
  }
  const source = lines.join("\n").trimEnd();
  const isStreaming = isOpenerAlone && startLine + lines.length === state.lineMax && !source.includes("\n\n");
  return isStreaming ? { source, nextLine: state.lineMax, isClosed: false } : null;
}
