"""Which vocabularies may draft for which."""

from dsd_engine.loader.draft_vocabulary import can_draft

WORDS = [f"word{number}" for number in range(100)]


def numbered(names):
    return {name: token for token, name in enumerate(names)}


def test_the_same_words_can_draft_in_any_order_and_spelling():
    byte_level = numbered(f"Ġ{word}" for word in WORDS)
    sentencepiece = numbered(["▁", *(f"▁{word}" for word in reversed(WORDS))])
    assert can_draft(byte_level, byte_level)
    assert can_draft(byte_level, sentencepiece)
    assert can_draft(sentencepiece, byte_level)


def test_a_drafter_needs_the_common_tokens_of_the_target_but_not_the_rare_ones():
    target = numbered(f"word{number}" for number in range(40_000))
    assert can_draft(numbered(f"word{number}" for number in range(5_000)), target)
    assert not can_draft(numbered(f"word{number}" for number in range(3_000)), target)
    assert not can_draft(numbered(f"word{number}" for number in range(10_000, 40_000)), target)
    assert not can_draft({}, target)
