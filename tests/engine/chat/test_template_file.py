"""A chat template is read out of JSON, and refused within any other wrapper."""

import json

import pytest

from dsd_engine.chat.given_template import read_template_file
from dsd_engine.chat.template_file import template_in

CHATML = "{% for m in messages %}<|im_start|>{{ m['role'] }}\n{{ m['content'] }}<|im_end|>\n{% endfor %}<|im_start|>assistant\n"
IN_STRINGS = "{% for m in messages %}{{ '<|im_start|>' + m['role'] + '\\n' + m['content'] }}{% endfor %}"
QUOTED = '{% for m in messages %}{{ m["content"] }}{% endfor %}'
COPIES = {
    "chat_template.json": lambda text: json.dumps({"chat_template": text}, indent=2),
    "tokenizer_config.json": lambda text: json.dumps({"added_tokens_decoder": {"0": {}}, "chat_template": text}),
    "a list of one": lambda text: json.dumps({"chat_template": [{"name": "default", "template": text}]}),
    "its line": lambda text: f'  "chat_template": {json.dumps(text)},\n',
    "quotes": json.dumps,
    "no quotes": lambda text: json.dumps(text)[1:-1] + "\n",
    "the first quote": lambda text: json.dumps(text)[:-1],
    "the last quote": lambda text: json.dumps(text)[1:] + ",",
}


@pytest.mark.parametrize("copy", COPIES)
@pytest.mark.parametrize("template", [CHATML, IN_STRINGS, QUOTED], ids=["ChatML", "escapes", "quotes"])
def test_a_template_is_read_out_of_any_part_of_a_json_file(template, copy):
    assert template_in(COPIES[copy](template)) == template


@pytest.mark.parametrize(
    "template",
    [CHATML, IN_STRINGS, IN_STRINGS + "\n", QUOTED, f"You're \"Bob\".\n{CHATML}```sql", f'{CHATML}{{"answer": "'],
    ids=range(6),
)
def test_a_plain_template_keeps_its_bytes_and_so_its_hash(template):
    assert template_in(template) == template


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (f"Use this:\n```jinja\n{CHATML}\n```\nGood luck!", "Markdown"),
        (f"<!doctype html><html><pre>{CHATML}</pre></html>", "web page"),
        (f'tokenizer.chat_template = """{CHATML}"""', "quotes"),
        (repr(QUOTED), "quotes"),
        (f"chat_template: |\n  {CHATML}", "a setting"),
        (json.dumps({"chat_template": CHATML}, indent=2).replace('"\n}', '",\n}'), "JSON in line 2"),
        (json.dumps({"template": CHATML}), "JSON without a chat_template"),
        (json.dumps({"chat_template": [{"name": name, "template": CHATML} for name in "ab"]}), "several templates"),
    ],
    ids=range(8),
)
def test_another_wrapper_is_named(text, reason):
    with pytest.raises(ValueError, match=reason):
        template_in(text)


@pytest.mark.sampled("grammars")
@pytest.mark.parametrize("encoding", ["utf-16", "utf-8-sig"])
def test_a_large_tokenizer_config_from_windows_gives_the_template_alone(tmp_path, encoding):
    config = {"added_tokens": [f"<unused{number}>" for number in range(20_000)], "chat_template": CHATML}
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(config, indent=2), encoding, newline="\r\n")
    assert read_template_file(tmp_path / "tokenizer_config.json") == CHATML.encode()
