"""A PDF gives its text or the cause of its refusal, in a process with limits, and only once."""

import asyncio
import random
import sys

import pytest

from dsd_client.chat.documents import extractor, pdf_process, pdf_text
from dsd_client.chat.documents.extractor import Extractor
from dsd_client.chat.documents.files import MAX_DOCUMENT_BYTES, Document, InvalidDocument
from dsd_client.chat.documents.omissions import Omission
from dsd_client.chat.documents.pdf_text import extract_pdf
from dsd_core.errors import DsdError, Fault, OutOfCapacity
from testbed.pdfs import LOCKED, SCAN, bomb, full_pages, pdf, text_page, text_pdf
from tests.conftest import eventually

GOOD = text_pdf("Café for 5 €.\nSecond line.", "", "The end.")
GOOD_TEXT = "[Page 1]\nCafé for 5 €.\nSecond line.\n\n[Page 2]\n\n[Page 3]\nThe end."
SCANNED = pdf([SCAN, SCAN])
PARTLY_SCANNED = pdf([text_page("Lease"), SCAN, SCAN])
SCAN_WARNING = "Not read on pages 2-3: scanned text or full-page pictures."
BAD_FILES = {
    "scanned": (SCANNED, "has no text, as is usual for a scan"),
    "scanned and stamped": (pdf([SCAN + text_page("Scanned with an app")] * 2), "has no text, as is usual for a scan"),
    "encrypted": (pdf([text_page("Secret.")], trailer=LOCKED), "is encrypted"),
    "cut off": (GOOD[:100], "is damaged or incomplete"),
    "a web page": (b"<html>Not found</html>", "is damaged or incomplete"),
    "empty": (b"", "is damaged or incomplete"),
    "too many pages": (pdf([b""] * 2001), "has 2,001 pages, and the limit is 2,000"),
}


# -- the text ------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", BAD_FILES)
def test_a_bad_pdf_is_refused_with_its_cause(name):
    content, cause = BAD_FILES[name]
    with pytest.raises(InvalidDocument, match=cause):
        extract_pdf(content)


def test_a_scan_among_pages_of_text_gets_a_note_and_one_with_ocr_is_read():
    recognised = "This text lies behind the picture of its page, where OCR has put it."
    document = extract_pdf(pdf([text_page("Cover."), SCAN, SCAN + b"3 Tr " + text_page(recognised)]))
    assert document.text == f"[Page 1]\nCover.\n\n[Page 2]\n{Omission.SCAN.note}\n\n[Page 3]\n{recognised}"


def test_filled_form_fields_and_broken_words_are_kept():
    assert extract_pdf(pdf([text_page("A well-\nknown name:")], field=b"Mia")).text == "[Page 1]\nA well-\nknown name:\nMia"


def test_too_much_text_is_refused(monkeypatch):
    monkeypatch.setattr(pdf_text, "MAX_CHARACTERS", 30)
    with pytest.raises(InvalidDocument, match="characters of text"):
        extract_pdf(GOOD)


def test_a_pdf_with_random_damage_gives_text_or_a_refusal():
    refused = 0
    for seed in range(100):
        chance, content = random.Random(seed), bytearray(GOOD)
        for _ in range(chance.randrange(1, 20)):
            content[chance.randrange(len(content))] = chance.randrange(256)
        try:
            assert extract_pdf(bytes(content)).text.startswith("[Page 1]")
        except InvalidDocument:
            refused += 1
    assert 0 < refused < 100


# -- the process ---------------------------------------------------------------------------------------------------------------


@pytest.fixture
def processes(monkeypatch):
    """The reader processes that have been started."""
    started, start = [], pdf_process._start

    def recording():
        started.append(start())
        return started[-1]

    monkeypatch.setattr(pdf_process, "_start", recording)
    return started


@pytest.fixture
def fake_worker(monkeypatch, tmp_path):
    def use(source):
        (tmp_path / "fake_worker.py").write_text(source)
        monkeypatch.setenv("PYTHONPATH", str(tmp_path))
        monkeypatch.setattr(pdf_process, "WORKER_MODULE", "fake_worker")

    return use


async def test_a_pdf_is_read_in_one_process_under_any_name(processes):
    reader = Extractor()
    assert await reader.extract("a.pdf", GOOD) == Document("a.pdf", GOOD_TEXT, 3)
    assert await reader.extract("b", GOOD, "text/plain") == Document("b", GOOD_TEXT, 3)
    assert [process.returncode for process in processes] == [0]


@pytest.mark.faults("sessions")
async def test_a_compression_bomb_ends_at_the_memory_limit(monkeypatch):
    monkeypatch.setattr(pdf_process, "MAX_MEMORY_BYTES", 100 << 20)
    with pytest.raises(InvalidDocument, match=r"cannot read a\.pdf: reading the PDF takes more than 100 MiB of memory"):
        await Extractor().extract("a.pdf", bomb(900))


@pytest.mark.faults("sessions")
async def test_a_slow_pdf_ends_at_the_time_limit(monkeypatch):
    monkeypatch.setattr(pdf_process, "MAX_CPU_SECONDS", 0.3)
    with pytest.raises(InvalidDocument, match=r"takes more than 0\.3 s"):
        await Extractor().extract("a.pdf", text_pdf(*full_pages(1) * 340))


@pytest.mark.skipif(sys.platform == "win32", reason="not applicable: Windows has no SIGKILL")
async def test_a_crash_of_the_reader_is_a_refusal(fake_worker):
    fake_worker("import os; os.kill(os.getpid(), 9)")
    with pytest.raises(InvalidDocument, match="crashed its reader"):
        await Extractor().extract("a.pdf", GOOD + bytes(1 << 20))


async def test_a_reader_that_hangs_or_is_cancelled_is_killed_and_the_file_is_not_blamed(fake_worker, processes, monkeypatch):
    fake_worker("import time; time.sleep(60)")
    reader = Extractor()
    reading = asyncio.create_task(reader.extract("a.pdf", GOOD))
    await eventually(lambda: bool(processes))
    reading.cancel()
    monkeypatch.setattr(pdf_process, "MAX_WALL_SECONDS", 0.001)
    for _ in range(2):
        with pytest.raises(OutOfCapacity, match="too busy"):
            await reader.extract("a.pdf", GOOD)
    await eventually(lambda: [bool(process.returncode) for process in processes] == [True] * 3)


async def test_a_reader_that_cannot_start_is_this_machine_s_fault(monkeypatch, tmp_path):
    monkeypatch.setattr(sys, "executable", str(tmp_path / "missing"))
    with pytest.raises(DsdError, match="cannot start the PDF reader") as caught:
        await Extractor().extract("a.pdf", GOOD)
    assert caught.value.fault is Fault.OURS


# -- the queue and the cache ---------------------------------------------------------------------------------------------------


class FakeReader:
    """Stands in for the process. It refuses SCANNED, and waits while `may_finish` is clear."""

    def __init__(self):
        self.files, self.may_finish = [], asyncio.Event()
        self.may_finish.set()

    async def __call__(self, content):
        self.files.append(content)
        await self.may_finish.wait()
        if content == SCANNED:
            raise InvalidDocument("it is a scan", "run OCR")
        return Document("", "text", 1)


@pytest.fixture
def read_pdf(monkeypatch):
    monkeypatch.setattr(extractor, "read_pdf", fake := FakeReader())
    return fake


async def test_two_pdfs_are_read_at_once_and_a_full_queue_refuses_only_new_pdfs(read_pdf):
    reader = Extractor()
    await reader.extract("a.pdf", b"known")
    read_pdf.may_finish.clear()
    waiting = [asyncio.create_task(reader.extract("a.pdf", bytes([number]))) for number in range(extractor.MAX_QUEUED + 1)]
    [refused], _ = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
    assert (type(refused.exception()), len(read_pdf.files)) == (OutOfCapacity, 1 + 2)
    assert [(await reader.extract(name, b"known")).text for name in ("a.pdf", "a.txt")] == ["text", "known"]
    read_pdf.may_finish.set()
    assert len(await asyncio.gather(*set(waiting) - {refused})) == extractor.MAX_QUEUED


async def test_refusals_are_cached_too_and_callers_share_nothing(read_pdf):
    reader = Extractor()
    for name, caller in ("a", "mia"), ("b", "mia"), ("c", "tom"):
        with pytest.raises(InvalidDocument, match=f"^cannot read {name}: it is a scan; run OCR$"):
            await reader.extract(name, SCANNED, caller=caller)
    assert len(read_pdf.files) == 2


@pytest.mark.parametrize(("limit", "value"), [("MAX_CACHED_FILES", 2), ("MAX_CACHED_CHARACTERS", 8)])
async def test_the_cache_evicts_the_least_recently_used_pdf(read_pdf, monkeypatch, limit, value):
    monkeypatch.setattr(extractor, limit, value)
    reader = Extractor()
    for content in b"a", b"b", b"a", b"c", b"a", b"b":
        await reader.extract("a.pdf", content)
    assert read_pdf.files == [b"a", b"b", b"c", b"b"]


async def test_text_about_pdfs_and_oversized_files_start_no_process(read_pdf):
    reader = Extractor()
    assert (await reader.extract("a.py", b'MAGIC = "%PDF-1.4"')).pages is None
    assert (await reader.extract("a.pdf", b"An app's own extract.", "text/plain")).pages is None
    with pytest.raises(InvalidDocument, match="larger than 20 MiB"):
        await reader.extract("a.pdf", bytes(MAX_DOCUMENT_BYTES + 1))
    assert read_pdf.files == []
