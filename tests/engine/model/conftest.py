"""These tests use the tiny checkpoints of the PyTorch backend's tests."""

from tests.engine.pytorch.conftest import (  # noqa: F401
    family,
    llama,
    make_tiny,
    one_thread,
    open_session,
    quiet_transformers,
    saved_families,
    tiny,
    tokens,
)
