"""A founder and a joiner of a sparse 300 GB model in one process: `python -m tests.faults.weights.large_model FOLDER`.

It prints what it has seen as JSON. Chunks that lie in a hole get the known hash of zeros, which saves minutes of SHA-256.
"""

import asyncio
import hashlib
import json
import os
import sys
import time
from contextlib import suppress
from functools import cache
from pathlib import Path

from dsd_core.planning.partition.members import SpanHolder, Speed
from dsd_engine.weights.sharing import hashing
from dsd_node.placement.serving_plan import plan_serving
from tests.engine.weights.gguf.real_sizes import mixture_of_300_gb
from tests.engine.weights.sharing.machines import sharing_swarm

MACHINES, MACHINE_BYTES = 8, 48 << 30
FIRST_BYTES = 64 << 20


class EnoughBytes(Exception):
    pass


def skip_holes():
    hash_chunk, of_zeros = hashing.hash_chunk, cache(lambda count: hashlib.sha256(bytes(count)).digest())

    @cache
    def hole_start(path):
        with path.open("rb") as file:
            return os.lseek(file.fileno(), 0, os.SEEK_HOLE)

    hashing.hash_chunk = lambda file, at, count: of_zeros(count) if at >= hole_start(file.path) else hash_chunk(file, at, count)


def placed_spans(path):
    plan = plan_serving(str(path), "cpu", "auto", MACHINE_BYTES, [])
    peers = [f"{number:064x}" for number in range(MACHINES)]
    members = [SpanHolder(peer, range(0), Speed(0.01), plan.offer().reach, is_serving=False) for peer in peers]
    spans = {plan.rebalancer(peer).first_span(members) for peer in peers}
    return [[span.start, span.stop, plan.size.span_bytes(span)] for span in spans]


async def share(path, folder):
    seen = {"percents": set(), "longest_pause": 0.0}
    async with sharing_swarm(folder) as swarm:
        founding = asyncio.create_task(swarm.found(path))
        while not founding.done():
            started = time.monotonic()
            await asyncio.sleep(0.005)
            if swarm.machines and (sharing := swarm.machines[0].record().sharing).is_hashing:
                seen["percents"].add(sharing.hashed_percent)
                seen["longest_pause"] = max(seen["longest_pause"], time.monotonic() - started)
        founder, started = await founding, time.monotonic()
        joiner = await swarm.join()

        def stop_early(loaded, total):
            if loaded >= FIRST_BYTES:
                raise EnoughBytes

        with suppress(EnoughBytes):
            await joiner.span(range(30, 31), stop_early)
        seen |= {"joiner_seconds": time.monotonic() - started, "sent_bytes": founder.tap.sent}
        seen["list_bytes"] = len(joiner.model.weights.file.model.hash_list)
        seen["is_same"] = joiner.model.shape == founder.model.shape
    return seen | {"percents": sorted(seen["percents"])}


if __name__ == "__main__":
    skip_holes()
    model, began = mixture_of_300_gb(Path(sys.argv[1])), time.monotonic()
    report = {"spans": placed_spans(model), "placement_seconds": time.monotonic() - began}
    print(json.dumps(report | asyncio.run(share(model, Path(sys.argv[1])))))
