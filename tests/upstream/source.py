"""A folder with llama.cpp's source: its version, the names that DSD looks for in it, and its build."""

import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path

from dsd_core.errors import UsageError
from dsd_engine.llama_cpp.native.installed_build import LIBRARY_NAME
from dsd_engine.llama_cpp.native.layouts import RELEASES, Release
from dsd_engine.llama_cpp.worker import expert_cache, silent_failures
from dsd_engine.llama_cpp.worker.idle_head import LOGITS
from dsd_engine.llama_cpp.worker.pass_tensors import POSITIONS
from dsd_engine.weights.gguf.families import FAMILIES
from dsd_engine.weights.gguf.llama_version import ANY_VERSION, V1_0, LlamaVersion
from tests.engine.weights.gguf.tiny_models import ALL

PARTS = ("COMMON", "TESTS", "TOOLS", "EXAMPLES", "SERVER", "APP")
"""The parts of llama.cpp that the checks do not load."""
CMAKE_SETTINGS = "cmake_language(DEFER CALL target_compile_options ggml-cpu PRIVATE -O2)"
"""Unoptimised kernels would round a row differently depending on its place in the batch."""
GPU_LOG_LINES = (
    ("ggml/src/ggml-metal", "GGML_LOG_ERROR", silent_failures.FAILED_COMMAND_BUFFER, ANY_VERSION),
    ("src", "LLAMA_LOG_INFO", expert_cache.COUNTS, V1_0),
)
"""The lines that DSD reads and no CPU prints: their folder, their macro, DSD's pattern, and the first version with them."""
CONVERSION = re.compile(r"%[-\d.]*[lz]*[a-z]")
"""A placeholder of printf."""
FROM_FIRST_ERROR = re.compile(r"^.*\berror\b(?s:.*)", re.IGNORECASE | re.MULTILINE)
"""A build's output without the warnings that precede its first error."""


def architecture_of(tiny_model: str) -> str:
    return ALL[tiny_model].architecture or tiny_model


class Source:
    def __init__(self, folder: Path) -> None:
        """`folder` is a checkout, or an unpacked llama-cpp-python. Raises UsageError if it is neither."""
        roots = [root for root in (folder, folder / "vendor" / "llama.cpp") if (root / "include" / "llama.h").is_file()]
        if not roots:
            raise UsageError(f"{folder} has no include/llama.h", "name the folder of llama.cpp's source")
        self.root = roots[0].resolve()

    def text(self, path: str) -> str:
        """Return the content of a file, or "" if this release lacks it."""
        file = self.root / path
        return file.read_text("utf-8", errors="replace") if file.is_file() else ""

    @cached_property
    def versions(self) -> tuple[str, str]:
        """The results of `llama_version()` and `ggml_version()` in its archives."""
        return f"{self._version('CMakeLists.txt', 'LLAMA')}-dev", self._version("ggml/CMakeLists.txt", "GGML")

    @property
    def listed_release(self) -> Release | None:
        return next((release for release in RELEASES if (release.llama, release.ggml) == self.versions), None)

    @property
    def release(self) -> Release:
        """The release whose layouts and quirks are tried: its own, or else the newest."""
        return self.listed_release or RELEASES[-1]

    @cached_property
    def architectures(self) -> list[str]:
        return sorted(set(re.findall(r'\{\s*LLM_ARCH_\w+,\s*"([\w.-]+)"\s*\}', self.text("src/llama-arch.cpp"))))

    def missing_names(self) -> Iterator[str]:
        """Yield a failure for each architecture, graph tensor and log line that DSD uses and the source lacks."""
        if missing := sorted(FAMILIES.keys() - self.architectures):
            yield f"these architectures are missing: {', '.join(missing)}"
        code = self._code_in("src")
        names = {LOGITS.decode(), POSITIONS.decode()}
        for family in (family for name, family in FAMILIES.items() if name not in missing):
            names |= {family.entry, family.exit, family.layer_output, *(family.merged_streams or ())}
        for stem in sorted({name.partition("-")[0] for name in names if name}):  # llama.cpp appends the layer's index.
            if f'"{stem}"' not in code:
                yield f"no graph tensor is named {stem}"
        for folder, macro, pattern, since in GPU_LOG_LINES:
            is_used = LlamaVersion.of(self.release.llama) >= since
            if is_used and not any(map(pattern.search, self._log_lines(folder, macro))):
                yield f"no {macro} in {folder} matches {pattern.pattern.decode()}"

    def build(self, directory: Path) -> Path:
        """Compile the library, unoptimised but for its CPU kernels, and return its path. Raises UsageError if that fails."""
        if not shutil.which("cmake"):
            raise UsageError("compiling llama.cpp needs cmake", "install it, or name a build of this source with LIBRARY=FILE")
        settings = directory / "optimise_kernels.cmake"
        settings.write_text(CMAKE_SETTINGS)
        defines = {f"LLAMA_BUILD_{part}": "OFF" for part in PARTS}
        defines |= {"BUILD_SHARED_LIBS": "ON", "CMAKE_BUILD_TYPE": "Release", "CMAKE_CXX_FLAGS_RELEASE": "-DNDEBUG"}
        defines["CMAKE_PROJECT_llama.cpp_INCLUDE"] = str(settings)
        configure = ["-S", self.root, "-B", directory, *(f"-D{name}={value}" for name, value in defines.items())]
        for arguments in (configure, ["--build", directory, "--target", "llama", "--parallel", str(os.cpu_count())]):
            done = subprocess.run(["cmake", *arguments], capture_output=True, text=True, errors="replace")
            if done.returncode:
                first_error = FROM_FIRST_ERROR.search(done.stderr)
                reason = " ".join((first_error[0] if first_error else done.stderr).split())[:300]
                raise UsageError(f"llama.cpp does not compile ({reason})", "name a build of this source with LIBRARY=FILE")
        return directory / "bin" / LIBRARY_NAME

    def _log_lines(self, folder: str, macro: str) -> list[bytes]:
        """Return an example of each line that a macro logs, with 1 for every value."""
        formats = re.findall(rf'{macro}\(\s*"(.*?)"', self._code_in(folder))
        return [CONVERSION.sub("1", text.replace("%%", "")).encode() for text in formats]

    def _code_in(self, folder: str) -> str:
        files = (file for file in (self.root / folder).rglob("*") if file.suffix in (".cpp", ".m"))
        return "".join(file.read_text("utf-8", errors="replace") for file in files)

    def _version(self, path: str, project: str) -> str:
        numbers = re.findall(rf"set\({project}_VERSION_(?:MAJOR|MINOR|PATCH) (\d+)\)", self.text(path))
        return ".".join(numbers) or "unnamed"
