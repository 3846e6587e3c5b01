"""The device test bed: DSD and llama.cpp's RPC, live, with every forward pass stretched to a GPU's time."""

from benchmarks.devices.command import main

__all__ = ["main"]
