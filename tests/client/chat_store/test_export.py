"""A chat as Markdown and as JSON."""

import json
import random
from dataclasses import replace

import pytest
from markdown_it import MarkdownIt

from dsd_client.chat_store.export import as_json, as_markdown
from dsd_client.chat_store.inert_markdown import fenced, inert
from dsd_client.chat_store.messages import LOST_DOCUMENT, LOST_IMAGE
from dsd_client.chat_store.records import Turn
from tests.client.chat_store.sample_chats import FILES, NOTES, PHOTO, chat, said

PIECES = [
    "<script>",
    "![](http://a/b)",
    "[a](b)",
    "```",
    "````",
    "~~~",
    "\n",
    "\n\n",
    "# ",
    "*a*",
    "&amp;",
    "\\",
    " ",
    "|",
    "é",
]


def test_json_has_every_version_in_openais_format_with_its_attachments():
    edited = chat("c", "Look", "old", attachments=(PHOTO, NOTES)).with_turn(Turn("e", "0", "new", (), said("So.", "Hm.")))
    edited = replace(edited, header=replace(edited.header, system="Be kind", model="tiny"))
    image = {"type": "image_url", "image_url": {"url": "data:image/png;base64,iVBORyBwaXhlbHM="}}
    old = [{"role": "user", "content": "old"}, {"role": "assistant", "content": "re: old"}]
    assert json.loads(as_json(edited, FILES.get)) == {
        "title": "Look",
        "model": "tiny",
        "messages": [
            {"role": "system", "content": "Be kind"},
            {"role": "user", "content": [image, {"type": "text", "text": f"{FILES['n'].decode()}\nLook"}]},
            {"role": "assistant", "content": "re: Look"},
            {"role": "user", "content": "new"},
            {"role": "assistant", "content": "So.", "reasoning_content": "Hm."},
        ],
        "path": ["0", "e"],
        "other_versions": [{"id": "1", "parent": "0", "messages": old}],
    }
    assert json.loads(as_json(edited, {}.get))["messages"][1]["content"] == f"{LOST_IMAGE}\n{LOST_DOCUMENT}\nLook"


def test_markdown_keeps_an_answers_formatting():
    exported = as_markdown(
        chat("c", "Why?", attachments=(PHOTO, NOTES)).with_turn(Turn("1", "0", "So?", (), said("**A**", "Hm")))
    )
    assert exported.split("\n\n") == [
        *("# Why?", "**user**", "*An image*", "*File: notes.pdf*", "```text\nWhy?\n```", "**assistant**", "re: Why?"),
        *("**user**", "```text\nSo?\n```", "**reasoning**", "```text\nHm\n```", "**assistant**", "**A**\n"),
    ]


def test_what_a_person_has_typed_stays_text_even_after_an_answer_that_was_cut_in_a_code_block():
    draw = random.Random(0)
    for _ in range(100):
        text = "a" + "".join(draw.choices(PIECES, k=8))
        cut = Turn("0", None, "first", (replace(NOTES, name=text),), said(f"{draw.choice(['```', '~~~~'])}python\nx = "))
        written = chat("c", "first", text).with_turn(cut).with_turn(Turn("1", "0", text))
        tokens = MarkdownIt().parse(as_markdown(replace(written, header=replace(written.header, title=text))))
        title, _, name, *_ = ("".join(each.content for each in token.children) for token in tokens if token.children)
        assert (title, name) == (" ".join(text.split()), f"File: {title}")
        assert {each.type for each in tokens[1].children} == {"text"}
        assert (tokens[-1].type, tokens[-1].content) == ("fence", f"{text}\n")


def test_json_names_the_model_of_the_last_answer_or_of_the_chat_or_none():
    plain = chat("c", "Why?")
    named = replace(plain, header=replace(plain.header, model="earlier"))
    answered = named.with_turn(Turn("1", "0", "So?", (), replace(said("So."), stats={"model": "later"})))
    assert [json.loads(as_json(each, {}.get))["model"] for each in (plain, named, answered)] == [None, "earlier", "later"]


@pytest.mark.parametrize(
    "answer",
    [
        "# A\n\n- **b** and *c*\n\n| d | e |\n|---|---|\n| 1 < 2 | `List<int>` |",
        "```html\n<script>![a](b)</script>\n```",
        "1. So:\n\n   ~~~\n   <b>\n   ~~~\n\nAnd:\n\n    <i>",
        "[a](https://example.org) <https://example.org> \\<b> Hello!",
    ],
)
def test_formatting_code_and_web_links_are_unchanged(answer):
    assert inert(answer) == answer


@pytest.mark.parametrize(
    ("answer", "html"),
    [
        ('<img src="x" onerror="a()"> `<b>`', "&lt;img src=&quot;x&quot; onerror=&quot;a()&quot;&gt; <code>&lt;b&gt;</code>"),
        ("![a](http://b/c)", '!<a href="http://b/c">a</a>'),
        ("\\\\<b>", "\\&lt;b&gt;"),
        ("[a](file:///b) <file:///b>", "[a](file:///b) &lt;file:///b&gt;"),
        ("[1]: https://example.org", "[1]: https://example.org"),
        ("<!-- a note", "&lt;!-- a note"),
        ("$0<x<1$ and $f[x](y)$", "$0&lt; x&lt;1$ and $f[x] (y)$"),
    ],
)
def test_live_markup_in_an_answer_becomes_text(answer, html):
    assert MarkdownIt().render(inert(answer)) == f"<p>{html}</p>\n"


@pytest.mark.faults("web")
def test_no_answer_loads_or_runs_anything_or_reaches_into_the_next_turn():
    pieces = [*PIECES, "<!--", "<?", "<img src=x>", *"`![](<>a$", "    ", "- ", "[a]: b", "\n-|-\n"]
    draw, as_code = random.Random(0), 0
    for _ in range(150):
        answer = "".join(draw.choices(pieces, k=12)).strip()
        answered = chat("c", "first").with_turn(Turn("1", "0", "", (), said(answer)))
        exported = as_markdown(answered.with_turn(Turn("2", "1", "<b>")))
        as_code += fenced(answer) in exported
        for viewer in MarkdownIt(), MarkdownIt().enable("table"):
            blocks = viewer.parse(exported, env := {})
            kinds = {token.type for block in blocks for token in (block, *(block.children or ()))}
            assert (kinds & {"html_block", "html_inline", "image"}, env) == (set(), {}), answer
            assert (blocks[-1].type, blocks[-1].content) == ("fence", "<b>\n"), answer
    assert as_code <= 1
