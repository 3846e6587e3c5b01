"""Makes DSD see its machine's emulated GPU, which is a CPU to llama.cpp. Processes import this file as `sitecustomize`."""

import hashlib
import os
import runpy
import sys

from dsd_core.cli import command
from dsd_core.network import cpu_tag


def _gpu_tags(salt: bytes, devices: str) -> list[bytes]:
    return [hashlib.sha256(salt + os.environ["DEVICE"].encode()).digest()[: cpu_tag.TAG_BYTES]] if devices else []


if __name__ == "sitecustomize":
    cpu_tag.gpu_tags = _gpu_tags
    if "dsd_node" in sys.orig_argv:  # A CPU's stage would round its prefill passes down to whole kernels.
        os.environ.update(command._OWN_VARIABLES)  # The next line imports gRPC, before the command has configured it.
        from dsd_node.stage import scheduler

        scheduler.Scheduler.uses_cpu = property(lambda _: False, lambda _, __: None)  # type: ignore[assignment]
    if probes := os.environ.get("DSD_PROBES"):  # set by benchmarks/timeline/
        runpy.run_path(probes, run_name="probes")["install"]()
