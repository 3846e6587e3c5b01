"""The restriction of BLAS, on a fake device. tests/faults/gguf/test_blas_build.py measures a real build."""

import ctypes as C
from pathlib import Path
from types import SimpleNamespace

import pytest

from dsd_engine.llama_cpp.native.devices import ACCELERATOR
from dsd_engine.llama_cpp.native.layouts import RELEASES
from dsd_engine.llama_cpp.native.library import Library
from dsd_engine.llama_cpp.native.private_abi import DEVICE_REGISTRY, SUPPORTS_OP
from dsd_engine.llama_cpp.worker.blas import SupportsOp, restrict_blas

REGISTRY = 0xB1A5
MLP, LM_HEAD, DECODE = 1, 2, 3
SHAPES = {MLP: (32, 12_288), LM_HEAD: (32, 151_936), DECODE: (1, 12_288)}
"""The [rows, features] of each tensor handle."""


class Blas:
    def __init__(self):
        self.unloaded = []
        self._supports_op = SupportsOp(lambda device, tensor: SHAPES[tensor][0] >= 32)
        self.device = (C.c_void_p * (DEVICE_REGISTRY + 1))()
        self.device[SUPPORTS_OP], self.device[DEVICE_REGISTRY] = C.cast(self._supports_op, C.c_void_p), REGISTRY
        calls = SimpleNamespace(
            declare=lambda signatures: None,
            ggml_backend_dev_count=lambda: 1,
            ggml_backend_dev_get=lambda index: C.addressof(self.device),
            ggml_backend_dev_type=lambda device: ACCELERATOR,
            ggml_backend_dev_backend_reg=lambda device: REGISTRY,
            ggml_backend_unload=self.unloaded.append,
            ggml_nrows=lambda tensor: SHAPES[tensor][0],
            ggml_nelements=lambda tensor: SHAPES[tensor][0] * SHAPES[tensor][1],
        )
        self.library = Library(Path(), RELEASES[0], calls)

    def supported(self):
        return [tensor for tensor in SHAPES if SupportsOp(self.device[SUPPORTS_OP])(C.addressof(self.device), tensor)]


def test_restricted_blas_computes_the_layers_but_not_the_lm_head():
    blas = Blas()
    assert blas.supported() == [MLP, LM_HEAD]
    restrict_blas(blas.library, 12_288)
    assert (blas.supported(), blas.unloaded) == ([MLP], [])


@pytest.mark.parametrize(("max_features", "registry"), [(0, REGISTRY), (12_288, 1)], ids=["unwanted", "unknown layout"])
def test_blas_is_unloaded_if_it_is_not_restricted(max_features, registry):
    blas = Blas()
    blas.device[DEVICE_REGISTRY] = registry
    before = bytes(blas.device)
    restrict_blas(blas.library, max_features)
    assert (blas.unloaded, bytes(blas.device)) == ([REGISTRY], before)
