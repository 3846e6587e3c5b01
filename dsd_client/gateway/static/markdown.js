// Renders model output as Markdown. The output is untrusted: any node of the pipeline can choose it.
//
// markdown-it escapes HTML, links are limited to the web and e-mail, and images become links. The content security policy in
// page.py is the second line of defence, and makes the policy below the only way to turn a string into markup.

import { copyButton, create } from "./dom.js";
import { formulaSyntax } from "./formula_syntax.js";
import { applyStyles, typeset } from "./formulas.js";
import { literalText } from "./literal_text.js";
import { tableBars } from "./table_bars.js";
import highlighter from "./vendor/highlight.min.js";
import MarkdownIt from "./vendor/markdown-it.esm.min.mjs";

const MAX_HIGHLIGHTED_CHARACTERS = 20000; // a streaming block is highlighted again on every frame

const rules = { createHTML: (html) => html };
const policy = globalThis.trustedTypes?.createPolicy("markdown", rules) ?? rules;

const parser = new MarkdownIt({ html: false, linkify: true, breaks: true }).use(formulaSyntax).use(tableBars).use(literalText);
const { escapeHtml } = parser.utils;
parser.linkify.set({ fuzzyLink: false }); // "setup.py" is a file, not a host
parser.validateLink = (url) => /^(https?:\/\/|mailto:)/i.test(url);

parser.renderer.rules.image = (tokens, index, options, env, renderer) => {
  const description = renderer.renderInlineAsText(tokens[index].children, options, env);
  return `<a href="${escapeHtml(tokens[index].attrGet("src"))}">[image${description && `: ${escapeHtml(description)}`}]</a>`;
};

// The content security policy forbids the style attribute that aligns table cells.
parser.renderer.rules.th_open = parser.renderer.rules.td_open = (tokens, index) => {
  const alignment = tokens[index].attrGet("style")?.replace("text-align:", "") ?? "start";
  return `<${tokens[index].tag} class="align-${alignment}">`;
};

// A formula starts as its source, which stays if it is invalid or unfinished. Only the blocks that have changed are typeset.
parser.renderer.rules.formula = (tokens, index) => {
  const { content, meta } = tokens[index];
  const latex = content === null ? "" : ` data-latex="${escapeHtml(content)}"`;
  return `<span class="formula source${meta.isDisplay ? " display" : ""}"${latex}>${escapeHtml(meta.source)}</span>`;
};

const sources = new WeakMap(); // the HTML of each displayed block, before `decorate`

/** Render `text` into `container`. Unchanged blocks stay, so that selections and scroll positions survive streaming. */
export function renderMarkdown(container, text) {
  const template = document.createElement("template");
  template.innerHTML = policy.createHTML(parser.render(text));
  const blocks = [...template.content.children];
  blocks.forEach((block, index) => {
    const old = container.children[index];
    const source = block.outerHTML;
    if (old && sources.get(old) === source) return;
    const fresh = decorate(block);
    sources.set(fresh, source);
    if (old) old.replaceWith(fresh);
    else container.append(fresh);
  });
  while (container.children.length > blocks.length) container.lastElementChild.remove();
}

/** Return `block` with its links, tables, formulas and code blocks ready for display. */
function decorate(block) {
  const holder = create("div", "", block);
  for (const link of holder.querySelectorAll("a")) {
    Object.assign(link, { target: "_blank", rel: "noopener noreferrer", title: link.href });
  }
  for (const table of holder.querySelectorAll("table")) {
    const scroller = create("div", "table");
    table.replaceWith(scroller);
    scroller.append(table);
  }
  for (const formula of holder.querySelectorAll(".formula[data-latex]")) showFormula(formula);
  for (const code of holder.querySelectorAll("pre > code")) code.parentElement.replaceWith(codeBlock(code));
  holder.firstElementChild.dir ||= "auto";
  return holder.firstElementChild;
}

function showFormula(formula) {
  const html = typeset(formula.dataset.latex, formula.classList.contains("display"));
  if (html === null) return;
  formula.innerHTML = policy.createHTML(html);
  formula.classList.remove("source");
  formula.dir = "ltr"; // and its letters do not decide the direction of its paragraph
  applyStyles(formula);
}

function codeBlock(parsed) {
  const language = parsed.className.replace("language-", "");
  const text = parsed.textContent.replace(/\n$/, "");
  const code = create("code", "", text);
  if (text.length <= MAX_HIGHLIGHTED_CHARACTERS && highlighter.getLanguage(language)) {
    code.innerHTML = policy.createHTML(highlighter.highlight(text, { language }).value);
  }
  const caption = create("figcaption", "", create("span", "", language), copyButton(text));
  return Object.assign(create("figure", "code", caption, create("pre", "", code)), { dir: "ltr" });
}
