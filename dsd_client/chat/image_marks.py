"""Carries a chat's images through its template, as marks in the text that the images' tokens replace afterwards.

A message lists its images under `images`, each with its `url` and the character offset `at` in its `content`, and
`is_result` if a tool returned it. A mark is a lone surrogate, which valid text cannot hold, so nobody can forge one.
"""

import asyncio
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from dsd_client.chat.messages import media_note
from dsd_client.processing.images.encoder import ImageEncoder
from dsd_client.processing.images.files import MAX_IMAGES, InvalidImage
from dsd_client.processing.images.prompt import ImageLayout, PromptImage
from dsd_core.errors import UsageError, cause_of

FIRST_MARK = 0xD900
"""The code point that stands for a prompt's first image. The others follow it."""
MARK = re.compile(f"([{chr(FIRST_MARK)}-{chr(FIRST_MARK + MAX_IMAGES - 1)}])")
DROPPED_TOGETHER = MAX_IMAGES // 2
"""The number of old images that become notes at a time. One at a time would defeat the prefix cache in every turn."""

Message = Mapping[str, Any]


class ImageMarks:
    """Marks the images of one chat. Without an `encoder`, or without a projector, they become notes."""

    def __init__(self, encoder: ImageEncoder | None) -> None:
        self._encoder = encoder
        self._layouts: dict[str, ImageLayout | str] = {}
        """The layout of each image, or why it is invalid, by URL."""

    async def read(self, messages: Sequence[Message]) -> None:
        """Lay out the images ahead of `mark`, which then does not block its thread while another image is encoded."""
        assert self._encoder is not None
        for url, is_current in reversed(_shown_urls(messages)):
            layout = await asyncio.wrap_future(await asyncio.to_thread(self._encoder.layout, url))
            if is_current and isinstance(layout, str):
                raise InvalidImage(layout)
            self._layouts[url] = layout

    def mark(self, messages: Sequence[Message], quote: Callable[[Any], Any]) -> tuple[list[Message], list[PromptImage]]:
        """Return the quoted messages with a mark or a note for each image, and the images by the number of their mark.

        Raises InvalidImage if the user's new message has an invalid image, or too many.
        """
        if not any("images" in message for message in messages):
            return quote(messages), []
        outcomes = self._outcomes(messages)
        marked, images = list[Message](), list[PromptImage]()
        for message in messages:
            content, start = "", 0
            for image in message.get("images", ()):
                content += quote(message["content"][start : image["at"]])
                start, outcome = image["at"], next(outcomes)
                if isinstance(outcome, str):
                    note = media_note("an image", is_result=image.get("is_result", False), reason=outcome)
                    before = "" if content[-1:] in ("", "\n") else "\n"
                    after = "\n" if start < len(message["content"]) else ""
                    content += before + quote(note) + after
                else:
                    content += chr(FIRST_MARK + len(images))
                    images.append(outcome)
            others = quote({name: value for name, value in message.items() if name not in ("content", "images")})
            marked.append({**others, "content": content + quote(message["content"][start:])})
        return marked, images

    def _outcomes(self, messages: Sequence[Message]) -> Iterator[PromptImage | str]:
        """Yield each image in order, or the reason for its note, which is empty if the model reads only text."""
        count = sum(len(message.get("images", ())) for message in messages)
        if self._encoder is None or self._encoder.projector() is None:
            yield from [""] * count
            return
        shown = _shown_urls(messages)
        yield from [f"a prompt holds at most {MAX_IMAGES} images"] * (count - len(shown))
        for url, is_current in shown:
            if url not in self._layouts:
                self._layouts[url] = self._encoder.layout(url).result()
            layout = self._layouts[url]
            if is_current and isinstance(layout, str):
                raise InvalidImage(layout)
            yield cause_of(layout) if isinstance(layout, str) else PromptImage(layout, url)


def _shown_urls(messages: Sequence[Message]) -> list[tuple[str, bool]]:
    """Return the URLs of the newest images that fit a prompt, each with whether the user has just sent it.

    Only those are refused, since the user can replace them, unlike what a tool returned. A refused message that a client
    resends before a new one is not refused again. Raises InvalidImage if the user has sent too many.
    """
    roles = [message["role"] for message in messages]
    answered = max((index for index, role in enumerate(roles[:-1]) if role == "assistant"), default=-1)
    last_user = max((index for index, role in enumerate(roles) if role == "user"), default=-1)
    urls = [
        (image["url"], index == last_user > answered and not image.get("is_result"))
        for index, message in enumerate(messages)
        for image in message.get("images", ())
    ]
    current = sum(is_current for _, is_current in urls)
    if current > MAX_IMAGES:
        raise InvalidImage(f"the turn has {current} images, and the limit is {MAX_IMAGES}", "send fewer")
    unseen = min(MAX_IMAGES, sum(len(message.get("images", ())) for message in messages[answered + 1 :]))
    excess = max(0, len(urls) - MAX_IMAGES)
    return urls[min(excess + -excess % DROPPED_TOGETHER, len(urls) - unseen) :]


def images_in(text: str, images: Sequence[PromptImage]) -> list[PromptImage]:
    """Return the images in the order of their marks in a rendered prompt. Raises UsageError if a mark is missing."""
    numbers = [ord(mark) - FIRST_MARK for mark in MARK.findall(text)] if images else []
    if set(numbers) != set(range(len(images))):
        raise UsageError("the model's chat template drops an image", "put it into a user message")
    return [images[number] for number in numbers]


def encode_marked(text: str, images: Sequence[PromptImage], encode: Callable[[str, bool], list[int]]) -> list[int]:
    """Tokenize a text with marks. `encode` takes a text without any, and whether that follows an image."""
    first, *rest = MARK.split(text) if images else [text]
    tokens = encode(first, False)
    for mark, following in zip(rest[::2], rest[1::2], strict=True):
        tokens += images[ord(mark) - FIRST_MARK].layout.tokens
        tokens += encode(following, True)
    return tokens
