"""Which parts of a tool's schema are enforced, relaxed or refused."""

import numpy as np
import pytest

from dsd_client.chat.messages import FunctionTool, InvalidRequest
from dsd_client.chat.tools.schemas import constrain_tools
from dsd_core.errors import UsageError
from dsd_engine.chat.tool_formats import CLOSE_GLM, FUNCTIONS, GEMMA, TAGGED
from dsd_engine.grammar.members import MAX_EARLY_UNDECLARED
from dsd_engine.grammar.schema import ANY_OBJECT
from tests.client.chat.many_tools import realistic_tools
from tests.client.chat.test_call_formats import tokens_of
from tests.engine.grammar.masks import allowed_ids
from tests.fuzz.test_grammar_properties import Constrained

UNENFORCEABLE = {
    "uniqueItems": True,
    "contains": {"const": "a"},
    "not": {"const": ["b"]},
    "if": {"minItems": 1},
    "dependentRequired": {"a": ["b"]},
    "oneOf": [{"minItems": 1}, {"maxItems": 1}],
    "pattern": "^(?!x)",
    "patternProperties": {"(?=a)": {}},
    "multipleOf": 1_000_003,
    "$ref": "other.json",
    "required": True,
    "type": "list",
}


def note(tags):
    return {"type": "object", "properties": {"shelf": {"enum": ["north"]}, "tags": tags}, "required": ["shelf", "tags"]}


async def admitter(parameters, form=TAGGED, strict=False):
    async def compiled(schemas):
        return Constrained(schemas["go"], form)

    tool = {"type": "function", "function": {"name": "go", "parameters": parameters, "strict": strict}}
    constrained, _ = await constrain_tools([FunctionTool.model_validate(tool)], compiled)
    return lambda **arguments: constrained.admits(form.example("go", arguments))


@pytest.mark.parametrize("keyword", UNENFORCEABLE)
async def test_an_unenforceable_keyword_is_dropped_or_in_strict_mode_refused_with_its_path(keyword):
    schema = note({"type": "array", "items": {"type": "string"}, "maxItems": 2, "then": {}, keyword: UNENFORCEABLE[keyword]})
    for form in (TAGGED, GEMMA):
        admits = await admitter(schema, form)
        assert admits(tags=["a", "b"], shelf="north")
        assert not admits(shelf="east", tags=["a"])
        assert not admits(shelf="north", tags=["a", "b", "c"])
        assert not admits(shelf="north")
    with pytest.raises(InvalidRequest) as refusal:
        await admitter(schema, strict=True)
    assert f"at #/properties/tags/{keyword}:" in str(refusal.value)


async def test_a_value_that_the_call_format_cannot_express_relaxes_only_its_argument():
    admits = await admitter(note({"enum": ["a", "\n</parameter>\n"]}), FUNCTIONS)
    assert admits(shelf="north", tags="b")
    assert not admits(shelf="east", tags="a")
    assert not admits(shelf="north")


@pytest.mark.parametrize("form", [TAGGED, FUNCTIONS, GEMMA])
async def test_a_tool_without_parameters_gets_no_arguments(form):
    for parameters in (None, {}, {"type": "object", "properties": {}, "required": [], "title": "Clock"}):
        admits = await admitter(parameters, form)
        assert admits()
        assert not admits(city="Rome")
    assert (await admitter({"type": "object"}, form))(city="Rome")


@pytest.mark.parametrize("is_open", [False, True])
@pytest.mark.parametrize("form", [TAGGED, FUNCTIONS, CLOSE_GLM, GEMMA])
def test_the_grammar_rejects_a_duplicate_argument(form, is_open):
    schema = {"properties": {"aa": {"type": "integer"}, "bb": {"type": "integer"}}, "additionalProperties": is_open}
    constrained, call = Constrained(schema, form), form.example("go", {"bb": 1, "aa": 2})
    assert constrained.admits(call)
    assert not constrained.admits(call.replace("aa", "bb"))
    assert form.arguments or not constrained.admits(call.replace("aa", "b\\u0062"))


@pytest.mark.parametrize("required", [1, 61])
async def test_seventy_arguments_may_come_in_any_order(required):
    names = [f"p{number}" for number in range(70)]
    admits = await admitter({"properties": {name: {"type": "null"} for name in names}, "required": names[-required:]})
    assert admits(**dict.fromkeys(reversed(names)))
    assert not admits(**dict.fromkeys(names[:-1]))


@pytest.mark.parametrize("form", [TAGGED, FUNCTIONS, GEMMA])
@pytest.mark.parametrize(
    ("stated", "forced", "early"),
    [({}, False, MAX_EARLY_UNDECLARED), ({"additionalProperties": True}, True, MAX_EARLY_UNDECLARED), ({}, True, 0)],
)
def test_undeclared_arguments_before_a_required_one_are_limited(form, stated, forced, early):
    constrained = Constrained({"required": ["m"], **stated}, form, required=forced)
    others = {f"a{number}": 1 for number in range(early)}
    assert constrained.admits(form.example("go", {**others, **dict.fromkeys("muvwxyz", 1)}))
    assert not constrained.admits(form.example("go", {**others, "b": 1, "m": 1}))


@pytest.mark.parametrize(
    ("schema", "text"), [({"type": "integer", "maximum": 70}, "70"), ({"pattern": "^ab(cd)?$", "maxLength": 3}, "ab")]
)
def test_a_special_token_closes_a_value_that_cannot_grow(schema, text):
    constrained = Constrained({"properties": {"a": {"type": "string", **schema}}}, CLOSE_GLM)
    path = np.array(tokens_of(constrained.tokenizer, CLOSE_GLM.example("go", {"a": text})))
    assert path[-2] in allowed_ids(constrained.matcher, path[:-2])
    assert constrained.matcher.likely(path[:-2]) is None


async def test_one_bad_tool_among_hundreds_is_found_by_bisection():
    tools = [FunctionTool.model_validate(tool) for tool in realistic_tools(309)]
    bad, sizes = tools[200].function.name, []

    async def compiled(schemas):
        sizes.append(len(schemas))
        if schemas.get(bad, ANY_OBJECT) != ANY_OBJECT:
            raise UsageError("it cannot be compiled")
        return "grammar"

    _, schemas = await constrain_tools(tools, compiled)
    assert [name for name, schema in schemas.items() if schema == ANY_OBJECT] == [bad]
    assert len(sizes) < 25
    assert sum(sizes) < 5 * len(tools)


def test_a_template_gets_a_tools_name_and_description_before_its_parameters() -> None:
    for given in ({}, {"parameters": {"type": "object"}}):
        function = {**given, "description": "Counts.", "name": "count"}
        tool = FunctionTool.model_validate({"type": "function", "function": function})
        assert list(tool.as_templates_read_it["function"]) == ["name", "description", "parameters"]
