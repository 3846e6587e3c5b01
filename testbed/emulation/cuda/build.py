"""Compiles llama.cpp's CUDA backend for the CPU. It needs clang 19, and Linux on x86-64 with AVX2."""

import hashlib
import os
import re
import subprocess
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from testbed.emulation.cuda import translation

COMPILER = "clang++-19"
INCLUDE, RUNTIME = Path(__file__).with_name("include"), Path(__file__).with_name("runtime")
LIBRARY = "libllama-cuda.so"
NEIGHBOURS = "libggml.so", "libggml-base.so", "libggml-cpu.so", "libmtmd.so"
"""The libraries beside llama.cpp's that the result links to, if the build has them."""
CUDA_HEADERS = (
    "cuda", "cuda_runtime", "cuda_fp16", "cuda_bf16", "cuda_fp8", "cublas_v2", "cublasLt", "nvml", "cooperative_groups",
    "cooperative_groups/reduce",
)  # fmt: skip
CACHE_TYPES = "F16", "Q8_0", "Q4_0"
LEFT_OUT = re.compile(
    r"allreduce|fattn-tile|conv[23]d|conv-transpose|opt-step|cross-entropy|wkv|gla\.|snake|sleep"
    rf"|fattn-vec-instance-(?!({'|'.join(CACHE_TYPES).lower()})-\1\.)"
)
"""The files that no model of DSD needs on this card."""
FLAGS = (
    "-std=c++17", "-fPIC", "-fvisibility=hidden", "-w", "-Wno-c++11-narrowing", "-mavx2", "-mfma", "-mf16c",
    "-fno-strict-aliasing", "-fwrapv", "-fno-math-errno", "-DNDEBUG", "-D__CUDA_ARCH__=860", "-D__CUDA_ARCH_LIST__=860",
    "-DGGML_CUDA_USE_GRAPHS", "-DGGML_SCHED_MAX_COPIES=4", "-DGGML_BACKEND_BUILD", "-DGGML_BACKEND_SHARED", "-DGGML_SHARED",
    '-DGGML_CUDA_FA_QUANTS="emulated"',
)  # fmt: skip
ALIASES = {"threadIdx": "thread_index", "blockIdx": "block_index", "blockDim": "block_size", "gridDim": "grid_size"}
"""Kernels may take these for constants, while runtime/fibers.cpp writes them."""
STUB = '.text\n.globl {0}\n.hidden {0}\n{0}: lea 1f(%rip), %rdi; jmp abort_as_left_out\n1: .asciz "{0}"\n'


def build(ggml: Path, llama_cpp: Path, workshop: Path, folder: Path) -> Path:
    """Return a new library in `folder` that is the build `llama_cpp` with the emulated cards, for DSD_LLAMA_LIBRARY.

    `ggml` is that folder of its source. `workshop` keeps the objects, so a later call compiles only what has changed.
    """
    objects = compile_backend(ggml, workshop)
    (stubs := workshop / "left_out.s").write_text(_stubs_for(objects))
    libraries = [llama_cpp, *(path for name in NEIGHBOURS for path in llama_cpp.parent.glob(name))]
    aliases = [f"-Wl,--defsym={alias}={name}" for alias, name in ALIASES.items()]
    options = "-shared", f"-Wl,--no-undefined,--no-as-needed,-Bsymbolic,-rpath,{llama_cpp.parent}"
    subprocess.run([COMPILER, *options, *objects, stubs, *aliases, *libraries, "-o", folder / LIBRARY], check=True)
    return folder / LIBRARY


def has_cpu_flag(flag: str) -> bool:
    """Return whether this is Linux on a CPU that has the feature."""
    listing = Path("/proc/cpuinfo")
    return listing.exists() and flag in listing.read_text().split()


def own_files() -> list[Path]:
    """Return our files on which a build depends."""
    return sorted([Path(__file__), Path(translation.__file__), *INCLUDE.iterdir(), *RUNTIME.iterdir()])


def compile_backend(ggml: Path, workshop: Path) -> list[Path]:
    """Return the objects of ggml-cuda and then those of the runtime, which registers it once its statics exist."""
    source = workshop / "ggml-cuda"
    _write_source(ggml / "src" / "ggml-cuda", source)
    includes = [f"-I{path}" for path in (source / "include", workshop, ggml / "include", ggml / "src")]
    flags = [*FLAGS, *_flash_attention_flags(ggml), *includes]
    headers = _text_of([*source.glob("include/*.h"), *source.glob("*.cuh")])

    def compiled(path: Path, *options: str | Path, also_read: str = "") -> Path:
        key = hashlib.sha256(repr((path.read_text(), headers, also_read, flags, options)).encode()).hexdigest()[:12]
        target = workshop / f"{path.stem}-{key}.o"
        if not target.exists():
            subprocess.run([COMPILER, *flags, *options, "-c", path, "-o", target], check=True)
        return target

    common = compiled(source / "common.cuh", "-O1", "-Xclang", "-fno-pch-timestamp", "-xc++-header")
    instances = [path for path in source.glob("template-instances/*.cu") if "\nDECL_" in path.read_text()]
    units = sorted(path for path in [*source.glob("*.cu"), *instances] if not LEFT_OUT.match(path.name))
    runtime_headers = _text_of([*RUNTIME.glob("*.h")])
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        runtime = pool.map(lambda path: compiled(path, "-O2", also_read=runtime_headers), sorted(RUNTIME.glob("*.cpp")))
        kernels = pool.map(lambda path: compiled(path, "-O1", "-include-pch", common, "-xc++"), units)
        return [*kernels, *runtime]


def _write_source(original: Path, source: Path) -> None:
    files = [path for path in original.rglob("*") if path.suffix in (".cu", ".cuh", ".h")]
    texts = {str(path.relative_to(original)): translation.translate(path.name, path.read_text()) for path in files}
    texts |= {f"include/{name}.h": '#include "api.h"\n' for name in CUDA_HEADERS}
    # Without their comments, an edit of one compiles nothing.
    texts |= {f"include/{path.name}": re.sub(r"\s*//.*", "", path.read_text()) for path in INCLUDE.glob("*.h")}
    for name, text in texts.items():
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        (source / name).write_text(text)


def _flash_attention_flags(ggml: Path) -> list[str]:
    """Say for each pair of a key's and a value's type whether it is built, as ggml's CMake files do."""
    [listed] = re.findall(r"set\(FA_TYPES (.*)\)", (ggml / "cmake" / "common.cmake").read_text())
    types = listed.upper().split()
    return [f"-DGGML_CUDA_FA_{key}_{value}={int(key == value and key in CACHE_TYPES)}" for key in types for value in types]


def _text_of(paths: Sequence[Path]) -> str:
    return "".join(path.read_text() for path in sorted(paths))


def _stubs_for(objects: Sequence[Path]) -> str:
    """Return assembly in which each function of ggml that is left out aborts with its name."""

    def symbols(kind: str) -> set[str]:
        return set(subprocess.check_output(["nm", "--just-symbols", kind, *objects], text=True).split())

    missing = symbols("--undefined-only") - symbols("--defined-only")
    stubs = [STUB.format(name) for name in sorted(missing) if re.match(r"_Z\d.*(ggml|mul_mat)", name)]
    return "".join(stubs) + '.section .note.GNU-stack,""\n'
