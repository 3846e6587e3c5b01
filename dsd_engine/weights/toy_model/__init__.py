"""The toy target and drafter that ship with DSD, so that it works offline.

`README.md` in this directory is their model card. Importing this package loads neither torch nor transformers.
`word_problems.py` has the synthetic problems on which `testbed/training/` trains them.
"""

from pathlib import Path
from typing import Final

TARGET: Final = Path(__file__).parent / "target"
DRAFTER: Final = Path(__file__).parent / "drafter"
TARGET_NAME: Final = "dsd-embedded"
DRAFTER_NAME: Final = "dsd-embedded-drafter"
DIRECTORIES: Final = {TARGET_NAME: TARGET, DRAFTER_NAME: DRAFTER}
"""The directories of the toy models, by their machine-independent names."""
HEAD: Final = Path(__file__).parent / "head" / "eagle3-Q8_0.gguf"
HEAD_NAME: Final = "dsd-embedded-eagle3"
"""The target's EAGLE-3 draft head. It needs the llama.cpp backend, which a name such as `dsd-embedded:F16` selects."""


def name_of(model: str) -> str:
    """Return the embedded model's name if `model` is its directory, and otherwise `model` unchanged."""
    return next((name for name, directory in DIRECTORIES.items() if model == str(directory)), model)


def is_embedded(name: str) -> bool:
    """Return whether a model's name, with or without a quantisation, is that of a model that comes with DSD."""
    return name.partition(":")[0] in DIRECTORIES
