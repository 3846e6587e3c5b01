"""The `rig` fixture, and spans and in-process nodes on its virtual cards."""

import shutil
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from dsd_core.planning.memory.workload import Workload
from dsd_engine.llama_cpp.head_source import find_head
from dsd_engine.llama_cpp.runtime import GgufRuntime
from dsd_engine.llama_cpp.source import find
from dsd_engine.llama_cpp.span import LlamaSpan
from testbed.emulation.virtual_gpu.machine import Machine
from testbed.emulation.virtual_gpu.rig import Rig, open_rig


@pytest.fixture(scope="session")
def session_rig(default_library: Path | None) -> Iterator[Rig]:
    pytest.importorskip("xllamacpp", reason="llama.cpp is not installed")
    if sys.platform != "linux" or not shutil.which("cc"):
        pytest.skip("the virtual GPU needs Linux and a C compiler")
    with open_rig(default_library) as rig:
        yield rig


@pytest.fixture
def rig(session_rig: Rig) -> Iterator[Rig]:
    """The rig, whose machines last for one test."""
    yield session_rig
    session_rig.remove_machines()


class Planned:
    """A model whose spans are laid out for `sessions` of `context` tokens. `InProcessSwarm.start` takes it for a `TinyModel`.

    Load it within `Machine.entered`. Speeds are the planner's defaults, since none is measured.
    """

    def __init__(self, path: Path, context: int = 32_768, sessions: int = 1) -> None:
        self.source = find(str(path))
        self._workload = Workload(context, sessions, 1, self.source.shape.max_positions)

    def __str__(self) -> str:
        return self.source.name

    def runtime(self, device: str = "auto") -> GgufRuntime:
        runtime = self.source.runtime(device)
        if head := find_head(None, self.source, runtime.cutter):
            runtime = runtime.with_head(head)
        return runtime.planned(runtime.machine, self._workload)


@contextmanager
def span_on(machine: Machine, model: Path, layers: range, context: int = 32_768, sessions: int = 1) -> Iterator[LlamaSpan]:
    """Load a span as a node on `machine` would."""
    with machine.entered(), closing(Planned(model, context, sessions).runtime().load(layers)) as span:
        yield span
