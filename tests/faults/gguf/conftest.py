"""The fixtures of `tests/client`, with GGUF models in place of safetensors."""

from tests.client.conftest import clients, other_files, swarms  # noqa: F401
from tests.conftest import four_stages, two_stages  # noqa: F401  # anew, with another target
from tests.gguf_swarm.conftest import (  # noqa: F401
    drafter,
    far,
    folder,
    one_stage,
    original,
    passes_of_whole_blocks,
    prompt,
    target,
)
