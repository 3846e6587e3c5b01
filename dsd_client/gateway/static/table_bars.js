// A markdown-it plugin for bars inside a table's cell, as in $P(A|B)$. Markdown splits there, and drops the cells beyond the last.
//
// Such bars are masked while the blocks are parsed, and restored before the cells' text is.

import { formulaAt } from "./formula_syntax.js";

const MASK = "\0"; // markdown-it has replaced it in the source before
const DELIMITER_ROW = /^(?=.*\|)[\s>|:]*-[-\s|:]*$/;
const BAR = /(?<!\\)\|/g;

export function tableBars(parser) {
  parser.core.ruler.before("block", "mask_bars", (state) => {
    state.src = maskTables(state.src.split("\n")).join("\n");
  });
  parser.core.ruler.after("block", "restore_bars", (state) => {
    const restored = (text) => text?.replaceAll(MASK, "|") ?? text;
    for (const token of state.tokens) {
      token.content = restored(token.content);
      if (token.meta?.source) token.meta.source = restored(token.meta.source);
    }
  });
}

function maskTables(lines) {
  let columns = 0; // of the table that the line is in
  for (const [index, line] of lines.entries()) {
    if (!line.trim()) {
      columns = 0;
    } else if (columns) {
      lines[index] = maskExcess(maskFormulas(line, columns), columns);
    } else if (index > 0 && DELIMITER_ROW.test(line)) {
      columns = innerBars(line).length + 1;
      lines[index - 1] = maskFormulas(lines[index - 1], columns);
    }
  }
  return lines;
}

/** Return the offsets of the bars between a row's cells. */
function innerBars(row) {
  const [start, end] = [row.search(/[^\s>]/), row.trimEnd().length - 1];
  return [...row.matchAll(BAR)].map((bar) => bar.index).filter((offset) => start < offset && offset < end);
}

/** Mask the bars in formulas and code. A row whose cells are complete as they stand keeps the bars between its prices. */
function maskFormulas(row, columns) {
  const cells = innerBars(row).length + 1;
  let masked = "";
  while (masked.length < row.length) {
    const start = masked.length;
    const enclosed = /^`[^`]+`/.exec(row.slice(start))?.[0] ?? formulaAt(row, start, row.length)?.source;
    if (enclosed) masked += maskWithin(enclosed, cells !== columns || /[A-Za-z]\|[A-Za-z]/.test(enclosed));
    else masked += row.slice(start, start + (row[start] === "\\" ? 2 : 1));
  }
  return masked;
}

/** A pair of `\|` in a formula is a norm, and a single one is Markdown's escape. */
function maskWithin(enclosed, masksPlainBars) {
  const isNorm = !enclosed.startsWith("`") && enclosed.split("\\|").length % 2 === 1;
  const withNorms = isNorm ? enclosed.replaceAll("\\|", `\\${MASK}`) : enclosed;
  return masksPlainBars ? withNorms.replace(BAR, MASK) : withNorms;
}

/** Join the cells beyond the table's last column to that. */
function maskExcess(row, columns) {
  const excess = new Set(innerBars(row).slice(columns - 1));
  return row.replace(BAR, (bar, offset) => (excess.has(offset) ? MASK : bar));
}
