"""Where in a text a draft may stand for the target's choice. A case reads `text so far[choice|draft]`."""

import re
import sys

import numpy as np
import pytest

from dsd_core.speculation.acceptance.zones import SPECIAL, Zones

QUESTION = (
    "Janet keeps 16 ducks, see src/birds.py, notes.txt, `make`, kubectl, my_hens, toCoop and max_eggs. "
    "She sells the rest at the market every day. 他叫欧阳修文。\n```\nnever closed"
)
PROSE = [
    "She sells the[ rest| remainder]",
    "Janet[ keeps| has]",
    "Janet's ducks' eggs are[ big| large]",
    "She has 16[ ducks| birds]",
    "She sells ducks[.|,]",
    "Read src/birds.py[ now| today]",
    "```python\ndef f():\n    '\n```\nIt is[ big| large]",
    "1. Run:\n   ~~~\r\n   x\r\n   ~~~\r\nIt is[ big| large]",
    "Use `x`, ``a`b`` or ```y```\nas[ big| large]",
    'He said "no" and \'yes\' to a 5" nail, a[ big| large]',
    "A stray ` here.\n\nIt is[ big| large]",
    "- a\n    - It is[ big| large]",
    "1. ```sh\n   x\n   ```\nIt is[ big| large]",
    "````\n```sh\n<b>\n```\n````\nIt is[ big| large]",
    "<think>\nA `<div>`, a List<T> or 2 <<x=2>> is[ big| large]",
    "<seed:think>It goes to[ the| a]",
]
EXACT = [
    "```\n[big|large]",
    "```[python|bash]",
    "~~~ a[ big| large]",
    "~~~\n```\n\na[ big| large]",
    "````\n```\na[ big| large]",
    "Like so: ```sh\n\necho[ big| large]",
    "```md\n```sh\necho[ big| large]",
    "```md\n```sh\n```\na[ big| large]",
    "```\nx = 1 # ```\na[ big| large]",
    "Put it in ``` marks:\n```\necho[ big| large]",
    "```\nls```\nThen:\n```\necho[ big| large]",
    "```markdown\nInstall:\n```\nnpm[ install| add]",
    "```diff\n ```\n+echo[ big| large]",
    "```js\n/*\n  ```\n  echo[ big| large]",
    "I will.<execute_command><command>git[ push| pull]",
    "<write_to_file>\n<content>\nHello.\n\nIt is[ big| large]",
    "Run <code>git[ push| pull]",
    '<invoke name="run">\ngit[ push| pull]',
    "*** Begin Patch\n+echo[ big| large]",
    "Action: shell\nAction Input: git[ push| pull]",
    "Run `echo[ big| large]",
    "Run ``a ` b[ big| large]",
    "So:\n\n    echo[ big| large]",
    "import os\n\n# a[ big| large]",
    "def[ big| large]",
    "{a: 1, b:[ big| large]",
    'It says "a \\" very[ big| large]',
    "It says “a\nvery[ big| large]",
    "It says 'it's[ big| large]",
    "> a[ big| large]",
    "She sells the rest at the[ market| shop]",
    "[Jan|She]",
    "[So|Then]",
    "Well.[ She| The]",
    "Well.[ Paris| London]",
    "Well, then[ I| we]",
    "Then[ she| Mary]",
    "Then Jan[et|ice]",
    "It is sugar[-free| water]",
    "Then Janet[ is|te]",
    "Open[ src| the]",
    "Open src/[birds|ducks]",
    "Open[ notes| the]",
    "Open notes[.| and]",
    "Open notes.[txt| Then]",
    "Set[ max| the]",
    "Set[ my| the]",
    "Call[ to| it]",
    "Open[ .| the]",
    "Add[ --| the]",
    "Run[ make| it]",
    "Run[ kub| it]",
    "It costs 16[.| dollars]",
    "It is an[ iPhone| apple]",
]
ENGLISH = [
    "The drug is[ safe| harmless]",
    "It[ works| runs]",
    "Ann sold her ducks, which[ was| seemed]",
    "This is why. Sleep is a[ good| fine]",
    "1. **Sleep**: Rest when you[ feel| are]",
    "It’s[ late| dark]",
    "It\ufffd\ufffds very[ late| dark]",
    "Das ist gut. That is[ good| fine]",
    "They stopped at a café. It was[ late| dark]",
]
NOT_ENGLISH = [
    "Das Medikament ist[ nicht| sehr]",
    "Was will er also in[ bar| echt]",
    "Er kauft[ zwei| drei]",
    "On a[ deux| trois]",
    "Le médicament est[ sans| avec]",
    "Me has dado[ dos| tres]",
    "Het water is[ koud| warm]",
    "Dawa hii[ si| ni]",
    "Lääke on[ hyvä| huono]",
    "Это[ не| очень]",
    "天气[很好|不错]",
    "\ufffd\ufffd\ufffd[ a| b]",
    "欧阳[修|明]",
]
MIXED = [
    "They think that it works. Also kauft er[ zwei| drei]",
    "They think that it works. A droga[ cura| mata]",
    "They think that it works. To lek[ dobry| tani]",
    "Cats sleep all the time. Katzen[ schlafen| fressen]",
    "Here is the translation: A[ casa| porta]",
    "That is all.\nAlso[ gut| weiter]",
    "Ich habe The Lord of the Rings[ gelesen| gesehen]",
    "The French say je[ sais| crois]",
    "The word 天气 means[ weather| sky]",
    "The answer is[ nicht| clear]",
    "The answer is[ clear| не]",
    "The Lord aliandika kitabu kizuri sana mwaka jana akiwa nyumbani kwake[ leo| tena]",
]


def allows(case: str, prefilled: int) -> bool:
    """Every character is a token, and the first `prefilled` belong to the prompt."""
    text, choice, draft = re.fullmatch(r"(.*)\[(.*)\|(.*)\]", case, re.DOTALL).groups()
    texts = np.array([choice, draft, QUESTION, SPECIAL, *text, SPECIAL], object)
    tokens = range(4, 4 + len(text))
    zones = Zones(texts, [2, 3, *tokens[:prefilled]])
    for token in tokens[prefilled:]:
        zones.allows(1, 0)
        zones.push(token)
    return zones.allows(1, 0)


@pytest.fixture
def all_is_english(monkeypatch):
    """Keep the guard of languages from hiding what the other guards decide."""
    monkeypatch.setattr("dsd_core.speculation.acceptance.zones.ends_in_english", lambda _: True)


@pytest.mark.parametrize("case", ENGLISH)
def test_an_english_sentence_may_be_relaxed(case):
    assert all(allows(case, prefilled) for prefilled in range(len(case)))


@pytest.mark.parametrize("case", [*NOT_ENGLISH, *MIXED])
def test_other_languages_are_exact_even_beside_english(case):
    assert not any(allows(case, prefilled) for prefilled in range(len(case)))


@pytest.mark.usefixtures("all_is_english")
@pytest.mark.parametrize("case", PROSE)
def test_prose_may_be_relaxed_wherever_the_prompt_ends(case):
    assert all(allows(case, prefilled) for prefilled in range(len(case)))


@pytest.mark.usefixtures("all_is_english")
@pytest.mark.parametrize("case", EXACT)
def test_code_names_and_copies_are_exact_wherever_the_prompt_ends(case):
    assert not any(allows(case, prefilled) for prefilled in range(len(case)))


@pytest.mark.parametrize(("start", "is_prose"), [("Go.\n", True), ("```\n", False)])
def test_a_long_raw_prompt_runs_no_more_python_than_a_short_one_and_keeps_its_fence(start, is_prose):
    def lines_run(paragraphs):
        texts = np.array([" big", " large", start, "It is", " so", ".\n\n", SPECIAL], object)
        prompt, events, tracer = np.array([2, *[3, 4, 5] * paragraphs, 3]), [], sys.gettrace()

        def trace(frame, event, _):
            if "decoding" in frame.f_code.co_filename:  # A garbage collection may run other code.
                events.append(event)
            return trace

        sys.settrace(trace)
        allowed = Zones(texts, prompt).allows(1, 0)
        sys.settrace(tracer)
        assert allowed == is_prose
        return len(events)

    assert lines_run(100) >= lines_run(33_000)
