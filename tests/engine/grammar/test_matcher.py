"""The tokens that a grammar allows, and the schemas that are refused."""

import json
import random
import time
from typing import Any

import numpy as np
import pytest
from llguidance import LLTokenizer, TokenizerWrapper

from dsd_core.errors import UsageError
from dsd_core.speculation.ids import TokenId
from dsd_core.speculation.sampling import history
from dsd_core.speculation.sampling.history import History
from dsd_core.speculation.sampling.target import Grammar
from dsd_engine.grammar.grammars import Grammars
from dsd_engine.grammar.harmless import require_safe_grammar
from dsd_engine.grammar.matcher import Matcher
from dsd_engine.grammar.schema import ANY_OBJECT, joined_grammar, schema_grammar
from dsd_engine.grammar.vocabulary import read_vocabulary
from tests.conftest import END, build_tokenizer
from tests.engine.grammar.masks import allowed_ids

PERSON: dict[str, Any] = {
    "type": "object",
    "properties": {"name": {"type": "string"}, "age": {"type": "integer"}, "of": {"anyOf": [{"$ref": "#"}, {"type": "null"}]}},
    "required": ["name", "age"],
    "additionalProperties": False,
}
ENDS = (TokenId(0),)
TOKENIZER = build_tokenizer()
WIDTH = len(TOKENIZER) + 3
VOCABULARY = read_vocabulary(TOKENIZER, WIDTH)


def matcher(schema: Any, ends: tuple[TokenId, ...] = ENDS) -> Matcher:
    return Matcher(VOCABULARY, Grammar(schema_grammar(schema), ends))


def tokens(text: str) -> np.ndarray[Any, np.dtype[np.int64]]:
    return np.array(TOKENIZER.encode(text, add_special_tokens=False), dtype=np.int64)


def walk(through: Matcher, steps: int, chance: random.Random) -> list[int]:
    path: list[int] = []
    for _ in range(steps):
        allowed = allowed_ids(through, np.array(path, dtype=np.int64))
        if allowed is None:
            return path[:-1]
        path.append(int(chance.choice(allowed.tolist())))
    return path


@pytest.mark.faults("grammars")
def test_allowed_tokens_depend_only_on_the_path() -> None:
    chance, wandering = random.Random(5), matcher(PERSON)
    paths = [walk(matcher(PERSON), 25, chance) for _ in range(12)]
    for _ in range(150):
        path = chance.choice(paths)
        place = np.array(path[: chance.randint(0, len(path))], dtype=np.int64)
        here, fresh = allowed_ids(wandering, place), allowed_ids(matcher(PERSON), place)
        assert (here is None) == (fresh is None)
        assert here is None or fresh is None or here.tolist() == fresh.tolist()


@pytest.mark.parametrize("terminal", ["<[{0}]>", "<[{0}-0{0}]>", "<[+{0},{0},]>", "<[^{2}-{3},0-{1}]>"])
def test_a_rejected_draft_leaves_no_trace_among_text_tokens_that_are_named_by_id(terminal):
    script = tokens("the answer is here")
    rules = "start: " + " ".join(terminal.format(token, token - 1, token + 1, WIDTH - 1) for token in script)
    text = json.dumps({"grammars": [{"lark_grammar": rules}]}).replace("<", "\\u003c")
    found = Matcher(VOCABULARY, Grammar(text, ENDS))
    for length in (*range(len(script)), *reversed(range(len(script)))):
        assert allowed_ids(found, script[:length]).tolist() == [script[length]]
        assert found.valid_length(script) == len(script)


@pytest.mark.parametrize("ends", [(0,), (0, 9), (WIDTH - 1,)])
@pytest.mark.parametrize("schema", [PERSON, {"type": "integer"}, {"enum": ["a", "b"]}], ids=["person", "integer", "enum"])
def test_a_draft_is_allowed_exactly_if_the_mask_has_it(schema, ends):
    found, chance = matcher(schema, ends), random.Random(1)
    for path in (walk(found, 30, chance) for _ in range(2)):
        for place in (np.array(path[:length], np.int64) for length in range(len(path) + 1)):
            tested = {token for token in range(-1, WIDTH + 9) if found.allows(place, token)}
            masked = set(allowed_ids(found, place).tolist())
            assert tested >= masked if found.forced(place) else tested == masked


def test_only_end_tokens_are_allowed_once_the_schema_is_satisfied() -> None:
    found = matcher(PERSON, (TokenId(0), TokenId(9)))
    said = tokens('{"name": "mia", "age": 7}')
    allowed = allowed_ids(found, said)
    assert allowed is not None
    assert allowed.tolist() == [0, 9]
    assert allowed_ids(found, np.append(said, 9)) is None
    assert allowed_ids(found, np.append(said, 5)) is None
    within = allowed_ids(found, said[:-1])
    assert within is not None
    assert 0 not in within


def test_the_fixed_start_of_an_object_is_forced() -> None:
    forced = matcher(PERSON).forced(tokens(""))
    assert TOKENIZER.decode(forced) == '{"name": "'


class JoinedQuote:
    """A tokenizer of single letters, and of a quote with the letter behind it."""

    bos_token_id, eos_token_id, special_token_ids = None, 0, (0,)
    tokens = (b"", *(bytes([byte]) for byte in range(32, 127)), b'"a')

    def __call__(self, text: bytes) -> list[int]:
        return [self.tokens.index(bytes([byte])) for byte in text]


def test_an_opening_quote_is_likely_but_not_forced_if_a_longer_token_contains_it() -> None:
    vocabulary = LLTokenizer(TokenizerWrapper(JoinedQuote()), n_vocab=len(JoinedQuote.tokens))
    found, quote = Matcher(vocabulary, Grammar(schema_grammar({"type": "string"}), ENDS)), JoinedQuote()(b'"')
    start = np.array([], dtype=np.int64)
    assert allowed_ids(found, start) is not None
    assert len(allowed_ids(found, start)) == 2  # type: ignore[arg-type]
    assert found.forced(start) == []
    assert [found.likely(start)] == quote
    assert found.likely(np.array(quote)) is None


def test_a_control_token_in_a_schema_is_text() -> None:
    found = matcher({"const": f"a{END}b"})
    path: list[int] = []
    while 0 not in (allowed := allowed_ids(found, np.array(path, dtype=np.int64))):  # type: ignore[operator]
        assert allowed is not None
        path.append(int(allowed[0]))
    assert json.loads(TOKENIZER.decode(path)) == f"a{END}b"


@pytest.mark.parametrize(
    ("schema", "why"),
    [
        ({"$ref": "#"}, "allows nothing"),
        ({"properties": {"a": {"$ref": "#/$defs/A"}}, "$defs": {"A": {"allOf": [{"$ref": "#/$defs/A"}]}}}, "defined by itself"),
        ({"not": {"type": "null"}}, "at #/not"),
        ({"type": "string", "pattern": "(?=a)b"}, "look-around"),
        ({"$ref": "http://127.0.0.1:9/schema"}, "names nothing within the schema"),
        ({"type": "integer", "minimum": 5, "maximum": 3}, "minimum"),
        ({"type": "integer", "multipleOf": 1_000_003}, "multipleOf"),
        ({"type": "number", "multipleOf": 1.00003}, "multipleOf"),
        ({"allOf": [{"type": "integer", "multipleOf": 997}, {"multipleOf": 101}]}, "multipleOf"),
        ([], "a schema is a JSON object"),
        ({"const": float("nan")}, "not valid JSON"),
        ({"enum": ["x" * 1000 + str(number) for number in range(1000)]}, "over the limit"),
    ],
)
def test_an_unenforceable_schema_is_refused_quickly_with_the_cause(schema: Any, why: str) -> None:
    began = time.process_time()
    with pytest.raises(UsageError, match=why) as refused:
        matcher(schema)
    assert time.process_time() - began < 2
    assert "\n" not in str(refused.value)


def test_an_infinitely_nested_schema_is_refused() -> None:
    endless: dict[str, Any] = {}
    endless["items"] = endless
    with pytest.raises(UsageError, match="nested too deeply"):
        schema_grammar(endless)


def test_annotation_keywords_are_ignored_and_nullable_allows_null() -> None:
    for schema in ({"type": "string", "format": "password"}, {"type": "string", "x-guidance": {"whitespace_flexible": True}}):
        assert allowed_ids(matcher(schema), tokens('"a"')) is not None
    nullable = matcher({"type": "object", "properties": {"nullable": {"type": "string", "nullable": True}}})
    assert allowed_ids(nullable, tokens('{"nullable": null}')) is not None


@pytest.mark.parametrize(
    "text",
    [
        "",
        "[]",
        '{"grammars": []}',
        '{"grammars": [5]}',
        '{"grammars": [{"json_schema": {"multipleOf": Infinity}}]}',
        "[" * 100_000,
        joined_grammar({"lark_grammar": 'start: %json {"multipleOf": 1000003}'}),
    ],
)
def test_a_malformed_or_expensive_grammar_from_a_peer_is_refused(text: str) -> None:
    with pytest.raises(UsageError):
        require_safe_grammar(text)


@pytest.mark.parametrize(
    ("rules", "cause"),
    [
        ("%import common.INT\nstart: INT", "the grammar uses %import, which is not supported; write out the imported rules$"),
        ('start: %json {"type": "integer"}', 'uses %json, .* append {"name": "part", "json_schema": .* write @part'),
        ('start: %lark {start: "a"}', 'uses %lark, .* append {"name": "part", "lark_grammar": .* write @part'),
        ('start: %regex {"substring_chars": "ab"}', "the grammar uses %regex, .* a regular expression between slashes"),
        ('start: ("a"', "grammar cannot be enforced"),
    ],
)
async def test_a_refused_lark_grammar_names_its_cause(rules, cause):
    grammar = Grammar(joined_grammar({"lark_grammar": rules}), ENDS)
    with pytest.raises(UsageError, match=cause):
        await Grammars(build_tokenizer, WIDTH).matcher(grammar)


@pytest.mark.parametrize(
    ("rules", "others"),
    [
        ('start: "n=" INT\nINT: /[0-9]+/', []),
        ('start: "n=" @part', [{"name": "part", "json_schema": {"type": "integer"}}]),
        ('start: "n=" @part', [{"name": "part", "lark_grammar": "start: /[0-9]+/"}]),
        ('start: "n=" /[0-9]+/', []),
    ],
    ids=["import", "json", "lark", "regex"],
)
async def test_the_remedy_for_a_refused_directive_gives_a_grammar_that_is_enforced(rules, others):
    grammar = Grammar(joined_grammar({"lark_grammar": rules}, *others), ENDS)
    through = await Grammars(build_tokenizer, WIDTH).matcher(grammar)
    assert ENDS[0] in allowed_ids(through, tokens("n=42"))
    assert ENDS[0] not in allowed_ids(through, tokens("n="))
    assert tokens('"')[0] not in allowed_ids(through, tokens("n="))


async def test_matchers_of_one_grammar_have_independent_state() -> None:
    grammars = Grammars(build_tokenizer, WIDTH)
    asked = Grammar(schema_grammar(ANY_OBJECT), ENDS)
    one, other = await grammars.matcher(asked), await grammars.matcher(asked)
    assert allowed_ids(one, tokens('{"a": 1')) is not None
    allowed = allowed_ids(other, tokens(""))
    assert allowed is not None
    assert {TOKENIZER.decode([token])[:1] for token in allowed.tolist()} == {"{"}


def test_a_move_in_a_long_completion_compares_only_recent_tokens(monkeypatch):
    compared, common_prefix = [], history.common_prefix
    monkeypatch.setattr(history, "common_prefix", lambda *pair: compared.append(min(map(len, pair))) or common_prefix(*pair))
    prompt, said = tokens("the fox").tolist(), tokens('{"name": "' + "fox " * 5000).tolist()
    trunk, found, fresh = History().continued(0, prompt + said), matcher(PERSON), matcher(PERSON)
    branches = [tokens(text).tolist() for text in ("dog", '", "age": 1', "", '", ')]
    masks = [found.mask(trunk.with_drafts(drafts).since(len(prompt))) for drafts in branches]
    assert max(compared) <= history.MAX_RECENT_TOKENS < len(said)
    assert np.array_equal(masks, [fresh.copy().mask(np.array(said + drafts)) for drafts in branches])
