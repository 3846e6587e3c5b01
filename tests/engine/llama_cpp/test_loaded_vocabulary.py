"""The worker that holds a tokenizer."""

import ctypes as C
from pathlib import Path
from types import SimpleNamespace

from dsd_engine.llama_cpp.native.layouts import RELEASES
from dsd_engine.llama_cpp.worker.loaded_vocabulary import LoadedVocabulary


def test_a_tokenizer_is_loaded_with_an_empty_list_of_gpus() -> None:
    """Given no list at all, llama.cpp opens every GPU."""
    lists = []

    def load(path: bytes, params: C.Structure) -> int:
        lists.append(params.devices and [C.c_void_p.from_address(params.devices).value])
        return 1

    calls = SimpleNamespace(declare=len, llama_model_default_params=RELEASES[-1].model_params, llama_model_load_from_file=load)
    LoadedVocabulary(SimpleNamespace(calls=calls))._open(Path("model.gguf"))
    assert lists == [[None]]
