"""A session whose passes repeat their shapes, so that CUDA captures and replays them."""

from contextlib import ExitStack, closing

import numpy as np

from dsd_engine.model.interface import compute_alone
from tests.engine.llama_cpp.recurrent.random_trees import RandomClient

PROMPT_ROWS, DRAFT_ROWS = 20, 4
ROUNDS = [(DRAFT_ROWS, accepted) for accepted in (4, 1, 2, 3, 1, 4)] + [(1, 1)] * 4
"""The rows of each frame, and how many of them are committed."""


def steady_logits(chain):
    """Return the logits [rows, vocabulary] after a prompt, in rounds with rejected drafts, and in plain steps."""
    client, logits = RandomClient(np.random.default_rng(0)), []
    for span in chain:
        span.preallocate(1 << 30)
    with ExitStack() as stack:
        kv_caches = [stack.enter_context(closing(span.reserve(128))) for span in chain]
        for rows, committed in [(PROMPT_ROWS, PROMPT_ROWS), *ROUNDS]:
            known, path = set(client.paths), [client.tip]
            for _ in range(rows):
                path.append(client._add(path[-1]))
            client.tip = path[-1] if rows == PROMPT_ROWS else path[1]
            step, hidden = client._step_from(known), None
            for span, kv_cache in zip(chain, kv_caches, strict=True):
                output = compute_alone(span, client.rows(step, kv_cache, hidden))
                hidden = output.hidden
            logits.append(output.scores.copy())
            client.tip = path[committed]
    return np.concatenate(logits)
