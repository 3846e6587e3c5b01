"""Writes the checksum list of a model directory, as a model's publisher does."""

from pathlib import Path

from dsd_engine.weights.hub.checksums import CHECKSUMS, sha256_of


def write_checksums(directory: Path) -> None:
    """Write a SHA256SUMS file for the safetensors files in a directory."""
    sums = [f"{sha256_of(path)}  {path.name}\n" for path in sorted(directory.glob("*.safetensors"))]
    (directory / CHECKSUMS).write_text("".join(sums), "utf-8")
