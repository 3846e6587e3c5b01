"""Every request field of the installed SDKs is classified in `sdk_fields.py`, and those that change the answer take effect."""

import fnmatch
import re
from importlib import import_module
from typing import Literal, get_args, get_origin

import pytest
from pydantic import BaseModel, ValidationError
from typing_extensions import get_type_hints, is_typeddict

from dsd_client.chat.messages import InvalidRequest, to_template_messages
from dsd_client.gateway.anthropic.requests import CountTokensRequest, MessagesRequest
from dsd_client.gateway.ollama.requests import GenerateRequest, OllamaChatRequest
from dsd_client.gateway.openai.requests import ChatRequest, CompletionRequest
from dsd_client.gateway.openai_responses.requests import ResponseRequest
from dsd_client.gateway.protocol.errors import invalid_body
from tests.client.gateway import sdk_fields

HI = {"role": "user", "content": "Hi"}
REQUESTS = {
    "CHAT": ["openai.types.chat.completion_create_params:CompletionCreateParamsStreaming"],
    "COMPLETIONS": ["openai.types.completion_create_params:CompletionCreateParamsStreaming"],
    "EMBEDDINGS": ["openai.types.embedding_create_params:EmbeddingCreateParams"],
    "RESPONSES": [
        "openai.types.responses.response_create_params:ResponseCreateParamsStreaming",
        "openai.types.responses.input_token_count_params:InputTokenCountParams",
    ],
    "MESSAGES": [
        "anthropic.types.message_create_params:MessageCreateParamsStreaming",
        "anthropic.types.message_count_tokens_params:MessageCountTokensParams",
        "anthropic.types.beta.message_create_params:MessageCreateParamsStreaming",
        "anthropic.types.beta.message_count_tokens_params:MessageCountTokensParams",
    ],
    "OLLAMA": ["ollama._types:ChatRequest", "ollama._types:GenerateRequest"],
    "OLLAMA_EMBEDDINGS": ["ollama._types:EmbedRequest", "ollama._types:EmbeddingsRequest"],
}
"""The SDKs' types of each API's requests."""
BODIES = {
    "CHAT": (ChatRequest, {"messages": [HI]}),
    "COMPLETIONS": (CompletionRequest, {"prompt": "Hi"}),
    "RESPONSES": (ResponseRequest, {"input": "Hi"}),
    "MESSAGES": (MessagesRequest, {"messages": [HI], "max_tokens": 9}),
    "OLLAMA": (OllamaChatRequest, {"messages": [HI]}),
}
UNDECLARED = {"url", "image_url", "file", "file_data", "filename", "data", "media_type", "value", "properties", "required"}
"""The fields within media and schemas, which are read from plain JSON."""


def expanded(pattern):
    if not (group := re.search(r"\{([^{}]*)\}", pattern)):
        return [pattern]
    return [each for part in group[1].split(",") for each in expanded(pattern[: group.start()] + part + pattern[group.end() :])]


def matcher(*patterns):
    return re.compile("|".join(fnmatch.translate(each) for word in " ".join(patterns).split() for each in expanded(word))).match


def objects_in(annotation):
    """Yield the kinds of object that an annotation admits. Response models, which the SDKs take too, add no fields."""
    if is_typeddict(annotation):
        yield get_type_hints(annotation)
    elif isinstance(annotation, type) and issubclass(annotation, BaseModel):
        if annotation.__module__.startswith("ollama"):
            yield {name: field.annotation for name, field in annotation.model_fields.items()}
    elif get_origin(annotation) is not Literal:
        for argument in get_args(annotation):
            yield from objects_in(argument)


def literals_in(annotation):
    if get_origin(annotation) is Literal:
        return list(get_args(annotation))
    return [literal for argument in get_args(annotation) for literal in literals_in(argument)]


def unclassified(annotation, fields):
    """Return the paths within a request's type that have no entry."""
    is_obeyed = matcher(fields.obeyed, fields.containers)
    is_covered = matcher(*fields.refused, fields.no_effect, fields.foreign)
    missing = set()

    def is_open(path):
        if not (is_obeyed(path) or is_covered(path)):
            missing.add(path)
        return is_obeyed(path)

    def visit(annotation, path):
        for members in objects_in(annotation):
            kinds = [re.sub(r"_\d{8}$", "", kind) for kind in literals_in(members.pop("type", None))]
            for parent in filter(is_open, [f"{path}:{kind}" for kind in kinds]) if kinds else [path]:
                for name, inner in members.items():
                    if is_open(child := f"{parent}.{name}".lstrip(".")):
                        visit(inner, child)

    visit(annotation, "")
    return missing


@pytest.mark.faults("clients")
@pytest.mark.parametrize("api", REQUESTS)
def test_every_field_of_the_sdks_is_classified(api):
    types = [getattr(import_module(name.partition(":")[0]), name.partition(":")[2]) for name in REQUESTS[api]]
    assert sorted(path for each in types for path in unclassified(each, getattr(sdk_fields, api))) == []


def test_a_new_field_or_member_is_reported_at_any_depth():
    from openai.types.completion_create_params import CompletionCreateParamsStreaming
    from openai.types.shared_params import ResponseFormatText
    from typing_extensions import TypedDict

    class Options(TypedDict):
        include_usage: bool
        new: bool

    class Later(CompletionCreateParamsStreaming):
        flavour: str
        stream_options: Options | ResponseFormatText

    assert unclassified(Later, sdk_fields.COMPLETIONS) == {"flavour", "stream_options.new", "stream_options:text"}


@pytest.mark.faults("clients")
@pytest.mark.parametrize("api", BODIES)
def test_the_gateway_reads_every_field_that_counts_as_obeyed(api):
    models = [BODIES[api][0], GenerateRequest] if api == "OLLAMA" else [BODIES[api][0]]
    schemas = [model.model_json_schema() for model in models]
    objects = [each for schema in schemas for each in (schema, *schema["$defs"].values())]
    declared = {name for each in objects for name in each.get("properties", ())}
    paths = [path for word in getattr(sdk_fields, api).obeyed.split() for path in expanded(word)]
    names = {name for path in paths if ":" not in (name := path.rpartition(".")[2].strip("*"))}
    assert names - declared - UNDECLARED == set()


def translated(api, **fields):
    model, body = BODIES[api]
    request = model.model_validate(body | fields)
    if api == "RESPONSES":
        return request.as_updated_by(request.items).as_inference(request.items)
    return request.as_inference(-1) if api == "OLLAMA" else request.as_inference()


@pytest.mark.parametrize(("api", "path"), [(api, path) for api in BODIES for path in getattr(sdk_fields, api).refused])
def test_a_refusal_names_the_field_and_the_remedy(api, path):
    fields = getattr(sdk_fields, api).refused[path]
    with pytest.raises((ValidationError, InvalidRequest)) as raised:
        translated(api, **fields)
    message = str(raised.value)
    if raised.type is ValidationError:
        errors = [each | {"loc": ("body", *each["loc"])} for each in raised.value.errors()]
        message = invalid_body(errors).body["error"]["message"]
    assert re.match(rf"({'|'.join(fields)})\b.*; \w", message), message


# -- fields that are obeyed --------------------------------------------------------------------------------------------------


def turns(api, **fields):
    return to_template_messages(translated(api, **fields).prompt.messages)


def test_between_tools_switches_reasoning_off():
    assert translated("MESSAGES", thinking={"type": "between_tools"}) == translated("MESSAGES", thinking={"type": "disabled"})


def test_the_first_request_of_a_thread_is_answered_and_a_compaction_is_counted():
    assert translated("MESSAGES", thread={"type": "create"}, resumption={"type": "enabled"}) == translated("MESSAGES")
    assert CountTokensRequest.model_validate({"messages": [HI], "compaction": {"type": "summarize"}}).as_inference()


def test_a_system_message_is_shown_until_its_clear_at():
    brief = {"role": "system", "content": "In French.", "clear_at": "next_user_message"}
    later = [{"role": "assistant", "content": "Salut"}, HI]
    assert [turn["role"] for turn in turns("MESSAGES", messages=[HI, brief])] == ["user", "system"]
    assert turns("MESSAGES", messages=[HI, brief, *later]) == [HI, *later]
    assert len(turns("MESSAGES", messages=[HI, brief | {"clear_at": "never"}, *later])) == 4


def test_the_effort_of_the_latest_system_message_holds():
    configs = [{"role": "system", "output_config": {"effort": effort}} for effort in ("high", "low")]
    chat = translated("MESSAGES", messages=[*configs, HI], output_config={"effort": "max"}).prompt
    assert (chat.template_variables["reasoning_effort"], len(chat.messages)) == ("low", 1)


def test_tools_are_added_and_withdrawn_by_the_messages():
    def change(kind, **tool):
        form = "tool_definition" if "definition" in tool else "tool_reference"
        return {"type": f"tool_{kind}", "tool": {"type": form, **tool}}

    def offered(*blocks):
        messages = [HI, {"role": "system", "content": list(blocks)}]
        chat = translated("MESSAGES", messages=messages, tools=[sdk_fields.TOOL]).prompt
        return [tool.function.name for tool in chat.tools.tools]

    added, removed = change("addition", definition=sdk_fields.TOOL | {"name": "g"}), change("removal", name="f")
    assert (offered(added), offered(added, removed)) == (["f", "g"], ["g"])
    assert offered(removed, change("addition", name="f")) == ["f"]
    assert offered({"type": "compaction", "content": "So far.", "tool_changes": [removed]}) == []


def test_input_examples_and_a_failed_status_reach_the_model():
    [tool] = translated("MESSAGES", tools=[sdk_fields.TOOL | {"input_examples": [{"of": "ä"}]}]).prompt.tools.told
    assert tool.function.description == 'Example input: {"of": "ä"}'
    result = {"type": "tool_result", "tool_use_id": "c", "content": "no file", "status": "failed"}
    assert turns("MESSAGES", messages=[{"role": "user", "content": [result]}])[0]["content"].endswith("Error: no file")


@pytest.mark.parametrize(
    ("keep", "kept"), [("all", "abc"), ({"type": "all"}, "abc"), (None, "bc"), ({"type": "thinking_turns", "value": 2}, "abc")]
)
def test_clear_thinking_keeps_the_reasoning_of_the_latest_turns(keep, kept):
    a, b, c = ({"role": "assistant", "content": [{"type": "thinking", "thinking": thought}]} for thought in "abc")
    result = {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "c"}]}
    edits = {"edits": [{"type": "clear_thinking_20251015", "keep": keep}]}
    shown = turns("MESSAGES", messages=[HI, a, HI, b, result, c, HI], context_management=edits)
    assert "".join(turn.get("reasoning_content", "") for turn in shown) == kept


def test_reasoning_context_chooses_the_reasoning_that_the_model_sees():
    a, b = ({"type": "reasoning", "content": [{"type": "reasoning_text", "text": thought}]} for thought in "ab")
    for context, kept in ("auto", "ab"), ("current_turn", "b"):
        shown = turns("RESPONSES", input=[HI, a, HI, b], reasoning={"context": context})
        assert "".join(turn.get("reasoning_content", "") for turn in shown) == kept
    assert translated("RESPONSES", reasoning={"context": "all_turns"}).prompt.template_variables["preserve_thinking"] is True


def test_a_prewarm_generates_nothing():
    assert translated("RESPONSES", max_output_tokens=16, prompt_cache_options={"prewarm": True}).max_tokens == 0


def test_the_latest_configuration_update_sets_the_effort_and_the_schema():
    shaped = {"format": {"type": "json_schema", "name": "n", "schema": {"type": "integer"}}}
    first = {"type": "configuration_update", "text": shaped, "reasoning": {"effort": "high"}}
    second = {"type": "configuration_update", "reasoning": {"effort": "low"}}
    request = translated("RESPONSES", input=[first, HI, second], reasoning={"effort": "none"})
    assert (request.schema, request.prompt.template_variables["reasoning_effort"]) == ({"type": "integer"}, "low")
    assert translated("RESPONSES", input=[first, HI, second | {"text": {"format": {"type": "text"}}}]).schema is None


def test_verbosity_is_asked_for_after_the_system_prompt():
    system = {"role": "system", "content": "Be kind."}
    expected = [system, {"role": "system", "content": "Keep your answers brief."}, HI]
    assert turns("CHAT", messages=[system, HI], verbosity="low") == expected
    assert turns("RESPONSES", input=[system, HI], text={"verbosity": "low"}) == expected
    assert turns("CHAT", verbosity="medium") == [HI]


def test_a_function_call_in_the_history_is_a_tool_call():
    called = {"role": "assistant", "function_call": {"name": "f", "arguments": "{}"}}
    _, call, result = turns("CHAT", messages=[HI, called, {"role": "function", "name": "f", "content": "7"}])
    assert (result["role"], result["tool_call_id"]) == ("tool", call["tool_calls"][0]["id"])
