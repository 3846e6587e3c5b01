"""The `/image` command of `dsd-client chat`: the images that wait for the next message."""

import os
from collections.abc import Callable

from dsd_client.images.files import MAX_IMAGES, InvalidImage, image_part
from dsd_client.terminal.typed_paths import is_image_name, split_paths


class Attachments:
    """The `data:` URLs of the images for the next message."""

    def __init__(self, note: Callable[[str], None], refuse: Callable[[str], None]) -> None:
        self._note = note
        self._refuse = refuse
        self.urls: list[str] = []

    def add(self, line: str) -> str:
        """Attach the files that `line` starts with, and return the message after them, or "" if there is nothing to send."""
        paths, message = split_paths(line)
        if not paths:
            self._refuse(f"There is no file {line}; write /image PATH." if line else "Name a file: /image PATH")
            return ""
        if len(self.urls) + len(paths) > MAX_IMAGES:
            self._refuse(f"A message can have at most {MAX_IMAGES} images.")
            return ""
        try:
            self.urls += [image_part(path)["image_url"]["url"] for path in paths]
        except InvalidImage as error:
            self._refuse(f"{error}.")
            return ""
        if not message:
            self._note(f"Attached {', '.join(map(os.path.basename, paths))} to your next message.")
        return message


def starts_with_dragged_image(line: str) -> bool:
    """Return whether `line` starts with the absolute path of an image, as a file that was dragged into the terminal does."""
    paths, _ = split_paths(line)
    return bool(paths) and os.path.isabs(paths[0]) and is_image_name(paths[0])
