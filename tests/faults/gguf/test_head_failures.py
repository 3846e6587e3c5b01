"""A worker that dies or hangs in a step of its head, when the frame's verdicts have left it already."""

import os
from textwrap import dedent

import pytest

from dsd_core.speculation.lane import Lane
from tests.engine.llama_cpp.heads.tiny_heads import SPANS, TEXT, headed_model
from tests.swarm_client import swarm_client

FAILING_WORKER = """
    import os, pathlib, time
    from dsd_engine.llama_cpp.worker.heads.drafter import Chain
    extend, fuse = Chain.extend, pathlib.Path({fuse!r})

    def extend_or_fail(chain, logits):
        if chain.after.position > 15 and fuse.exists():
            fuse.unlink()
            {failure}
        return extend(chain, logits)

    Chain.extend = extend_or_fail
"""
ALWAYS_DRAFTS = {"speculation": "blocking", "lookahead": 3, "head_drafts": "only"}
FAILURES = {"dies": "os._exit(1)", "hangs": "time.sleep(3600)"}


@pytest.mark.parametrize("defers_drafts", [False, True])
@pytest.mark.parametrize("fate", FAILURES)
async def test_the_answer_goes_on_unchanged(new_swarm, tmp_path, monkeypatch, fate, defers_drafts):
    (fuse := tmp_path / "fuse").touch()
    (tmp_path / "sitecustomize.py").write_text(dedent(FAILING_WORKER.format(fuse=str(fuse), failure=FAILURES[fate])))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    frame = Lane.frame
    monkeypatch.setattr(Lane, "frame", lambda *given, **named: frame(*given, **named | {"defers_drafts": defers_drafts}))
    with headed_model("mtp-qwen35", tmp_path) as model:
        await new_swarm.start(model, range(SPANS[-1].start))
        workers = [(await new_swarm.start(model, SPANS[-1], head=True)).engine.span.context.worker for _ in range(2)]
        try:
            async with swarm_client(new_swarm.addresses, str(model), audit=None) as client:
                plain = await client.generate(TEXT[:10], max_new_tokens=30, speculation="off")
                result = await client.generate(TEXT[:10], max_new_tokens=30, **ALWAYS_DRAFTS)
        finally:
            for worker in workers:
                worker.end("the test is over")
    assert not fuse.exists()
    assert result.token_ids == plain.token_ids
    assert result.stats.reroutes >= 1
