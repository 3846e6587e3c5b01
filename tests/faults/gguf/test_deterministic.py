"""Nodes with --deterministic give identical tokens and logprobs: SmolLM2 in real processes, with no allowance for ties."""

import asyncio
import os
from contextlib import closing

from dsd_client.cli.emulation.local_swarm import LocalSwarm
from dsd_engine.gpu_check.serving_check import SAMPLE_GGUF
from dsd_engine.loader.find import find_model
from tests.engine.llama_cpp.recurrent.random_trees import prefill
from tests.swarm_client import swarm_client

PROMPT = "The fisherman went to the sea, and the sea was calm. The fisherman cast his net, and the net was empty. " * 3
NEW = 24


def bits(result):
    return [[(candidate.token, candidate.score) for candidate in token.top] for token in result.tokens]


async def test_logprobs_are_bit_identical_across_modes_prefix_cache_batching_and_failover(smollm2):
    options = [["--deterministic", "--keep", "5", "--peer-share", "1"]] * 3
    async with (
        LocalSwarm(smollm2, ["0:15", "15:30", "15:30"], threads=1, options=options) as swarm,
        swarm_client(swarm.joins, smollm2, "ngram", audit=None, timeout=60) as client,
    ):
        prompt = list(client.target.tokens(PROMPT))
        plain = await client.generate(prompt, max_new_tokens=NEW, speculation="off", logprobs=2)
        expected = bits(plain)
        assert len(expected) == NEW
        assert all(expected)

        modes = {"speculation": "blocking", "lookahead": 4}, {"speculation": "streaming", "candidates": 4}
        together = await asyncio.gather(*(client.generate(prompt, max_new_tokens=NEW, logprobs=2, **mode) for mode in modes))
        assert [bits(result) for result in together] == [expected] * 2
        assert any(result.stats.accepted for result in together)

        # A busy host may have sent both to the replica that lacked the prefix. Then both replicas have it now.
        again = await client.generate(prompt, max_new_tokens=NEW, logprobs=2)
        assert bits(again) == expected
        assert any(result.stats.cached_tokens for result in (*together, again))

        async with client.conversation(positions=200, speculation="off", logprobs=2) as answers:
            routes = []
            async for chunk in answers.ask(prompt, max_new_tokens=NEW):
                routes.append(chunk.route)
                if len(routes) == 5:
                    next(node for node in swarm.nodes[1:] if node.address in chunk.route).process.kill()
            assert routes[-1] != routes[4]
            assert bits(answers.result) == expected


WITHOUT_CPP_SYMBOLS = """
from dsd_engine.llama_cpp.native import library

def find_c_function(calls, name, find=library._Calls._find):
    if name.startswith("_Z"):
        raise AttributeError(f"it has no {name}")
    return find(calls, name)

library._Calls._find = find_c_function
"""


def test_a_library_that_exports_no_cpp_symbols_is_batch_invariant(tmp_path, monkeypatch):
    """llama.cpp's release archives export only its C API."""
    (tmp_path / "sitecustomize.py").write_text(WITHOUT_CPP_SYMBOLS)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    with closing(find_model(SAMPLE_GGUF).runtime("cpu").deterministic().load(range(8))) as span:
        tokens = range(100, 180)  # From 64 rows on, the usual attention kernel rounds differently.
        assert prefill(span, tokens, 80)[:9].tobytes() == prefill(span, tokens[:9], 9).tobytes()
