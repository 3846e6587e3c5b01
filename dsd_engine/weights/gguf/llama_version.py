"""The versions of llama.cpp, as far as they decide which models load."""

import re
from typing import NamedTuple


class LlamaVersion(NamedTuple):
    major: int
    minor: int

    @classmethod
    def of(cls, build: str) -> "LlamaVersion":
        """Return the version in a `Library.build` or `Release.llama`. A build that has only a commit hash precedes all."""
        found = re.match(r"(?:llama\.cpp )?(\d{1,4})\.(\d{1,4})\.", build)
        return cls(int(found[1]), int(found[2])) if found else ANY_VERSION

    def __str__(self) -> str:
        return f"{self.major}.{self.minor}"


ANY_VERSION = LlamaVersion(0, 0)
V1_0 = LlamaVersion(1, 0)
