"""Describes what a model loses on the fallback: the wheel, or any other build of llama.cpp before 1.0.

With 1.0 on CUDA, Metal and CPUs, a pass reads only the KV cache of its own conversations. Models with latent or sparse
attention still read all of it, as does CUDA with q8_0. As long as 512 MiB of each GPU stay free, a stage on 1.0 also takes some
memory beyond its plan, so that a head's taps do not pause the GPU, and copies of recurrent states avoid host memory.
"""

from dsd_engine.llama_cpp.native.layouts import RELEASES
from dsd_engine.weights.gguf.families import FAMILIES, UNLISTED, WITHOUT_KV_ROWS
from dsd_engine.weights.gguf.llama_version import V1_0, LlamaVersion

REPLAY = "a hybrid computes its accepted tokens again after each rejected draft"
SHARED_CELLS = "concurrent long conversations slow each other down"
REMEDY = "`dsd setup` installs 1.0, or says why it cannot"


def is_fallback(build: str) -> bool:
    """Return whether a `Library.build` names a release before 1.0. It may be any text of a peer's."""
    releases = (release for release in RELEASES if LlamaVersion.of(release.llama) < V1_0)
    return any(build.split()[:2] == ["llama.cpp", release.llama] for release in releases)


def fallback_cost(architecture: str) -> str:
    """Return what the fallback costs a model of a GGUF architecture, or any model if that is ""."""
    if not architecture:
        return f"the newest architectures do not load, {REPLAY}, and {SHARED_CELLS}"
    family = FAMILIES.get(architecture, UNLISTED)
    if family.min_version >= V1_0:
        return "this model does not load"
    costs = [REPLAY] if family.is_recurrent else []
    if architecture not in WITHOUT_KV_ROWS:
        costs.append(SHARED_CELLS)
    return ", and ".join(costs) or "this model loses nothing but the newer kernels"


def fallback_note(build: str, architecture: str) -> str:
    """Return a line that says that `build` is the fallback, and what that costs. It is "" for any other build."""
    if not is_fallback(build):
        return ""
    return f"{build} is the fallback for llama.cpp 1.0, so {fallback_cost(architecture)}; {REMEDY}"
