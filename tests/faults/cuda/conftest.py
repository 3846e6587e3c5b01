import pytest

from dsd_engine.llama_cpp.ipc.process import gpus_of
from dsd_engine.llama_cpp.source import find
from dsd_engine.weights.gguf import span_files
from testbed.emulation.cuda.cards import Cards
from testbed.emulation.cuda.miniature import write_miniature
from tests.engine.weights.gguf.tiny_models import HEAD_SIZE_VARIABLE
from tests.faults.cuda.cuda_build import cuda_library
from tests.faults.gguf.source_build import compiled_library


@pytest.fixture(scope="session")
def backend():
    return cuda_library()


@pytest.fixture(scope="module", autouse=True)
def real_head_size():
    """CUDA has flash attention only for the head sizes of real models."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(HEAD_SIZE_VARIABLE, "64")
        yield


@pytest.fixture(scope="module")
def gpu(backend, tmp_path_factory):
    """The device of an emulated card that a whole file uses, for the tests that Vulkan shares."""
    with Cards(tmp_path_factory.mktemp("gpu") / "card", backend).entered():
        [device] = gpus_of(backend)
        yield device


@pytest.fixture
def card(backend, tmp_path, monkeypatch):
    """One emulated card, which the test's workers and nodes have as the device `cuda`."""
    monkeypatch.setattr(span_files, "root", lambda: tmp_path / "spans")
    with Cards(tmp_path / "card", backend).entered() as card:
        yield card


@pytest.fixture(scope="session")
def miniature(tmp_path_factory):
    return find(str(write_miniature(tmp_path_factory.mktemp("miniature") / "miniature.gguf", compiled_library())))
