"""A real session before a scripted target and drafter. In a script, `⟦choice¦draft⟧` is a near miss."""

import re
from dataclasses import replace

import pytest

from dsd_client.processing.detokenizer import Detokenizer
from dsd_client.processing.output.output_format import TAG, OutputFormat
from dsd_client.processing.output.output_structure import OutputStructure
from dsd_client.swarm.session.output_zones import OutputZones
from dsd_client.swarm.session.relaxation import AcceptanceOptions, Relaxation
from dsd_client.swarm.session.token_classes import key_tokens, token_texts
from dsd_core.speculation import events
from dsd_core.speculation.acceptance.acceptance import Adaptive
from dsd_core.speculation.acceptance.evidence import LateRule
from dsd_core.speculation.acceptance.importance import CLASSES_UNKNOWN
from dsd_core.speculation.acceptance.zones import Zones
from dsd_core.speculation.frames import Candidate, Verdict
from dsd_core.speculation.schedules.blocking import BlockingPolicy
from dsd_core.speculation.session import Session, SessionConfig
from dsd_core.speculation.tree import TokenTree
from dsd_engine.chat import tool_formats as forms
from dsd_engine.chat.reasoning_formats import GPT_OSS_REASONING, MUSE_REASONING, REASONING_TAGS
from tests.tokenizer_families import build_sentencepiece

FREE = " it is⟦ big¦ large⟧ as we all know."
"""Prose, whose near miss is the only one that may be accepted."""
MISS = "you⟦ keep¦ drop⟧ it as it is"
PROMPT = "Ask Ann for src/main.py, or else do as you keep it.<eos>"
TOOLS = {"run": {"type": "object", "properties": {"text": {"type": "string"}}}}
THINK = REASONING_TAGS["<think>"]
PLAIN = OutputStructure()
modes = pytest.mark.parametrize("mode", ["adaptive+reasoning", "late+reasoning"])


class WordTokenizer:
    """A tokenizer whose vocabulary grows with the words that it sees. Tags are special tokens, or else spelled out."""

    eos_token_id = 0

    def __init__(self, has_tags):
        self.ids = {"<eos>": 0, "a": 1}
        self.piece = f"<eos>|{'(?!<function=)(?:' + TAG.pattern + ')|' if has_tags else ''} ?[A-Za-z]+|(?s:.)"

    def __len__(self):
        return len(self.ids)

    @property
    def all_special_ids(self):
        return [token for text, token in self.ids.items() if TAG.fullmatch(text)]

    def encode(self, text, **_):
        return [self.ids.setdefault(piece, len(self)) for piece in re.findall(self.piece, text)]

    def decode(self, tokens, **_):
        return "".join(map(list(self.ids).__getitem__, tokens))

    def batch_decode(self, sequences):
        return list(map(self.decode, sequences))


def relaxed_in(script, mode, structure=PLAIN, *, prompt=PROMPT, has_tags=False, is_protected=True, has_classes=True):
    """Return the texts of the relaxed tokens. Every second frame is lost with its pipeline."""
    tokenizer = WordTokenizer(has_tags)
    start = tokenizer.encode(prompt)
    chosen, drafted = (start + tokenizer.encode(re.sub("⟦(.*?)¦(.*?)⟧", side, script + "<eos>")) for side in (r"\1", r"\2"))
    assert len(chosen) == len(drafted)
    size = len(tokenizer)
    rule = AcceptanceOptions(mode).rule(1.0, key_tokens(tokenizer, size) if is_protected and has_classes else CLASSES_UNKNOWN)
    texts, detokenizer = token_texts(tokenizer, size), Detokenizer(tokenizer, start)
    zones = OutputZones(texts, start, structure, detokenizer, relaxes_reasoning=Relaxation(rule, mode).relaxes_reasoning)
    session, lane, frames, positions, relaxed = Session(BlockingPolicy(500), SessionConfig(1000), rule), 1, 0, {0: -1}, []

    def verdict(row):
        tokens = dict.fromkeys(text[positions[row.id] + 1] for text in (chosen, drafted))
        top = tuple(Candidate(token, -0.7, -0.1 * rank) for rank, token in enumerate(tokens))
        return Verdict(row.id, top[0].token, 0.1, top, 0.69)

    queue = [events.LaneOpened(lane), events.Ask(start, len(chosen) - len(start), zones=zones if is_protected else None)]
    for event in queue:
        for action in session.step(event, 0.0):
            match action:
                case events.Draft(parents=[parent]):
                    tokens = tuple(events.DraftedToken(token, 0.5) for token in drafted[session.tree[parent].position + 1 :])
                    queue.append(events.Drafted(action.request, (events.Branch(parent, tokens),)))
                case events.Send() if (frames := frames + 1) % 2 == 0:
                    queue += [events.LaneLost(lane), events.LaneOpened(lane := lane + 1)]
                case events.Send():
                    for row in action.frame.nodes:
                        positions[row.id] = positions[row.parent] + 1
                    verdicts = tuple(verdict(row) for row in action.frame.nodes if row.wants_verdict)
                    queue.append(events.VerdictsArrived(action.lane, verdicts))
                case events.Emit():
                    relaxed += [tokenizer.decode([each.token]) for each in action.tokens if each.drift]
                    assert all(each.kl_bound > 0 for each in action.tokens if each.drift)
    assert not session.answering
    assert session.counts.reroutes > 0
    return relaxed


def assert_only_prose_is_relaxed(script, *arguments, **options):
    assert relaxed_in(script, *arguments, **options, is_protected=False) == re.findall("¦(.*?)⟧", script)
    assert relaxed_in(script, *arguments, **options) == [" large"] * script.count(FREE)


@pytest.mark.sampled("sessions")
@modes
@pytest.mark.parametrize("has_tags", [False, True])
@pytest.mark.parametrize("name", [name for name, form in vars(forms).items() if isinstance(form, forms.CallFormat)])
def test_a_call_is_exact_and_the_reasoning_before_it_is_not(mode, name, has_tags):
    calls = getattr(forms, name)
    thoughts = {"GPT_OSS": GPT_OSS_REASONING, "MUSE": MUSE_REASONING}.get(name, THINK)
    structure = OutputStructure(OutputFormat(thoughts, text=thoughts.content, calls=calls), TOOLS)
    call = calls.example("run", {"text": MISS}).replace("run", "⟦run¦ask⟧", 1)
    assert_only_prose_is_relaxed(f"{thoughts.opens}So{FREE}{thoughts.closes}{call}", mode, structure, has_tags=has_tags)


@modes
@pytest.mark.parametrize(
    "text",
    [
        f"```sh\n{MISS}\n```\nSo{FREE}",
        f"~~~\n{MISS}\n~~~\nSo{FREE}",
        f"```\n{MISS}\n\n{MISS}",
        f"<execute_command>\n<command>{MISS}",
        f"Use ``` so:\n```\n{MISS}",
        f"Run `{MISS}` as{FREE}",
        f'It says "{MISS}" as{FREE}',
        f"So, or else do as {MISS}",
        "Then⟦ Ann¦ Amy⟧ will do it",
        "Then open⟦ src¦ lib⟧/main.py",
        "Then open src/⟦main¦test⟧.py for me",
        "It has⟦ ¦ some⟧5 of them",
        "It has⟦ some¦ sixty⟧ of them here",
    ],
)
def test_code_copies_and_numbers_are_exact(mode, text):
    assert_only_prose_is_relaxed(f"So{FREE}\n{text}", mode)


@modes
@pytest.mark.parametrize("prompt", [f"{PROMPT}```\n", "def f(x):\n    pass\n\n#", f"{PROMPT}<function=run>\n"])
def test_code_that_the_prompt_began_is_exact(mode, prompt):
    assert_only_prose_is_relaxed(f"so {MISS}", mode, prompt=prompt)


@pytest.mark.parametrize("mode", ["adaptive", "late"])
@pytest.mark.parametrize("has_tags", [False, True])
@pytest.mark.parametrize("opening", ["<think>", ""], ids=["by the model", "by the template"])
def test_reasoning_is_exact_unless_asked_for(mode, has_tags, opening):
    structure = OutputStructure(OutputFormat(THINK, is_thinking=not opening))
    script = f"{opening}So it is⟦ small¦ tiny⟧ as we know.</think>So{FREE}"
    assert relaxed_in(script, mode, structure, has_tags=has_tags) == [" large"]
    assert relaxed_in(script, f"{mode}+reasoning", structure, has_tags=has_tags) == [" tiny", " large"]


def test_reasoning_that_is_exact_adds_nothing_to_the_kl_bound():
    tokenizer = WordTokenizer(has_tags=True)
    start, (word, end) = tokenizer.encode(PROMPT), tokenizer.encode(" so</think>")
    structure, texts = OutputStructure(OutputFormat(THINK, is_thinking=True)), token_texts(tokenizer, len(tokenizer))
    zones = OutputZones(texts, start, structure, Detokenizer(tokenizer, start), relaxes_reasoning=False)
    rule = LateRule(Adaptive(1.0), TokenTree(), is_last=bool, is_awaited=bool, may_branch=False, zones=zones)
    tokens = (word, word, end, word, word)
    bounds = [rule.committed(token, Verdict(0, token, 0.1, (Candidate(token, -0.7, 0.0),), 0.69)) for token in tokens]
    assert [bound > 0 for bound in bounds] == [False, False, False, False, True]


@modes
def test_only_reasoning_is_relaxed_under_a_schema(mode):
    structure = OutputStructure(OutputFormat(THINK, is_thinking=True), schema={"type": "array"})
    assert_only_prose_is_relaxed(f"So{FREE}</think>[1,⟦ true¦ false⟧, 2, 3]", mode, structure)


@modes
def test_a_fence_that_reasoning_leaves_open_does_not_invert_the_next_one(mode):
    assert_only_prose_is_relaxed(f"<think>So{FREE}\n```\nx\n</think>\n```\n{MISS}", mode, OutputStructure(OutputFormat(THINK)))


@pytest.mark.sampled("sessions")
@modes
@pytest.mark.parametrize("has_classes", [True, False])
@pytest.mark.parametrize("delimiter", ["</think>", "<think>", "<tool_call>", " functools", "`", "~"])
def test_a_draft_neither_adds_nor_replaces_a_delimiter(mode, delimiter, has_classes):
    form = OutputFormat(THINK, calls=forms.PHI if delimiter == " functools" else forms.TAGGED)
    for pair in (f"{delimiter}¦ so", f" so¦{delimiter}"):
        for is_thinking in (True, False):
            structure = OutputStructure(replace(form, is_thinking=is_thinking), TOOLS)
            script = f"So{FREE} Then⟦{pair}⟧ it is so"
            assert_only_prose_is_relaxed(script, mode, structure, has_tags=True, has_classes=has_classes)


@modes
def test_the_words_of_a_header_are_exact(mode):
    structure = OutputStructure(OutputFormat(GPT_OSS_REASONING, is_thinking=True, calls=forms.GPT_OSS), TOOLS)
    script = f"So{FREE}<|end|><|start|>assistant<|channel|>⟦final¦analysis⟧<|message|>So{FREE}"
    assert_only_prose_is_relaxed(script, mode, structure, has_tags=True)


def test_the_users_open_fence_ends_at_a_role_token_that_is_not_special():
    tokenizer, role = build_sentencepiece(legacy=False), "<\uff5cAssistant\uff5c>"
    tokenizer.add_tokens([role])
    texts = token_texts(tokenizer, len(tokenizer))
    texts[:4] = " big", " large", "\n```\n", "it is"
    prompt = [2, 3, tokenizer.convert_tokens_to_ids(role)]
    assert Zones(texts, [*prompt, 3]).allows(1, 0)
    assert not Zones(texts, [*prompt, 2, 3]).allows(1, 0)


def test_token_texts_keep_the_spaces_of_sentencepiece():
    tokenizer = build_sentencepiece(legacy=False)
    tokens = tokenizer.encode("how many 5", add_special_tokens=False)
    assert "".join(token_texts(tokenizer, len(tokenizer))[tokens]).strip() == "how many 5"
