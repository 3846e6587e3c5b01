"""Finds where a change in the length of relaxed answers comes from: longer sentences, or more of them."""

from collections.abc import Sequence

from benchmarks.real_models.intervals import ratio_of_means, ratio_of_rates
from benchmarks.real_models.measured_answers import INTERVAL, Pairs
from dsd_core.speculation.ids import TokenId

SENTENCE_ENDS = (".", "!", "?")


def print_lengths(pairs: Pairs, texts: Sequence[str]) -> None:
    """Print how often a relaxed token avoids or adds a sentence's end. `texts` has each token's text.

    Those counts show a bias with far fewer answers than their lengths do.
    """

    def is_end(token: TokenId) -> bool:
        return texts[token].strip().rstrip("\"'”’").endswith(SENTENCE_ENDS)

    ends = [
        (is_end(choice), is_end(token))
        for _, each in pairs
        for choice, token in zip(each.choices, each.completion, strict=True)
    ]
    exact, relaxed = (
        [(len(each.completion), max(1, sum(map(is_end, each.completion)))) for each in side]
        for side in zip(*pairs, strict=True)
    )
    sentences = ratio_of_means([count for _, count in relaxed], [count for _, count in exact])
    print(
        f"  relaxed tokens avoid {ends.count((True, False))} ends of sentences, and add {ends.count((False, True))};",
        f"{INTERVAL.format(*sentences)} times as many sentences,",
        f"each {INTERVAL.format(*ratio_of_rates(relaxed, exact))} times as long",
    )
