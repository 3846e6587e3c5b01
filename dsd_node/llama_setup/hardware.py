"""The GPUs that the operating system knows, with or without a driver, what NVIDIA's driver supports, and glibc's version."""

import ctypes as C
import platform
import re
import shutil
import sys
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

VENDORS = {0x10DE: "NVIDIA", 0x1002: "AMD", 0x8086: "Intel"}
"""GPU vendors by PCI id, the likeliest to be a discrete card first."""

PCI_DEVICES, PCI_DISPLAY_CLASS = Path("/sys/bus/pci/devices"), "0x03"
WINDOWS_DISPLAY_CLASS = "{4d36e968-e325-11ce-bfc1-08002be10318}"
CM_GETIDLIST_FILTER_PRESENT, CM_GETIDLIST_FILTER_CLASS = 0x100, 0x200
CU_COMPUTE_CAPABILITY_MAJOR, CU_COMPUTE_CAPABILITY_MINOR = 75, 76

Version = tuple[int, int]


@dataclass(frozen=True, slots=True)
class CudaDriver:
    version: Version
    """The newest CUDA release that the driver fully supports."""
    capabilities: tuple[Version, ...]
    """The compute capability of each GPU."""


def gpu_vendors() -> list[str]:
    """Return the vendors of this machine's GPUs, the most capable first. Intel Macs have none: llama.cpp skips Metal there."""
    if sys.platform == "darwin":
        return ["Apple"] if platform.machine() == "arm64" else []
    ids = _windows_vendor_ids() if sys.platform == "win32" else _linux_vendor_ids()
    has_nvidia_tools = shutil.which("nvidia-smi") is not None  # WSL and Jetson list no such PCI device
    return [vendor for pci_id, vendor in VENDORS.items() if pci_id in ids or (vendor == "NVIDIA" and has_nvidia_tools)]


def _linux_vendor_ids() -> set[int]:
    ids = set()
    for device in PCI_DEVICES.glob("*"):
        with suppress(OSError, ValueError):
            if (device / "class").read_text("ascii").startswith(PCI_DISPLAY_CLASS):
                ids.add(int((device / "vendor").read_text("ascii"), 16))
    return ids


def _windows_vendor_ids() -> set[int]:
    r"""Ask Plug and Play, whose ids look like PCI\VEN_10DE&DEV_2684. The registry also lists cards that were removed."""
    manager, length = C.CDLL("cfgmgr32"), C.c_ulong()
    flags = CM_GETIDLIST_FILTER_CLASS | CM_GETIDLIST_FILTER_PRESENT
    if manager.CM_Get_Device_ID_List_SizeW(C.byref(length), WINDOWS_DISPLAY_CLASS, flags):
        return set()
    ids = C.create_unicode_buffer(length.value + 1)
    if manager.CM_Get_Device_ID_ListW(WINDOWS_DISPLAY_CLASS, ids, len(ids), flags):
        return set()
    return {int(digits, 16) for digits in re.findall(r"PCI\\VEN_([0-9A-F]{4})", C.wstring_at(ids, len(ids)).upper())}


def glibc_version() -> Version | None:
    """Return the version of this system's glibc, or None if it has another C library."""
    name, version = platform.libc_ver()
    found = re.match(r"(\d+)\.(\d+)", version)
    return (int(found[1]), int(found[2])) if name == "glibc" and found else None


def cuda_driver() -> CudaDriver:
    """Query NVIDIA's driver. Raises OSError, with the loader's or the driver's message, if CUDA cannot run."""
    cuda = C.CDLL("nvcuda.dll" if sys.platform == "win32" else "libcuda.so.1")

    def require(status: int) -> None:
        if status:
            text = C.c_char_p()
            cuda.cuGetErrorString(status, C.byref(text))
            raise OSError(text.value.decode(errors="replace") if text.value else f"CUDA error {status}")

    def query(function: str, *arguments: int) -> int:
        result = C.c_int()
        require(getattr(cuda, function)(C.byref(result), *arguments))
        return result.value

    require(cuda.cuInit(0))
    capabilities = []
    for index in range(query("cuDeviceGetCount")):
        device = query("cuDeviceGet", index)
        major = query("cuDeviceGetAttribute", CU_COMPUTE_CAPABILITY_MAJOR, device)
        capabilities.append((major, query("cuDeviceGetAttribute", CU_COMPUTE_CAPABILITY_MINOR, device)))
    version = query("cuDriverGetVersion")  # 12080 is 12.8
    return CudaDriver((version // 1000, version % 1000 // 10), tuple(capabilities))
