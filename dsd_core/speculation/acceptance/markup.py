"""Follows a text's Markdown to tell prose from code and quotations. Whatever is in doubt is not prose."""

import re

MAX_SCANNED_CHARACTERS = 16_384
"""Bounds the work on a long raw prompt: before its last so many characters only fences count. No prose has such a paragraph."""

_FENCE = re.compile(r"(?P<fence>```++|~~~++)(?P<info>[^`\n]*+)$", re.MULTILINE)
_LIST_MARKERS = re.compile(r"[-*+>\d.)\s]*")
_STATEMENT = (
    r"^(?:(?:async |export |pub )?(?:def|fn|func|function) \w+ ?[(<]|class \w+[:(]|import [\w.]+(?:$|[;,]| as | from )"
    r"|from [\w.]+ import |(?:const|let|var) \w+ = |package [\w.]+;?$|#include\b|#!/|<\?\w|<!DOCTYPE|<html|SELECT |CREATE TABLE"
    r"|diff --git |@@ -\d|<{7} |\*\*\* Begin Patch|Action Input:)|\{$|\w\([^()\n]*+\);$"
)
_ELEMENT = re.compile(r"<(?<![\w`<]<)(?!(?:\w+:)?think|thought|reasoning|br>)[A-Za-z][\w:-]*+(?:[>=]| [\w-]++=)")
"""Matches an XML start tag, except that of reasoning. Some agents send no `tools`, and have their calls written this way."""
_BLOCK = re.compile(f"{_FENCE.pattern}|{_STATEMENT}|{_ELEMENT.pattern}", re.MULTILINE)
"""Matches a code fence, or a line that only a program has."""
_VERBATIM_LINE = re.compile(
    r"(?: {4}|\t)\s*+(?![-*+] |\d+\. )|\s*(?:>|\$ )|(?:def|class|import|from|const|let|var|fn|func|function)\b|.*~~~"
)
"""Matches the start of indented code, a block quote, a shell command, a statement or a fence's first line."""
_SPAN = re.compile(
    r"""(?P<ticks>`++).*?(?<!`)(?P=ticks)(?!`)|(?<!\d)"(?:\\.|[^"\\])*+"|(?<!\w)['‘].*?['’](?=\W)"""
    r"""|“[^”]*+”|„[^“”]*+[“”]|«[^»]*+»|「[^」]*+」|(?P<open>[`“„«「]|(?<!\d)"|(?<!\w)['‘])""",
    re.DOTALL,
)
"""Matches inline code or a quotation, or as `open` the start of one that has not ended."""


class Markup:
    """The Markdown state at the end of a text that arrives in arbitrary pieces."""

    def __init__(self) -> None:
        self.line = ""
        """The unfinished last line."""
        self._paragraph = ""
        """The finished lines since the last blank line or fence."""
        self._fence = ""
        """The backticks or tildes of the open fence, if any."""
        self._fence_column = 0
        self._is_program = False
        """Whether code has begun whose end nothing marks, as outside a fence."""

    @property
    def is_fenced(self) -> bool:
        return bool(self._fence)

    @property
    def is_prose(self) -> bool:
        """Whether the next character stands outside code, braces and quotations."""
        paragraph = self._paragraph + self.line
        if self._fence or self._is_program or len(paragraph) > MAX_SCANNED_CHARACTERS:
            return False
        if _VERBATIM_LINE.match(self.line) or _BLOCK.match(self.line) or _ELEMENT.search(self.line):
            return False
        return paragraph.count("{") <= paragraph.count("}") and not any(span["open"] for span in _SPAN.finditer(paragraph))

    def push(self, text: str) -> None:
        lines, newline, self.line = (self.line + text.replace("\r", "")).rpartition("\n")
        if not newline or self._is_program:
            return
        paragraph_at, recent = 0, lines.rfind("\n", 0, -MAX_SCANNED_CHARACTERS) + 1
        for block in (*_FENCE.finditer(lines, 0, recent), *_BLOCK.finditer(lines, recent)):
            if block["fence"]:
                before = lines[lines.rfind("\n", 0, block.start()) + 1 : block.start()]
                self._read_fence(before, block["fence"], block["info"].strip())
                self._paragraph, paragraph_at = "", block.end()
            elif not self._fence:
                self._is_program = True
                return
        self._paragraph = (self._paragraph + lines[paragraph_at:] + newline).rpartition("\n\n")[2]

    def _read_fence(self, before: str, fence: str, info: str) -> None:
        """Open or close a fence. One wrong guess would swap code and prose from there on, so a doubtful fence never ends."""
        if fence in before or not fence.startswith(self._fence):  # It ends inline code, or is a fence's content.
            return
        if self._fence:
            is_doubtful = bool(info or before.strip(" \t>")) or len(before) > self._fence_column
            self._fence = ""
        else:
            # Models nest fences of one length, although Markdown does not.
            is_doubtful = not _LIST_MARKERS.fullmatch(before) or info.lower() in ("md", "markdown")
            self._fence, self._fence_column = fence, len(before)
        self._is_program |= is_doubtful
