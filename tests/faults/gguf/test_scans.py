"""A batch job leaves a conversation whole on stages of the pinned wheel, and of llama.cpp 1.0."""

import pytest

from dsd_engine.llama_cpp.native import library
from tests.faults.gguf.source_build import library_1_0
from tests.node.stage.test_scans import (  # noqa: F401
    test_a_conversation_stays_in_the_memory_of_two_stages,
    test_a_conversation_stays_on_the_disks_of_two_stages_across_restarts,
)

pytestmark = pytest.mark.rotating


@pytest.fixture(autouse=True, params=["the wheel", "1.0"])
def each_library(request, monkeypatch):
    path = library_1_0() if request.param == "1.0" else library.packaged_libraries()[0]
    monkeypatch.setenv(library.VARIABLE, str(path))
