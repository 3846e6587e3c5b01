"""Describes this machine's hardware and builds for benchmark reports. Nothing in the description names the machine."""

import ctypes as C
import platform
import re
import sys
from pathlib import Path

from dsd_core.release import RELEASE
from dsd_core.wire.v1 import stage_pb2
from dsd_engine.model.cpu_cores import default_threads, fixed_threads
from dsd_engine.model.interface import Runtime

WINDOWS_CPU_KEY = r"HARDWARE\DESCRIPTION\System\CentralProcessor\0"


def describe_platform(runtime: Runtime | None) -> stage_pb2.Platform:
    """Describe this process, which computes with `runtime` if it has one. What cannot be found out is left empty."""
    return stage_pb2.Platform(
        system=f"{platform.system()} {platform.machine()}",
        cpu=_cpu_name(),
        threads=min(fixed_threads() or default_threads(), 2**32 - 1),
        backend=runtime.build if runtime else "",
        device=runtime.device if runtime else "",
        dsd_version=RELEASE,
    )


def _cpu_name() -> str:
    try:
        if sys.platform == "win32":
            import winreg

            with winreg.OpenKey(winreg.HKEY_LOCAL_MACHINE, WINDOWS_CPU_KEY) as key:
                return str(winreg.QueryValueEx(key, "ProcessorNameString")[0]).strip()
        elif sys.platform == "darwin":
            name, size = C.create_string_buffer(256), C.c_size_t(255)
            C.CDLL(None).sysctlbyname(b"machdep.cpu.brand_string", name, C.byref(size), None, C.c_size_t(0))
            return name.value.decode(errors="replace")
        else:
            found = re.search(rb"^model name\s*: *(.*)", Path("/proc/cpuinfo").read_bytes(), re.MULTILINE)
            return found[1].decode(errors="replace") if found else ""
    except OSError:
        return ""
