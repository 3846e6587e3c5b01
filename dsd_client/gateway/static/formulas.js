// Typesets a formula with KaTeX. Its text is untrusted: without KaTeX's `trust`, it can add no link, image, class or style.

import { MAX_FORMULA_CHARACTERS } from "./formula_syntax.js";
import "./vendor/katex.min.js";

const OPTIONS = { trust: false, strict: "ignore", maxSize: 20 }; // the size is in em
// With a macro or a large number of columns, a short formula could freeze the page, and again at every reload.
const UNBOUNDED = /\\([egx]?def|(future)?let|(re)?newcommand|providecommand|tmspace)(?![A-Za-z])|\\[A-Za-z]*@|align(ed)?at(?!\*?\}\{\d\})/;

/** Return a formula's HTML, or null if it is invalid. Pass the element that it becomes to `applyStyles`. */
export function typeset(latex, isDisplay) {
  if (latex.length > MAX_FORMULA_CHARACTERS || UNBOUNDED.test(latex)) return null;
  try {
    // KaTeX escapes the quotes in a text, so this matches only attributes.
    return globalThis.katex.renderToString(latex, { ...OPTIONS, displayMode: isDisplay }).replaceAll(' style="', ' data-style="');
  } catch {
    return null;
  }
}

/** Set the sizes and offsets of a typeset formula. The content security policy allows that in a script, but not in markup. */
export function applyStyles(formula) {
  for (const element of formula.querySelectorAll("[data-style]")) {
    element.style.cssText = element.getAttribute("data-style");
    element.removeAttribute("data-style");
  }
}
