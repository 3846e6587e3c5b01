"""Tells a tag that is a token from the same characters in ordinary tokens, as when a model quotes a chat template."""

import re
from collections import Counter
from collections.abc import Mapping

SPELLED = "\ud802"
"""Goes before the last character of a spelled-out tag, so that parsers do not match it. No text has a lone surrogate."""


def unmarked(text: str) -> str:
    return text.replace(SPELLED, "")


class SpelledTags:
    """Marks the spelled-out tags in a completion's text.

    Tags are counted instead of being aligned with their tokens, because a token's text may be held back until a later one.
    Without any noted token, the text is all there is, and every tag counts.
    """

    def __init__(self, token_ids: Mapping[str, int]) -> None:
        self._tags = {token: tag for tag, token in token_ids.items()}
        self._pattern = re.compile("|".join(map(re.escape, token_ids)))
        self._longest = max(map(len, token_ids), default=0)
        self._due = Counter[str]()
        """The tags whose tokens were noted, and whose text has not come yet."""
        self._tail = ""
        self._has_tokens = False

    def note(self, token: int) -> None:
        self._has_tokens = True
        if token in self._tags:
            self._due[self._tags[token]] += 1

    def mark(self, text: str) -> str:
        """Return the next piece of the text, with SPELLED in each tag that it completes without that tag's token."""
        if not (self._has_tokens and self._tags):
            return text
        window, marked, copied, matched = self._tail + text, "", len(self._tail), 0
        for tag in self._pattern.finditer(window):
            matched = tag.end()
            if self._due[tag.group()]:
                self._due[tag.group()] -= 1
            else:
                marked, copied = marked + window[copied : matched - 1] + SPELLED, matched - 1
        self._tail = window[matched:][-self._longest :]
        return marked + window[copied:]
