"""Makes an answer's Markdown as harmless in any viewer as it is on the page, and leaves its formatting and its code alone.

Any node can choose an answer's text. So HTML becomes text, an image becomes a link, only links to the web and to e-mail stay,
and nothing reaches beyond the answer: neither an open code block nor a link's definition.
"""

import re
from collections.abc import Iterable, Iterator

from markdown_it import MarkdownIt
from markdown_it.token import Token

_WEB = r"(?:https?://|mailto:)"
_LIVE = re.compile(
    rf"""\\[\\<!\]]                         # escaped already
    | (?P<link><{_WEB}[^\s<>"']*>)
    | (?P<live> <(?=[a-z/!?])               # a tag, a comment, or an autolink to anywhere else
              | !(?=\[)                     # an image
              | \](?=:|\((?!<?{_WEB})) )    # a definition, or a link to anywhere else
    """,
    re.IGNORECASE | re.VERBOSE,
)
_ESCAPED = {"<": "&lt;", "!": "\\!", "]": "]\\"}
_FORMULA = re.compile(r"\$\$[^$]+\$\$|\$(?!\s)[^$\n]+(?<!\s)\$(?!\d)")
"""TeX knows no such escapes, but ignores a space, which disarms the same markup."""
_MARK = "\ue000"
_MARKED = re.compile(rf"{_MARK}(\d+){_MARK}")
_CODE = ("code_inline", "code_block", "fence")


def inert(markdown: str) -> str:
    """Return `markdown` without live markup. In the rare case that escapes do not achieve that, it becomes a code block."""
    places = [found.start() for found in _LIVE.finditer(markdown) if found["live"]]
    escaped = _escape(markdown, sorted(set(places) - _in_code(markdown, places))) if places else markdown
    if any(map(_is_live, (token for parser in _viewers() for token in _tokens(parser.parse(escaped))))):
        return fenced(markdown)
    return _with_closed_fence(escaped)


def fenced(text: str) -> str:
    """Return `text` as a code block that nothing in it can close."""
    fence = "`" * max([3, *(len(run) + 1 for run in re.findall("`+", text))])
    return f"{fence}text\n{text}\n{fence}"


def _viewers() -> list[MarkdownIt]:
    """Return parsers that allow everything, without and with tables, whose cells can cut a code span in two."""
    parsers = [MarkdownIt(), MarkdownIt().enable("table")]
    for parser in parsers:
        parser.validateLink = lambda _: True  # type: ignore[method-assign,assignment]
    return parsers


def _in_code(markdown: str, places: list[int]) -> set[int]:
    """Return those of the offsets `places` that are within code for every viewer.

    The parser gives no offsets within a line. So it reads a copy with a mark after each, which disarms it as an escape would.
    """
    plain = markdown.replace(_MARK, "?")
    marked = _splice(plain, {place: f"{plain[place]}{_MARK}{place}{_MARK}" for place in places})
    in_code = set(places)
    for parser in _viewers():
        code = (token.content for token in _tokens(parser.parse(marked)) if token.type in _CODE)
        in_code &= {int(place) for text in code for place in _MARKED.findall(text)}
    return in_code


def _escape(markdown: str, places: list[int]) -> str:
    in_formulas = {place for formula in _FORMULA.finditer(markdown) for place in range(*formula.span())}
    spaced = {place: f"{markdown[place]} " for place in places if place in in_formulas}
    return _splice(markdown, {place: _ESCAPED[markdown[place]] for place in places} | spaced)


def _splice(text: str, replacements: dict[int, str]) -> str:
    """Return `text` with the characters at some offsets replaced."""
    characters = list(text)
    for place, replacement in replacements.items():
        characters[place] = replacement
    return "".join(characters)


def _tokens(blocks: Iterable[Token]) -> Iterator[Token]:
    for token in blocks:
        yield token
        yield from token.children or ()


def _is_live(token: Token) -> bool:
    if token.type == "link_open":
        return re.match(_WEB, str(token.attrs["href"]), re.IGNORECASE) is None
    return token.type in ("html_block", "html_inline", "image")


def _with_closed_fence(markdown: str) -> str:
    """Close the code block in which an answer was cut. Otherwise the next message's fence would, and free its text."""
    last = MarkdownIt().parse(f"{markdown}\n\nend")[-1]
    return f"{markdown}\n{last.markup}" if last.type == "fence" else markdown
