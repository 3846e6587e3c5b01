"""The pairs of models that are measured, and how their GGUF files are made."""

import shutil
import subprocess
import sys
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from dsd_core.errors import UsageError
from dsd_engine.weights.gguf.conversion.file import convert
from dsd_engine.weights.gguf.format import read_header
from dsd_engine.weights.gguf.hub import HubFiles

PUBLISHER = "HuggingFaceTB"


@dataclass(frozen=True, slots=True)
class Pair:
    """A target and its draft model."""

    target: str
    drafter: str

    def __str__(self) -> str:
        names = [Path(name).name.removesuffix(".gguf") for name in (self.target, self.drafter)]
        return " drafted by ".join(names).replace("-Instruct-", " ")


PAIRS = {
    "main": Pair("SmolLM2-1.7B-Instruct-Q4_K_M", "SmolLM2-135M-Instruct-Q8_0"),
    "untuned": Pair("SmolLM2-1.7B-Instruct-Q8_0", "SmolLM2-360M-Instruct-Q8_0"),
    "small": Pair("SmolLM2-360M-Instruct-Q8_0", "SmolLM2-135M-Instruct-Q8_0"),
}
"""Policies are never tuned on `untuned`, which checks that the results carry over."""


def model_file(directory: Path, name: str, publisher: str = PUBLISHER) -> Path:
    """Return the file of a name like those in PAIRS, downloading, converting and quantising it unless it exists."""
    path = directory / f"{name}.gguf"
    if path.exists():
        return path
    model, _, quantisation = name.rpartition("-")
    directory.mkdir(parents=True, exist_ok=True)
    unfinished = path.with_suffix(".part")
    print(f"making {path}", file=sys.stderr)
    try:
        if quantisation == "F16":
            _convert(f"{publisher}/{model}", unfinished)
        else:
            _quantise(directory, publisher, model, quantisation, unfinished)
        return unfinished.rename(path)
    finally:
        unfinished.unlink(missing_ok=True)


def _convert(repository: str, path: Path) -> None:
    files = HubFiles.find(repository, "main")
    with closing(convert(files.repository, files.open, "F16")) as converted, path.open("wb") as file:
        file.write(converted.beginning(converted.size))
        for tensor in read_header(converted).tensors.values():
            file.seek(tensor.start)
            file.write(converted.read(tensor.start, tensor.nbytes))
        file.truncate(converted.size)


def _quantise(directory: Path, publisher: str, model: str, quantisation: str, path: Path) -> None:
    program = shutil.which("llama-quantize")
    if program is None:
        raise UsageError(f"llama-quantize is not on PATH; install llama.cpp, or put {path.stem}.gguf into {directory}")
    source = model_file(directory, f"{model}-F16", publisher)
    ended = subprocess.run([program, source, path, quantisation], capture_output=True, text=True, errors="replace", check=False)
    if ended.returncode:
        reason = ended.stderr.strip().rpartition("\n")[2]
        raise UsageError(f"llama-quantize failed ({reason}); check the free disk space, or delete {source} and try again")
