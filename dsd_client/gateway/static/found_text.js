// Shows the words of a search in the turn in which the gateway has found them.

import { scrollTo } from "./scrolling.js";

const HIGHLIGHT = "found";
const SEARCHED = ".user, .content, .document b";
const MAX_MARKS = 1000; // a single letter may be in an answer far more often
const LOOKALIKES = [/['\u2018-\u201b\u02bc\u2032]/, /["\u201c-\u201f]/, /[-\u2010-\u2015\u2212]/];

export const clearFound = () => CSS.highlights?.delete(HIGHLIGHT);

/** Mark the words of `query` in a turn's element, and scroll to the first place that has the most of them. */
export function showFound(element, query) {
  const pattern = patternOf(query);
  const ranges = textNodes(element).flatMap((node) => [...node.data.matchAll(pattern)].map((match) => rangeOf(node, match)));
  const marked = ranges.slice(0, MAX_MARKS);
  CSS.highlights?.set(HIGHLIGHT, new Highlight(...marked));
  scrollTo(bestOf(marked) ?? element);
}

function bestOf(ranges) {
  const blocks = new Map(); // by element: its first range, and the words that it has
  for (const range of ranges) {
    const block = range.startContainer.parentElement.closest("p, li, tr, pre, div");
    if (!blocks.has(block)) blocks.set(block, { range, words: new Set() });
    blocks.get(block).words.add(range.toString().toLowerCase());
  }
  return [...blocks.values()].sort((one, other) => other.words.size - one.words.size)[0]?.range;
}

function patternOf(query) {
  const words = query.split(/\s+/).map((word) => word.replace(/^["\u201c-\u201f]+(?=.)|(?<=.)["\u201c-\u201f]+$/g, ""));
  const forms = words.flatMap((word) => [word.normalize("NFC"), word.normalize("NFD")]);
  const loose = forms.map((form) => [...form].map(characterPattern).join(""));
  return new RegExp(loose.join("|"), "giu");
}

function characterPattern(character) {
  return LOOKALIKES.find((alike) => alike.test(character))?.source ?? character.replace(/[$()*+.?[\\\]^{|}]/, "\\$&");
}

function textNodes(element) {
  const nodes = [];
  const walker = document.createTreeWalker(element, NodeFilter.SHOW_TEXT);
  while (walker.nextNode()) if (walker.currentNode.parentElement.closest(SEARCHED)) nodes.push(walker.currentNode);
  return nodes;
}

function rangeOf(node, match) {
  const range = new Range();
  range.setStart(node, match.index);
  range.setEnd(node, match.index + match[0].length);
  return range;
}
