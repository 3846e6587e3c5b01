"""Files are found in every API's parts, and decoded alike however they were encoded."""

import base64
import codecs
import random

import pytest

from dsd_client.chat.documents import extractor, files
from dsd_client.chat.documents.extractor import decode_text
from dsd_client.chat.documents.files import InlineFile, InvalidDocument, clean_name
from dsd_client.chat.documents.parts import document_in
from dsd_client.processing.images.files import DROPPED, OVERSIZED

pytestmark = pytest.mark.quick

URL = "data:text/plain;base64,U2VhLg=="
BARE = "U2VhLg=="
SAVED_AS = [
    ("utf-8", b""), ("utf-8", codecs.BOM_UTF8), ("utf-16-le", codecs.BOM_UTF16_LE), ("utf-16-be", codecs.BOM_UTF16_BE),
    ("utf-32-le", codecs.BOM_UTF32_LE), ("utf-32-be", codecs.BOM_UTF32_BE),
]  # fmt: skip


@pytest.mark.parametrize(
    "part",
    [
        {"type": "file", "file": {"filename": "a.txt", "file_data": URL}},
        {"type": "input_file", "filename": "a.txt", "file_data": URL, "file_id": None},
        {"type": "input_file", "filename": "a.txt", "file_url": URL},
        {"type": "document", "title": "a.txt", "source": {"type": "base64", "media_type": "text/plain", "data": BARE}},
        {"type": "file", "filename": "a.txt", "mime_type": "Text/Plain; charset=utf-8", "base64": BARE},
    ],
)
def test_a_file_is_found_in_the_parts_of_every_api(part):
    file = document_in(part)
    assert (file.name, file.media_type, file.decode()) == ("a.txt", "text/plain", b"Sea.")


@pytest.mark.parametrize(
    "part",
    [
        {"type": "file", "file": {"file_id": "file-1"}},
        {"type": "input_file", "file_url": "file:///notes.txt", "filename": "/notes.txt"},
        {"type": "document", "source": {"type": "text", "data": "Seas"}},
        {"type": "input_audio", "data": BARE},
        {"type": "file", "file": {"file_data": 7}},
        {"type": ["file"], "data": BARE},
    ],
)
def test_other_parts_hold_no_file(part):
    assert document_in(part) is None


def test_base64_is_decoded_in_any_spelling_wherever_its_pieces_end(monkeypatch):
    for seed in range(300):
        chance = random.Random(seed)
        monkeypatch.setattr(files, "PIECE_CHARACTERS", chance.choice([1, 3, 4, 7, 1000]))
        content = chance.randbytes(chance.randrange(200))
        encoded = chance.choice([base64.b64encode, base64.urlsafe_b64encode, base64.encodebytes])(content).decode()
        encoded = chance.choice([encoded, encoded.rstrip("=\n"), encoded.replace("\n", "\r\n")])
        header = chance.choice(["", "data:;base64,", "DATA:text/plain;charset=utf-8;BASE64,"])
        assert InlineFile.of("a", header + encoded).decode() == content, seed


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        *((data, "not valid base64") for data in ("file:///a.txt", "data:text/plain,Seas", "U2=VhLg", "U2VhL", "é", "\ud83d")),
        (BARE + OVERSIZED, "larger than 20 MiB"),
        (BARE + DROPPED, "dropped to make room"),
    ],
)
def test_data_that_is_not_a_whole_file_in_base64_is_refused(data, cause):
    with pytest.raises(InvalidDocument, match=cause):
        InlineFile.of("a", data).decode()


def test_random_parts_give_text_or_a_refusal():
    fields = ["file", "source", "type", "data", "file_data", "url", "title", "filename", "media_type", "text"]
    values = [URL, BARE, "", "text", "data:", "data:\ud83d,", "a\nb\0", "AAAA", "//4A", None, 7, []]

    def fill(chance, depth):
        nests = lambda: depth and chance.random() < 0.3  # noqa: E731
        return {name: fill(chance, depth - 1) if nests() else chance.choice(values) for name in chance.sample(fields, 4)}

    outcomes = set()
    for seed in range(1000):
        if file := document_in({**fill(random.Random(seed), 2), "type": "file"}):
            assert file.name.isprintable()
            try:
                outcomes.add(decode_text(file.decode()))
            except InvalidDocument:
                outcomes.add(None)
    assert {"Sea.", None} <= outcomes


def test_a_text_is_the_same_in_every_encoding_and_with_any_line_ends():
    for seed in range(300):
        chance = random.Random(seed)
        text = "a" + "".join(chance.choices("ab \t\né€漢😀\u0100\x1b", k=chance.randrange(30))) + "z"
        encoding, mark = chance.choice(SAVED_AS)
        written = (text + "\n" * chance.randrange(3)).replace("\n", chance.choice(["\n", "\r\n", "\r"]))
        assert decode_text(mark + written.encode(encoding)) == text, seed


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        ("one\ncafé\n".encode("cp1252"), "line 2 is not UTF-8; save it as UTF-8"),
        (b"PK\x03\x04\x14\0", "office document"),
        (b"\x7fELF\x02\x01\0\0", "binary data"),
        (b"\0\0\0\x20ftypisom", "binary data"),
        ("cut".encode("utf-16")[:-1], "save it as UTF-8"),
        (b"a" * 101, "characters of text"),
        (b"a" * 401, "characters of text"),
    ],
)
def test_a_file_that_is_no_readable_text_is_refused_with_its_cause(monkeypatch, content, cause):
    monkeypatch.setattr(extractor, "MAX_CHARACTERS", 100)
    with pytest.raises(InvalidDocument, match=cause):
        decode_text(content)


def test_a_name_becomes_one_short_printable_line():
    assert clean_name("a\r\nb\x1b[2J\u202e\ud800 é.txt") == "a b[2J é.txt"
    assert (clean_name(" \0"), len(clean_name("a" * 10_000))) == ("document", 200)
