"""Tells English sentences from all others, because the guards of relaxed acceptance know only English negations and numbers.

A sentence has to prove that it is English, so a language that nobody listed here stays exact too. The words of other languages
only serve to notice a sentence that mixes them with English.
"""

import re

MAX_WORDS_SINCE_ENGLISH = 10
"""The number of words for which an English function word vouches. English prose rarely goes on for longer without another."""

_ENGLISH_WORDS = """about above across after again against along already although always among and another any anything around
because become becomes before behind being below between beyond both cannot could did does doing during each either enough
even every everyone everything few first from further furthermore having here herself him himself his how however if instead
into it its itself just know like made make makes many might more moreover much must myself never nothing now often once one
only other others our out own perhaps rather really same several shall she should since some someone something sometimes still
such than that the their them themselves then there therefore these they this those though through throughout thus together too
toward towards two until up upon used using usually very well were what when where whether which while who whom whose why with
within without would yet you your yourself"""
_SHARED_WORDS = """a all also am an are as at be been but by can do for had has have he her i in is may me more most my not of
on or over so to was we will"""
_FOREIGN_WORDS = """aber auch auf das dem der die ein eine ich ist kein keine mit nicht nichts nie sie sind und von wir zu
au aux avec ce dans des du elle est et il jamais je la le les mais ne nous pas pour qui rien sont sur une vous
como de del el en es esta las lo los muy nada ni nunca para pero por que se su una y
che della di gli mai niente sono da dos em nem os um uma
dat een geen het ik niet nooit van voor zijn att det ej ikke inte jag jeg och og
jest nie si czy ei ja ole bir bu yok ang dan hindi ini itu tidak yang"""

_ENGLISH = frozenset(_ENGLISH_WORDS.split())
"""Frequent English words that other languages hardly have."""
_SHARED = frozenset(_SHARED_WORDS.split())
"""English function words that some other language has too, such as German "was" or Polish "to"."""
_FOREIGN = frozenset(_FOREIGN_WORDS.split())
"""The most frequent function words and negations of widespread languages in Latin script, as far as they are in ASCII."""
_PASSAGE_END = re.compile(r":\W*\s|\n")
"""Matches a colon or a line break, after which a translation or an example usually begins."""
_SENTENCE_END = re.compile(r"[.!?]\W*\s")
_WORD = re.compile(r"[^\W\d_]+")


def ends_in_english(text: str) -> bool:
    """Return whether the last, unfinished sentence of `text` has a recent English function word, and no foreign word.

    A word that other languages share counts only in a passage that is English so far, and not as a sentence's first word.
    """
    passage = _PASSAGE_END.split(text)[-1]
    sentence = _SENTENCE_END.split(passage)[-1]
    if has_foreign_word(sentence):
        return False
    recent = _words(sentence)[-MAX_WORDS_SINCE_ENGLISH:]
    if _ENGLISH.intersection(recent):
        return True
    is_english_passage = bool(_ENGLISH.intersection(_words(passage))) and not has_foreign_word(passage)
    after_the_first_word = _words(sentence)[1:][-MAX_WORDS_SINCE_ENGLISH:]
    return is_english_passage and bool(_SHARED.intersection(after_the_first_word))


def has_foreign_word(text: str) -> bool:
    """Return whether `text` has a letter outside the English alphabet, or a function word of another language."""
    return any(not word.isascii() or word in _FOREIGN for word in _words(text))


def _words(text: str) -> list[str]:
    return _WORD.findall(text.lower())
