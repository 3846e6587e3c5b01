"""Swarms of GGUF models.

What `tests/client` shows of one engine holds for the other: a little of it is called here, all of it in `tests/faults/gguf`.
"""

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
import pytest_asyncio

from dsd_core.speculation.prefix_hashes import BLOCK
from dsd_engine.weights.gguf import span_files
from tests.client.conftest import far, prompt  # noqa: F401  # fixtures
from tests.conftest import InProcessSwarm, TinyModel, one_stage  # noqa: F401  # anew, with the target below
from tests.engine.weights.gguf.twin import Twin

pytest.importorskip("xllamacpp", reason="llama.cpp is not installed")


@pytest.fixture(scope="session")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Yield the folder of the models, and of the span files that are cut from them."""
    folder = tmp_path_factory.mktemp("twins")
    root, usual = span_files.root, span_files.root()
    with pytest.MonkeyPatch.context() as patch:
        # This outlasts the tests of this folder. A later one that sets HF_HOME must get its own span files.
        patch.setattr(span_files, "root", lambda: folder / "spans" if root() == usual else root())
        yield folder


@pytest.fixture(scope="session")
def original(target: TinyModel) -> TinyModel:
    """The target in safetensors."""
    return target


@pytest.fixture(scope="session")
def target(target: TinyModel, folder: Path) -> Twin:
    """With the weights and the tokenizer of the safetensors one."""
    return Twin.of(target, folder / "target.gguf")


@pytest.fixture(scope="session")
def drafter(drafter: TinyModel, folder: Path) -> Twin:
    """A fine-tune of the target, as it were."""
    return Twin.of(drafter, folder / "drafter.gguf")


@pytest_asyncio.fixture(scope="session", loop_scope="session")
async def three_stages(target: Twin) -> AsyncIterator[InProcessSwarm]:
    swarm = InProcessSwarm()
    for layers in (range(1), range(1, 3), range(3, 4)):
        await swarm.start(target, layers)
    yield swarm
    await swarm.stop()


@pytest.fixture
def passes_of_whole_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fix the size of prefill passes, which otherwise follows the host's speed. A hybrid's checkpoints lie between them."""
    monkeypatch.setattr("dsd_node.stage.chunked_prefill.prefill_budget", lambda *_: 2 * BLOCK)
