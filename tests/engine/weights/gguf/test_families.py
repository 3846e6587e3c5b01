"""For each supported family, split spans give the unsplit model's logits on llama.cpp."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from dsd_engine.weights.gguf.families import FAMILIES
from testbed.processes import spawn
from tests.engine.weights.gguf.tiny_models import ALL, SINCE_1_0, SLOW, TINY

pytestmark = pytest.mark.scaled("gguf")

ROOT = Path(__file__).resolve().parents[4]


class Chains:
    """The process that compares (`chain_process.py`), started anew when the library has ended it."""

    def __init__(self, folder: Path) -> None:
        self._folder, self._cleanup = folder, ExitStack()
        self._process: subprocess.Popen[str] | None = None

    def compare(self, family: str) -> dict[str, float] | str:
        process = self._process = self._process or self._start()
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.write(f"{family}\n")
        process.stdin.flush()
        if answer := process.stdout.readline():
            return json.loads(answer)  # type: ignore[no-any-return]
        self.close()
        return "the library ended its process"

    def close(self) -> None:
        self._cleanup.close()
        self._process = None

    def _start(self) -> subprocess.Popen[str]:
        environment = os.environ | {"HF_HOME": str(self._folder), "OMP_NUM_THREADS": "1", "GGML_NO_BACKTRACE": "1"}
        command = [sys.executable, "-m", "tests.engine.weights.gguf.chain_process", str(self._folder)]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        return self._cleanup.enter_context(spawn(command, stop=None, cwd=ROOT, env=environment, **pipes))


@pytest.fixture(scope="module")
def chains(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Chains]:
    pytest.importorskip("xllamacpp", reason="llama.cpp is not installed")
    chains = Chains(tmp_path_factory.mktemp("families"))
    yield chains
    chains.close()


@pytest.mark.faults("gguf")
@pytest.mark.parametrize("family", [*TINY, "qwen35-mtp"])
def test_split_spans_give_the_unsplit_models_logits(chains: Chains, family: str) -> None:
    differences = chains.compare(family)
    assert isinstance(differences, dict), differences
    assert max(differences.values()) <= ALL[family].deviation, differences


def test_each_family_is_tested() -> None:
    assert {tiny.architecture or name for name, tiny in {**TINY, **SLOW, **SINCE_1_0}.items()} == set(FAMILIES)
