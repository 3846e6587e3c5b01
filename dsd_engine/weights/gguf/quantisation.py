"""The name of a GGUF file's quantisation, for display."""

from collections import Counter
from collections.abc import Iterable

from dsd_engine.weights.gguf.format import TENSOR_TYPES, TensorShape

FILE_TYPES = {
    0: "F32", 1: "F16", 2: "Q4_0", 3: "Q4_1", 7: "Q8_0", 8: "Q5_0", 9: "Q5_1", 10: "Q2_K", 11: "Q3_K_S", 12: "Q3_K_M",
    13: "Q3_K_L", 14: "Q4_K_S", 15: "Q4_K_M", 16: "Q5_K_S", 17: "Q5_K_M", 18: "Q6_K", 19: "IQ2_XXS", 20: "IQ2_XS", 21: "Q2_K_S",
    22: "IQ3_XS", 23: "IQ3_XXS", 24: "IQ1_S", 25: "IQ4_NL", 26: "IQ3_S", 27: "IQ3_M", 28: "IQ2_S", 29: "IQ2_M", 30: "IQ4_XS",
    31: "IQ1_M", 32: "BF16", 42: "F8_E4M3",
}  # fmt: skip
"""Values of `general.file_type`, from `llama_ftype` in llama.h."""


def quantisation_name(file_type: object, tensors: Iterable[TensorShape]) -> str:
    """Name the file type, or, if it is missing or unknown, the tensor type that holds the most bytes."""
    if isinstance(file_type, int) and file_type in FILE_TYPES:
        return FILE_TYPES[file_type]
    sizes = Counter[int]()
    for tensor in tensors:
        sizes[tensor.type] += tensor.nbytes
    return TENSOR_TYPES[sizes.most_common(1)[0][0]].name
