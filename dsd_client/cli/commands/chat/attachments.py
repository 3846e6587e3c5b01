"""The `/file` and `/image` commands of `dsd-client chat`: the attachments that wait for the next message."""

import asyncio
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from dsd_client.chat.documents.extractor import Extractor
from dsd_client.chat.documents.files import Document, clean_name, read_file
from dsd_client.cli.terminal.keyboard import Keyboard
from dsd_client.cli.terminal.typed_paths import is_image_name, split_paths
from dsd_client.processing.images.files import MAX_IMAGES, image_part
from dsd_core.errors import DsdError, UsageError


@dataclass(frozen=True, slots=True)
class Attachments:
    """The attachments of a message."""

    images: Sequence[str] = ()
    """The `data:` URLs of the images."""
    documents: Sequence[Document] = ()


class NextAttachments:
    """Collects the attachments of the next message in `waiting`."""

    def __init__(self, note: Callable[[str], None], keyboard: Keyboard) -> None:
        self._note = note
        self._keyboard = keyboard
        self._extractor = Extractor()
        self.waiting = Attachments()

    def take(self) -> Attachments:
        taken, self.waiting = self.waiting, Attachments()
        return taken

    def add(self, command: str, line: str, require_vision: Callable[[], None]) -> str:
        """Attach the files that `line` starts with, and return the message after them, or "" if there is nothing to send.

        `command` is "/file" or "/image". `require_vision` raises UsageError if the model takes no images.
        """
        paths, message = split_paths(line, is_image_name if command == "/image" else _has_suffix)
        images = [path for path in paths if command == "/image" or is_image_name(path)]
        try:
            if images or command == "/image":
                require_vision()
            if not line:
                raise UsageError("Name a file", f"write {command} PATH")
            if not paths:
                raise UsageError(f"There is no file {line}", f"write {command} PATH")
            if len(self.waiting.images) + len(images) > MAX_IMAGES:
                raise UsageError(f"A message can have at most {MAX_IMAGES} images")
            urls = [image_part(path)["image_url"]["url"] for path in images]
            documents = [self._read(path) for path in paths if path not in images]
        except DsdError as error:
            self._keyboard.report_failure(f"{error}.", error.exit_code)
            return ""
        except KeyboardInterrupt:
            if self._keyboard.is_script:
                raise
            self._note("[stopped]")
            return ""
        self.waiting = Attachments([*self.waiting.images, *urls], [*self.waiting.documents, *documents])
        if not message or documents:  # A word of the message may have named a file, which the user should notice.
            self._note(f"Attached {', '.join(map(os.path.basename, paths))} to your {'' if message else 'next '}message.")
        for document in documents:
            for warning in document.named_warnings:
                self._note(warning)
        return message

    def _read(self, path: str) -> Document:
        return asyncio.run(self._extractor.extract(clean_name(os.path.basename(path)), read_file(path)))


def dragged_file_command(line: str, takes_images: Callable[[], bool]) -> str | None:
    """Return the command that `line` stands for if it starts with an absolute path, as a dragged file does, or else None.

    Only images and PDFs count. A question that starts with the path of a key or a log must not send that file to the swarm.
    """
    paths, _ = split_paths(line)
    if not paths or not os.path.isabs(paths[0]):
        return None
    if is_image_name(paths[0]):
        return "/image" if takes_images() else None
    return "/file" if paths[0].lower().endswith(".pdf") else None


def _has_suffix(path: str) -> bool:
    return bool(os.path.splitext(path)[1])
