"""Turns an attached file into text, for the APIs, the web page, the terminal chat and the SDK."""

import asyncio
import hashlib
import re
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from dsd_client.chat.documents.files import (
    MAX_CHARACTERS,
    PDF_TYPE,
    Document,
    InlineFile,
    InvalidDocument,
    require_size,
    too_much_text,
)
from dsd_client.chat.documents.pdf_process import RETRY_SECONDS, read_pdf
from dsd_core.errors import ErrorText, OutOfCapacity
from dsd_core.system.written_text import SAVE_AS_UTF_8, NotText, decode

MAX_RUNNING = 2
"""The most PDFs that are read at once. With two, one slow file does not hold up all others."""
MAX_QUEUED = 32
"""The most PDFs that are being read or wait for it."""
MAX_CACHED_FILES, MAX_CACHED_CHARACTERS = 1024, 16_000_000
PDF_START = re.compile(rb"(?:\xef\xbb\xbf)?\s{0,64}%PDF-\d")

Outcome = Document | ErrorText
"""A PDF's text, or why it has none."""
MAX_BYTES_PER_CHARACTER = 4
OFFICE_SIGNATURES = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")
"""The first bytes of ZIP files, as which office programs save, and of their older format."""


class Extractor:
    """Extracts documents on one event loop at a time.

    Clients resend their files with every turn, so the outcome of each PDF is cached, also if it is a failure. Callers share
    no entries, since the speed of a hit would tell one what another has sent.
    """

    def __init__(self) -> None:
        self._turns = asyncio.Semaphore(MAX_RUNNING)
        self._queued = 0
        self._cache = OrderedDict[tuple[str, bytes], Outcome]()
        self._cached_characters = 0

    async def extract_inline(self, file: InlineFile, caller: str = "") -> Document:
        """Return the text of a file in a message, as `extract` does."""
        with _naming(file.name):
            content = await asyncio.to_thread(file.decode)
        return await self.extract(file.name, content, file.media_type, caller)

    async def extract(self, name: str, content: bytes, media_type: str = "", caller: str = "") -> Document:
        """Return the text of a text file or a PDF, whose `name` has been cleaned.

        Raises InvalidDocument, which names the file, or OutOfCapacity if too many PDFs wait.
        """
        with _naming(name):
            require_size(len(content))
            if not _is_pdf(name, content, media_type):
                return Document(name, await asyncio.to_thread(decode_text, content))
            outcome = await self._pdf(content, caller)
            if isinstance(outcome, ErrorText):
                raise InvalidDocument(outcome)
            return replace(outcome, name=name)

    async def _pdf(self, content: bytes, caller: str) -> Outcome:
        key = caller, (await asyncio.to_thread(hashlib.sha256, content)).digest()
        if key not in self._cache:
            await self._read_in_turn(key, content)
        self._cache.move_to_end(key)
        return self._cache[key]

    async def _read_in_turn(self, key: tuple[str, bytes], content: bytes) -> None:
        if self._queued >= MAX_QUEUED:
            raise OutOfCapacity(f"{self._queued} PDFs are waiting to be read", "try again later", retry_after=RETRY_SECONDS)
        self._queued += 1
        try:
            async with self._turns:
                if key not in self._cache:  # Another request may have brought the same file meanwhile.
                    self._cache_outcome(key, await read_pdf(content))
        except InvalidDocument as error:
            self._cache_outcome(key, ErrorText.of(error))
        finally:
            self._queued -= 1

    def _cache_outcome(self, key: tuple[str, bytes], outcome: Outcome) -> None:
        if key in self._cache:
            return
        self._cache[key] = outcome
        self._cached_characters += _characters(outcome)
        while len(self._cache) > MAX_CACHED_FILES or self._cached_characters > MAX_CACHED_CHARACTERS:
            self._cached_characters -= _characters(self._cache.popitem(last=False)[1])


def _is_pdf(name: str, content: bytes, media_type: str) -> bool:
    """Return whether a file starts like a PDF or claims to be one. Some apps send a PDF's text under its name, as text."""
    has_suffix = name.lower().endswith(".pdf") and not media_type.startswith("text/")
    return PDF_START.match(content) is not None or media_type == PDF_TYPE or has_suffix


def _characters(outcome: Outcome) -> int:
    return len(outcome.text if isinstance(outcome, Document) else outcome)


@contextmanager
def _naming(name: str) -> Iterator[None]:
    try:
        yield
    except InvalidDocument as error:
        raise InvalidDocument(ErrorText.of(error).after(f"cannot read {name}")) from None


def decode_text(content: bytes) -> str:
    """Return the text of a file in UTF-8, UTF-16 or UTF-32, with LF as line end and none at its end. Raises InvalidDocument.

    So neither the encoding nor the line ends make a difference to the prompt.
    """
    if content.startswith(OFFICE_SIGNATURES):
        raise InvalidDocument("it is an office document or an archive", "export it as a PDF or as text")
    if len(content) > MAX_BYTES_PER_CHARACTER * MAX_CHARACTERS:
        raise too_much_text()
    try:
        text = decode(content).rstrip("\n")
    except NotText as error:
        raise InvalidDocument(str(error), SAVE_AS_UTF_8, "as a PDF") from None
    if len(text) > MAX_CHARACTERS:
        raise too_much_text()
    return text
