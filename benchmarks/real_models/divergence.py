"""The KL divergence per token from a target's sampling distribution: of relaxed acceptance, and of a quantised copy."""

from collections.abc import Callable, Mapping
from statistics import fmean

import numpy as np
from numpy.typing import NDArray

from benchmarks.real_models.recording import Position
from dsd_core.speculation.drafting.shortlist import Shortlist
from dsd_core.speculation.frames import Candidate, Verdict
from dsd_core.speculation.ids import ROOT, TokenId
from dsd_core.wire.codec import JUDGED_TOP_COUNT

DRAWS = 1024
"""The draws of noise per position."""
UNRECORDED_LOG_PROB = -50.0


def relaxed_divergence(
    target: Position,
    drafter: Mapping[TokenId, float],
    temperature: float,
    tolerance: float,
    commit: Callable[[Verdict, Shortlist], TokenId],
    chance: np.random.Generator,
) -> float:
    """Return KL(committed token ‖ target) at one position, in nats, by deciding it again under fresh noise.

    `drafter` has the log-probabilities of its likely tokens. Only the probability that relaxed draws move is estimated; the
    target's own is known. Finitely many draws overstate a divergence, which a jackknife over their two halves corrects.
    """
    tokens = np.array(list({**target.log_probs, **drafter}))
    log_probs, draft_log_probs = (_sampled(each, tokens, temperature) for each in (target.log_probs, drafter))
    exact = np.exp(log_probs)
    moved, entropy = np.zeros((2, len(tokens))), float(-exact @ log_probs)
    noise = chance.gumbel(size=(DRAWS, len(tokens)))
    is_near_tie = np.diff(np.sort(log_probs + noise)[:, -2:])[:, 0] <= tolerance
    for draw in np.flatnonzero(is_near_tie):
        scores, draft_scores = log_probs + noise[draw], draft_log_probs + noise[draw]
        best, drafted = ((-each).argsort()[:JUDGED_TOP_COUNT] for each in (scores, draft_scores))
        if best[0] == drafted[0]:
            continue
        top = tuple(map(Candidate, tokens[best].tolist(), log_probs[best].tolist(), scores[best].tolist()))
        said = Verdict(ROOT, top[0].token, top[0].score - top[1].score, top, entropy)
        committed = commit(said, Shortlist(tokens[drafted], draft_scores[drafted].astype(np.float32)))
        moved[draw % 2, tokens == committed] += 2 / DRAWS
        moved[draw % 2, best[0]] -= 2 / DRAWS
    of_halves = fmean(_divergence(exact + half, exact) for half in moved)
    return 2 * _divergence(exact + moved.mean(axis=0), exact) - of_halves


def quantised_divergence(target: Position, quantised: Position, temperature: float) -> float:
    """Return KL(quantised ‖ target) in nats. Tokens that either has not recorded count as one, which can only lower it."""
    shared = [token for token in target.log_probs if token in quantised.log_probs]

    def distribution(position: Position) -> NDArray[np.float64]:
        tokens = np.array([*shared, *position.log_probs.keys() - shared])
        probabilities = np.exp(_sampled(position.log_probs, tokens, temperature))
        return np.append(probabilities[: len(shared)], probabilities[len(shared) :].sum())

    changed, exact = distribution(quantised), distribution(target)
    return _divergence(changed, exact)


def _sampled(log_probs: Mapping[TokenId, float], tokens: NDArray[np.int64], temperature: float) -> NDArray[np.float64]:
    """Return the log-probabilities of `tokens` at `temperature`, normalised among them."""
    heights = np.array([log_probs.get(token, UNRECORDED_LOG_PROB) for token in tokens.tolist()]) / temperature
    return np.asarray(heights - np.logaddexp.reduce(heights))


def _divergence(changed: NDArray[np.float64], exact: NDArray[np.float64]) -> float:
    possible = (changed > 0) & (exact > 0)
    changed = changed[possible] / changed[possible].sum()
    return float(changed @ np.log(changed / exact[possible]))
