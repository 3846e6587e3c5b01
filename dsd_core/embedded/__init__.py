"""The small pair of models that ships with the project, so that it answers without a network.

`README.md` beside this file is its model card. Importing this package loads neither torch nor transformers.
"""

from pathlib import Path
from typing import Final

TARGET: Final = Path(__file__).parent / "target"
DRAFTER: Final = Path(__file__).parent / "drafter"
TARGET_NAME: Final = "dsd-embedded"
DRAFTER_NAME: Final = "dsd-embedded-drafter"
DIRECTORIES: Final = {TARGET_NAME: TARGET, DRAFTER_NAME: DRAFTER}
"""Directories of the toy models, by the names that they have on every machine."""


def name_of(model: str) -> str:
    """A model's name; that of the pair's own where it is one of their directories."""
    return next((name for name, directory in DIRECTORIES.items() if model == str(directory)), model)
