"""A markdown-it plugin that leaves maths, code and references as they are written, where Markdown would take them for markup.

In doubt a character stays: a stray asterisk does no harm, but "234" for "2*3*4" does. The web page's `literal_text.js` has the
same rules. The page typesets formulas and shows a link's address on demand; here both are text.
"""

import re

from markdown_it import MarkdownIt
from markdown_it.rules_block import StateBlock
from markdown_it.rules_core import StateCore
from markdown_it.rules_inline import StateInline, emphasis
from markdown_it.token import Token

OPERAND_END = re.compile(r"[^\W_]|[)\]}.^\\|!%]")
OPERAND_START = re.compile(r"[^\W_]|[(\[{\\]")
PUNCTUATION = "!\"#%&'()+,-./:;<=>?@]^{|}"
"""ASCII's punctuation, but for that which begins code, a link, a formula or more emphasis."""
NEVER_EMPHASISED_FIRST = "./,;:)="
FIRST_UNSPACED = "\u2e80"
"""The first of the characters of Chinese, Japanese and Korean, which have no spaces around bold text."""
LITERAL_BACKSLASH = re.compile(r":\\|\\(?![*_$|`#\[\]])")
BACKSLASH_PAIR = re.compile(r"\\[*_$|`#\[\]\\]?")
MAX_WORD_CHARACTERS = 80
"""How far from a backslash its word is searched."""
LITERAL_LINE = re.compile(r">[>=]|(\d+[.)]|[-+*]|#+)$")
"""Matches ">>> x", ">= 5", and markers without any text, such as "42."."""
FORMULA = re.compile(r"\$\$.+?\$\$|\\\(.+?\\\)|\\\[.+?\\\]|(?<![\w$])\$(?=\S)[^$]*[^\s$]\$(?![\w$])")
MAX_FORMULA_CHARACTERS = 1000
"""Bounds the search for the end of a formula within a paragraph."""
DISPLAY_CLOSERS = {"$$": "$$", "\\[": "\\]", "\\begin{": "\\end{"}
WEB_ADDRESS = re.compile(r"https?://|mailto:", re.IGNORECASE)


def literal_text(parser: MarkdownIt) -> None:
    # These hide "[1]: https://...", "&lt;", a line of "=", and an image's address. "<...>" would show its address twice.
    parser.disable(["reference", "entity", "lheading", "image", "autolink"])
    parser.validateLink = lambda url: bool(WEB_ADDRESS.match(url))  # type: ignore[method-assign]  # Not in "handlers[i](event)".
    parser.inline.ruler.at("emphasis", _strict_emphasis)
    parser.inline.ruler.before("escape", "formula", _inline_formula)
    parser.inline.ruler.before("escape", "literal_backslash", _literal_backslash)
    parser.block.ruler.before("fence", "formula", _display_formula, {"alt": ["paragraph"]})
    parser.block.ruler.before("blockquote", "literal_line", _literal_line)
    parser.core.ruler.push("operators", _keep_operators)
    parser.core.ruler.push("link_addresses", _show_link_addresses)


def _strict_emphasis(state: StateInline, is_silent: bool) -> bool:
    start, earlier = state.pos, len(state.delimiters)
    if not emphasis.tokenize(state, is_silent):
        return False
    before = state.src[start - 1] if start else " "
    run = state.src[start : state.pos]
    after = state.src[state.pos : state.pos + 1] or " "
    for delimiter in state.delimiters[earlier:]:
        delimiter.open = delimiter.open and _may_open(before, run, after)
        delimiter.close = delimiter.close and _may_close(run, after)
    return True


def _may_open(before: str, run: str, after: str) -> bool:
    """Test whether a run of delimiters may begin emphasis, unlike in "2*3", "(a)*b", "__init__", "'*'" or "*.py"."""
    if run.startswith("__") or _is_operand(OPERAND_END, before, run):
        return False
    return after not in (NEVER_EMPHASISED_FIRST if before.isspace() else PUNCTUATION)


def _may_close(run: str, after: str) -> bool:
    return not run.startswith("__") and not _is_operand(OPERAND_START, after, run)


def _is_operand(pattern: re.Pattern[str], neighbour: str, run: str) -> bool:
    return bool(pattern.match(neighbour)) and (len(run) == 1 or neighbour < FIRST_UNSPACED)


def _inline_formula(state: StateInline, is_silent: bool) -> bool:
    formula = FORMULA.match(state.src, state.pos, min(state.posMax, state.pos + MAX_FORMULA_CHARACTERS))
    return formula is not None and "`" not in formula[0] and _take_as_text(state, formula[0], is_silent)


def _literal_backslash(state: StateInline, is_silent: bool) -> bool:
    """Keep the backslashes of a word unless all of them escape markup. Paths, regular expressions and LaTeX have others."""
    pair = BACKSLASH_PAIR.match(state.src, state.pos, state.posMax)
    if pair is None:
        return False
    word_start = re.split(r"\s", state.src[max(0, state.pos - MAX_WORD_CHARACTERS) : state.pos])[-1]
    word_end = re.split(r"\s", state.src[state.pos : state.pos + MAX_WORD_CHARACTERS])[0]
    return bool(LITERAL_BACKSLASH.search(word_start + word_end)) and _take_as_text(state, pair[0], is_silent)


def _take_as_text(state: StateInline, text: str, is_silent: bool) -> bool:
    if not is_silent:
        state.pending += text
    state.pos += len(text)
    return True


def _display_formula(state: StateBlock, start: int, end: int, is_silent: bool) -> bool:
    """Take the lines of a formula as code, before Markdown reads "- b" as an item. A blank line ends it too."""
    first = _line_at(state, start)
    opener = next(filter(first.startswith, DISPLAY_CLOSERS), None)
    if opener is None or DISPLAY_CLOSERS[opener] in first[len(opener) :]:
        return False
    if not is_silent:
        line = start + 1
        while line < end and not state.isEmpty(line) and state.sCount[line] >= state.blkIndent:
            line += 1
            if DISPLAY_CLOSERS[opener] in _line_at(state, line - 1):
                break
        state.push("code_block", "code", 0).content = "\n".join(_line_at(state, each) for each in range(start, line))
        state.line = line
    return True


def _literal_line(state: StateBlock, line: int, end: int, is_silent: bool) -> bool:
    content = _line_at(state, line)
    if not LITERAL_LINE.match(content):
        return False
    state.push("paragraph_open", "p", 1)
    state.push("inline", "", 0).content = content
    state.push("paragraph_close", "p", -1)
    state.line = line + 1
    return True


def _line_at(state: StateBlock, line: int) -> str:
    return state.src[state.bMarks[line] + state.tShift[line] : state.eMarks[line]].rstrip()


def _keep_operators(state: StateCore) -> None:
    """Keep an item's marker in `info` if it may be an operator: a plus, or any in a list whose items all begin with a digit."""
    lists = list[list[tuple[Token, str]]]()
    for index, token in enumerate(state.tokens):
        if token.type == "bullet_list_open":
            lists.append([])
        elif token.type == "list_item_open" and not token.info:
            lists[-1].append((token, state.tokens[index + 2].content))
        elif token.type == "bullet_list_close":
            items = lists.pop()
            if token.markup == "+" or all(text[:1].isdecimal() for _, text in items):
                for item, _ in items:
                    item.info = item.markup


def _show_link_addresses(state: StateCore) -> None:
    """Append its address to the text of each link, since many terminals have no hyperlinks."""
    for block in state.tokens:
        children, address = list[Token](), ""
        for token in block.children or ():
            if token.type == "link_open":
                address = str(token.attrs["href"])
            elif token.type == "link_close" and children[-1].content != address:
                children.append(Token("text", "", 0, content=f" ({address})"))
            children.append(token)
        block.children = children or block.children
