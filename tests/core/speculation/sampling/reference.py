"""The plain computation of perturbed scores, against which the product's faster ways are tested."""

import numpy as np
from numpy.typing import NDArray

from dsd_core.speculation.sampling.coupling import Scores, filtered, perturb
from dsd_core.speculation.sampling.history import HistoryLike
from dsd_core.speculation.sampling.sampling import SamplingParams, log_probs


def scores(
    logits: NDArray[np.float32],
    history: HistoryLike,
    params: SamplingParams,
    *,
    position: int,
    choice_index: int = 0,
    answer_at: int = 0,
    allowed: NDArray[np.int64] | None = None,
    normalised: bool = True,
) -> Scores:
    """Return the perturbed scores for the token at `position`, given its logits [vocab].

    `history` holds all preceding token ids; the completion starts at `answer_at`. `allowed` (ascending ids) restricts the
    result to those tokens.

    `params.seed` must be set unless the temperature is 0. There the scores are log-probabilities, or, if not `normalised`,
    logits, which saves a sum over the vocabulary.
    """
    tokens, shaped = filtered(logits, history, params, answer_at, allowed)
    if params.temperature == 0:
        heights = log_probs(shaped, 0.0) if normalised else shaped
        return Scores(tokens, heights, heights)
    return perturb(tokens, shaped, params, choice_index, position)
