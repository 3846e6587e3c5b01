"""The device test bed: DSD and llama.cpp's RPC, live, on emulated GPUs and links."""

from benchmarks.devices.command import main

__all__ = ["main"]
