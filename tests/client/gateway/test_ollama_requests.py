"""The translation of Ollama's fields. The values are those of the real server (`make faults-differential`)."""

import pytest

from dsd_client.chat.messages import InvalidRequest
from dsd_client.gateway.models.model_cards import ModelCard
from dsd_client.gateway.ollama.models import shown_model
from dsd_client.gateway.ollama.requests import GenerateRequest, OllamaChatRequest
from dsd_client.gateway.protocol.inference import Chat, Infill, RawPrompts

pytestmark = pytest.mark.quick


def translated(**fields):
    return GenerateRequest.model_validate({"prompt": "Hi"} | fields).as_inference(-1)


@pytest.mark.parametrize(
    ("options", "sampling"),
    [
        ({"mirostat": 2, "tfs_z": 0.5, "typical_p": 1, "penalize_newline": True}, {}),
        ({"top_k": 40.0, "seed": 7.0, "repeat_last_n": 16.0}, {"top_k": 40, "seed": 7, "penalty_window": 16}),
        ({"temperature": -1, "top_p": 1.5, "top_k": -1}, {"temperature": 0, "top_p": 1, "top_k": 0}),
        ({"temperature": 2.5, "presence_penalty": 3}, {"temperature": 2.5, "presence_penalty": 3}),
        ({"seed": 2**63 + 1, "repeat_last_n": -1}, {"seed": 2**63 + 1, "penalty_window": 0}),
    ],
)
def test_no_number_in_the_options_is_refused(options, sampling):
    assert translated(options=options).sampling == sampling


@pytest.mark.parametrize(
    ("template", "fields", "prompt"),
    [
        ("{{ .Prompt }}", {"prompt": "{{ .System }}", "system": "S"}, "{{ .System }}"),
        ("{{ .Suffix }}|{{.Prompt}}", {"suffix": "end"}, "end|Hi"),
        (" {{- if .System }}[{{ .System }}]{{ else }}-{{ end -}} {{ .Prompt }}:{{ .Response }}.", {"system": "S"}, "[S]Hi:"),
        ("{{ if .System }}{{ if .Suffix }}a{{ else }}b{{ end }}{{ else }}c{{ end }}", {}, "c"),
    ],
)
def test_a_template_writes_a_raw_prompt(template, fields, prompt):
    assert translated(template=template, **fields).prompt == RawPrompts([prompt])


@pytest.mark.parametrize("template", ["{{ end }}", "{{ .Prompt", "{{ json .Prompt }}", "{{.Prompt}}" * 5], ids=range(4))
def test_a_malformed_or_costly_template_is_refused(template):
    with pytest.raises(InvalidRequest):
        translated(template=template, prompt="." * 1000)


def test_the_shown_template_means_the_model_s_own():
    assert translated(template=shown_model(ModelCard("kelp", "", 0, 0))["template"]) == translated()


def test_an_empty_suffix_is_an_infill_unless_the_request_has_the_fields_of_a_question():
    assert translated(suffix="").prompt == Infill(["Hi"], "", fallback=translated().prompt)
    assert isinstance(translated(suffix="", system="", template="").prompt, Chat)
    assert translated(suffix="", raw=True).prompt == RawPrompts(["Hi"])


def test_a_message_without_a_role_is_the_users():
    request = OllamaChatRequest.model_validate({"messages": [{"content": "Hi"}, {"role": None}]})
    assert [message.role for message in request.messages] == ["user", "user"]


def test_a_role_may_have_any_case_and_name():
    request = OllamaChatRequest.model_validate({"messages": [{"role": role} for role in ("System", "page")]})
    assert [message.role for message in request.messages] == ["system", "user"]


def test_the_names_of_fields_may_have_any_case():
    assert GenerateRequest.model_validate({"Prompt": "Hi", "RAW": True}).as_inference(-1) == translated(raw=True)
    [message] = OllamaChatRequest.model_validate({"Messages": [{"Role": "system", "Content": "Hi"}]}).messages
    assert (message.role, message.text) == ("system", "Hi")


def test_a_tool_may_lack_its_type_and_come_twice():
    tools = [{"type": kind, "function": {"name": name}} for kind, name in (("", "a"), (None, "b"), ("function", "a"))]
    chat = OllamaChatRequest.model_validate({"messages": [{"role": "user"}], "tools": tools}).as_inference(-1).prompt
    assert [tool.function.name for tool in chat.tools.told] == ["a", "b"]
