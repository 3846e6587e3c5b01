"""Every reader of a person's file reads Unicode alike, and refuses anything else with the remedy."""

import base64
import random
import re
from pathlib import Path

import pytest

from dsd_client.chat.documents.extractor import decode_text
from dsd_client.cli.bench.questions import read_questions
from dsd_client.cli.commands.generate import read_schema
from dsd_client.gateway.auth.keys import read_keys
from dsd_core.cli.settings import read_table
from dsd_core.errors import DsdError
from dsd_core.system.written_text import NotText, decode
from dsd_engine.chat.given_template import read_template_file
from dsd_engine.weights.hub.checkpoint_files import read_templates
from dsd_engine.weights.hub.checksums import listed_checksum
from dsd_engine.weights.hub.repository import Directory, read_json

MARKED = ["utf-8-sig", "utf-16", "utf-32"]
UNMARKED = ["utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"]
TEMPLATE = "{# Größe #}\n{% for message in messages %}{{ message.content }}\n{% endfor %}\n"
READERS = {
    "config.toml": ('[node]\nname = "Köln"\n', lambda file: read_table(file, "node")),
    "keys": ("first # Jürgen\nsecond\n", read_keys),
    "schema.json": ('{"type": "object",\n"description": "Größe"}\n', read_schema),
    "prompts.jsonl": ('"One"\n"Fähre"\n', read_questions),
    "notes.csv": ("Ort;Größe\nKöln;12\n", lambda file: decode_text(file.read_bytes())),
    "chat_template.jinja": (TEMPLATE, lambda file: read_templates(Directory(file.parent))["default"]),
    "config.json": ('{"name":\n"Größe"}\n', lambda file: read_json(Directory(file.parent), file.name)),
    "SHA256SUMS": (f"{'a' * 64}  módel.gguf\n", lambda file: listed_checksum(file.parent, "módel.gguf")),
}


@pytest.mark.parametrize("name", READERS)
def test_a_file_from_windows_gives_the_result_of_the_clean_one(name, tmp_path):
    text, read = READERS[name]
    (file := tmp_path / name).write_bytes(text.encode())
    clean = read(file)
    assert clean
    for encoding in "utf-8", *MARKED:
        file.write_bytes(text.replace("\n", "\r\n").encode(encoding))
        assert read(file) == clean, encoding


@pytest.mark.parametrize("name", [*READERS, "template"])
def test_a_code_page_and_utf_16_without_a_bom_are_refused_with_the_remedy(name, tmp_path):
    text, read = READERS.get(name, (TEMPLATE, read_template_file))
    appended = text.encode() + "End\r\n".encode("utf-16-le")
    for content in text.encode("cp1252"), appended, *map(text.encode, UNMARKED):
        (file := tmp_path / name).write_bytes(content)
        with pytest.raises(DsdError, match=r"(line \d is not UTF-8|two encodings); save it as UTF-8"):
            read(file)


@pytest.mark.parametrize("encoding", ["utf-8", *MARKED])
def test_text_that_looks_like_noise_is_read_exactly(encoding):
    chance = random.Random(0)
    texts = ["", "```\n", "```sh\n", "a\x1b[0m\x1b[31mb", "# coding: latin-1\né"]
    texts += [base64.b64encode(chance.randbytes(size)).decode() for size in range(40)]
    texts += ["".join(chance.choices("ab{}` \t\né€漢😀\x1b", k=size)) for size in range(40)]
    assert [decode(text.encode(encoding)) for text in texts] == texts


@pytest.mark.parametrize(
    ("text", "code_page"),
    [("café", "cp1252"), ("Grüße", "cp850"), ("Привет, мир", "cp1251"), ("你好世界", "gbk"), ("こんにちは", "shift_jis")],
)
def test_a_short_text_in_a_code_page_is_not_taken_for_utf_16(text, code_page):
    for end in "", "!", "\r\n":
        with pytest.raises(NotText, match="line 1 is not UTF-8"):
            decode((text + end).encode(code_page))


@pytest.mark.parametrize("encoding", UNMARKED)
@pytest.mark.parametrize("code_pages", [(), ("cp1252",)])
def test_text_without_a_bom_is_refused(encoding, code_pages):
    for text in "Hi", "a", "“Hi”", "“Hi”\n", "Привет, мир", "上海的天气\n", "안녕하세요 세계", "😀 ok":
        with pytest.raises(NotText, match=r"UTF-16 without a BOM|line \d is not UTF-8"):
            decode(text.encode(encoding), *code_pages)


@pytest.mark.parametrize("encoding", ["cp1252", "utf-8", *MARKED])
def test_a_callers_code_page_is_read_and_garbles_no_unicode(encoding):
    texts = ["Grüße", '{"a":\xa01}', "Hi — here it’s:\n> {“format”: “dsd–backup”}\n"]
    assert [decode(text.encode(encoding), "cp1252") for text in texts] == texts


@pytest.mark.parametrize("listed", ["a.txt\0b.txt\0", "hello world\0", "./dsd_core/address.py\0"])
def test_a_list_that_nuls_separate_is_refused(listed):
    with pytest.raises(NotText, match="binary data"):
        decode(listed.encode())


@pytest.mark.parametrize("appended", ["End\r\n", "End!\r\n", "One\r\nand more\r\n", "Größe\r\n"])
def test_lines_that_cmd_has_appended_to_utf_16_are_refused(appended):
    with pytest.raises(NotText):
        decode("Log\r\n".encode("utf-16") + appended.encode())


def test_no_other_module_detects_an_encoding():
    by_hand = re.compile(r'BOM_UTF|detect_encoding|charset_normalizer|"oem"')
    sources = Path(__file__).parents[3].glob("dsd_*/**/*.py")
    assert [file.name for file in sources if by_hand.search(file.read_text("utf-8"))] == ["written_text.py"]
