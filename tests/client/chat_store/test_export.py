"""A chat as Markdown and as JSON."""

import json
import random
from dataclasses import replace

from markdown_it import MarkdownIt

from dsd_client.chat_store.export import as_json, as_markdown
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
