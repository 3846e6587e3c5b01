"""Emulated GPUs: the preloaded library that makes llama.cpp's passes take a profile's time, and its log of passes."""

import subprocess
from dataclasses import dataclass, field
from pathlib import Path

from testbed.emulation.gpu_profiles import ATTENTION_CELLS, HOST_BYTES_PER_SECOND, STATE_BYTES, PassTimes, Profile

SOURCE = Path(__file__).with_suffix(".c")
LOCAL_GPU_SOURCE = SOURCE.with_name("local_gpu.c")


@dataclass(frozen=True, slots=True)
class Gpus:
    """The GPUs of a set of machines, and the layers of the models among which a profile's times are divided."""

    profile: Profile
    target_layers: int
    drafter_layers: int = 1
    slowdown: float = 1.0
    """A factor on all times."""
    rebuild_share: float = 0.0
    attention: PassTimes = field(default_factory=dict)
    """`rebuild_share` and `attention` are as in `Profile`, whose own are charged only if they are given here."""
    recurrent_layers: int = 0
    """The number of the target's layers that share STATE_BYTES. The others share the time of attention."""
    kv_values: int = 0
    """The real model's keys and values per token. They price the KV cache's copies and conversions, which are free at 0."""

    def install(self, folder: Path) -> tuple[dict[str, str], "PassLog"]:
        """Build the library in `folder`. Return the environment of a process, but for its DEVICE, and the log."""
        library, log = folder / "device_time.so", folder / "passes"
        subprocess.run(["cc", "-O2", "-shared", "-fPIC", SOURCE, "-o", library, "-ldl", "-lm"], check=True)
        log.touch()
        attention_layers = self.target_layers - self.recurrent_layers
        state_bytes = self.slowdown * STATE_BYTES / self.recurrent_layers if self.recurrent_layers else 0
        kv_width = self.slowdown * self.kv_values / (2 * attention_layers)
        # A step of an MTP head is one of the target's layers, and its LM head.
        head_ms = max(0.0, self.profile.head_step_ms - self.profile.target[1] / self.target_layers)
        environment = {
            "LD_PRELOAD": str(library),
            "PASS_LOG": str(log),
            "STAGE_US": self._per_layer(self.profile.target, self.target_layers),
            "DRAFTER_US": self._per_layer(self.profile.drafter, self.drafter_layers),
            "ATTENTION_US": self._per_layer(self.attention or {1: 0, 2: 0}, attention_layers * ATTENTION_CELLS),
            "STATE_US": str(1e6 * 2 * state_bytes / self.profile.bytes_per_second),
            "HOST_STATE_US": str(1e6 * state_bytes / HOST_BYTES_PER_SECOND),
            "KV_US": str(1e6 * kv_width / self.profile.bytes_per_second),
            "HOST_KV_US": str(1e6 * kv_width / HOST_BYTES_PER_SECOND),
            "HEAD_US": str(1000 * self.slowdown * head_ms),
            "REBUILD_SHARE": str(self.rebuild_share),
            "FREE_PREFILL": str(folder / "free-prefill"),
            "OMP_NUM_THREADS": "1",
        }
        return environment, PassLog(log)

    def _per_layer(self, times: PassTimes, layers: int) -> str:
        """Format the microseconds of one layer, as device_time.c reads them."""
        factor = 1000 * self.slowdown / layers
        return " ".join(f"{rows} {factor * ms}" for rows, ms in sorted(times.items()))


def local_gpu_variable(folder: Path) -> str:
    """Build local_gpu.c in `folder`. Return the NAME=VALUE that makes it a device of llama.cpp's programs."""
    library = folder / "local_gpu.so"
    if not library.exists():
        subprocess.run(["cc", "-O2", "-shared", "-fPIC", LOCAL_GPU_SOURCE, "-o", library], check=True)
    return f"GGML_BACKEND_PATH={library}"


@dataclass(frozen=True, slots=True)
class Piece:
    """A run of layers that llama.cpp computed in one call: a whole pass, unless the stage pauses to read hidden states."""

    started: float
    """A reading of `time.monotonic`."""
    is_stage: bool
    """False for a drafter or a draft head."""
    begins_pass: bool
    reuses_graph: bool
    rows: int
    device_seconds: float
    cpu_seconds: float
    """How long the real computation took. What exceeds `device_seconds` is an error of the emulation."""


class PassLog:
    """The passes of all processes on emulated devices."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._bytes_read = 0
        self._pieces: list[Piece] = []

    def since(self, moment: float) -> list[Piece]:
        """Return the pieces that started at the monotonic time `moment` or later."""
        with self._path.open("rb") as file:
            file.seek(self._bytes_read)
            lines, _, _ = file.read().rpartition(b"\n")  # The last line may be incomplete.
        for line in lines.splitlines():
            self._bytes_read += len(line) + 1
            started, is_stage, begins, reuses, rows, device, cpu = map(float, line.split())
            self._pieces.append(Piece(started, bool(is_stage), bool(begins), bool(reuses), int(rows), device, cpu))
        return [piece for piece in self._pieces if piece.started >= moment]
