"""The native libraries that an install brings: llama.cpp and PDFium."""

import asyncio
import os
from contextlib import closing

from dsd_client.chat.documents.extractor import Extractor
from dsd_engine.llama_cpp.ipc.process import WorkerProcess
from dsd_engine.llama_cpp.native.layouts import RELEASES
from testbed.pdfs import text_pdf


def test_workers_load_the_expected_release():
    """The suite has a data directory of its own, so only DSD_LLAMA_LIBRARY keeps it from running the wheel."""
    expected = RELEASES[-1:] if "SMOKE_NEEDS_LOCKED_RELEASE" in os.environ else RELEASES
    with closing(WorkerProcess.start()) as worker:
        assert worker.build.split()[1] in [release.llama for release in expected]


def test_a_pdf_gives_its_text():
    document = asyncio.run(Extractor().extract("Zoë 测试.pdf", text_pdf("Café for 5 €.", "The end.")))
    assert document.text == "[Page 1]\nCafé for 5 €.\n\n[Page 2]\nThe end."
