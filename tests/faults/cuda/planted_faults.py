"""Uses ggml's CUDA backend rightly, or with one fault: `python -m tests.faults.cuda.planted_faults [FAULT]`.

It doubles a number until CUDA replays the graph, then triples it, and prints the result.
"""

import ctypes as C
import os
import resource
import sys

from dsd_engine.llama_cpp.native import library
from dsd_engine.llama_cpp.native.layouts import InitParams, Tensor
from dsd_engine.llama_cpp.native.private_abi import Graph

P, SIZE = C.c_void_p, C.c_size_t
F32, FLOAT_BYTES, NUMBER = 0, 4, 7.0
SIGNATURES = {
    "ggml_init": (P, InitParams),
    "ggml_new_tensor_1d": (P, P, C.c_int, C.c_int64),
    "ggml_scale": (P, P, P, C.c_float),
    "ggml_new_graph": (P, P),
    "ggml_build_forward_expand": (None, P, P),
    "ggml_backend_cuda_init": (P, C.c_int),
    "ggml_backend_cuda_host_buffer_type": (P,),
    "ggml_backend_alloc_ctx_tensors": (P, P, P),
    "ggml_backend_buft_alloc_buffer": (P, P, SIZE),
    "ggml_backend_buffer_get_base": (P, P),
    "ggml_backend_tensor_set": (None, P, P, SIZE, SIZE),
    "ggml_backend_tensor_get_async": (None, P, P, P, SIZE, SIZE),
    "ggml_backend_graph_compute_async": (C.c_int, P, P),
    "ggml_backend_synchronize": (None, P),
}


def main(fault=""):
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    ggml = C.CDLL(os.environ[library.VARIABLE])
    for name, (result, *arguments) in SIGNATURES.items():
        function = getattr(ggml, name)
        function.restype, function.argtypes = result, arguments

    backend, context = ggml.ggml_backend_cuda_init(0), ggml.ggml_init(InitParams(1 << 20, None, True))
    number = ggml.ggml_new_tensor_1d(context, F32, 1)
    product, graph = ggml.ggml_scale(context, number, 2), ggml.ggml_new_graph(context)
    ggml.ggml_build_forward_expand(graph, product)
    ggml.ggml_backend_alloc_ctx_tensors(context, backend)
    ggml.ggml_backend_tensor_set(number, C.byref(C.c_float(NUMBER)), 0, FLOAT_BYTES)
    pinned = ggml.ggml_backend_buft_alloc_buffer(ggml.ggml_backend_cuda_host_buffer_type(), FLOAT_BYTES)
    result = C.c_float.from_address(ggml.ggml_backend_buffer_get_base(pinned))

    def launch(graph_id):
        Graph.from_address(graph).uid = graph_id
        ggml.ggml_backend_graph_compute_async(backend, graph)
        ggml.ggml_backend_tensor_get_async(backend, product, C.byref(result), 0, FLOAT_BYTES)

    for _ in range(3):
        launch(graph_id=1)
        ggml.ggml_backend_synchronize(backend)

    C.c_float.from_address(product + Tensor.op_params.offset).value = 3
    launch(graph_id=1 if fault == "reused-id" else 2)
    if fault != "dropped-wait":
        ggml.ggml_backend_synchronize(backend)
    if fault == "host-read":
        result = C.c_float.from_address(Tensor.from_address(product).data)
    print(result.value)


if __name__ == "__main__":
    main(*sys.argv[1:])
