"""The GPUs that the operating system knows, and how to install a llama.cpp build that can use them."""

import platform
import shutil
import sys
from contextlib import suppress
from pathlib import Path

from dsd_core.backends.llama_cpp.library import INSTALL

PCI_DEVICES = Path("/sys/bus/pci/devices")
DISPLAY_CLASS = "0x03"
VENDORS = {"0x10de": "NVIDIA", "0x1002": "AMD", "0x8086": "Intel"}
"""GPU vendors by PCI id, the likeliest to be a discrete card first."""
WHEELS = "https://xorbitsai.github.io/xllamacpp/whl"
"""Where xllamacpp's authors publish its GPU builds."""


def gpu_vendor() -> str | None:
    """Return the vendor of this machine's most capable GPU, or None if it has none."""
    if sys.platform == "darwin" and platform.machine() == "arm64":
        return "Apple"
    found = set()
    for device in PCI_DEVICES.glob("*"):
        with suppress(OSError):
            if (device / "class").read_text("ascii").startswith(DISPLAY_CLASS):
                found.add((device / "vendor").read_text("ascii").strip())
    if shutil.which("nvidia-smi"):  # Windows and WSL list no such PCI device
        return "NVIDIA"
    return next((vendor for pci_id, vendor in VENDORS.items() if pci_id in found), None)


def install_command(vendor: str) -> str:
    """Return the command that installs llama.cpp for a vendor's GPUs. Vulkan needs only the graphics driver, unlike ROCm."""
    index = "" if vendor == "Apple" else f" --index-url {WHEELS}/{'cu128' if vendor == 'NVIDIA' else 'vulkan'}"
    return f"{INSTALL} --force-reinstall --no-deps{index}"
