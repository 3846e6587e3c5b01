"""`dsd-client chat` attaches files, and resumes with them after they are gone."""

import json
import subprocess

import pytest

from testbed.pdfs import text_pdf
from tests.client.documents.test_pdfs import SCANNED
from tests.end_to_end.conftest import SECONDS

pytestmark = pytest.mark.faults("commands")


def test_chat_attaches_files_and_resumes_with_them(commands, join, tmp_path):
    def chat(*lines, options=()):
        process = commands.start("dsd-client", "chat", *join, "--max-new-tokens=2", *options, stdin=subprocess.PIPE)
        _, err = process.communicate("\n".join(lines), timeout=SECONDS)
        return process.returncode, err

    notes, report, scan, exported = (tmp_path / name for name in ("my notes.txt", "a.pdf", "scan.pdf", "chat.json"))
    notes.write_bytes("Sea.\r\n".encode("utf-16"))
    report.write_bytes(text_pdf("Sand."))
    scan.write_bytes(SCANNED)
    code, err = chat(f"/file {scan} What?", f"/file {notes}", f"'{report}' Why?")
    assert (code, "line 1: cannot read scan.pdf: the PDF has no text" in err) == (2, True), err
    notes.unlink()
    report.unlink()
    code, err = chat("/history", "More.", f"/save {exported}", options=["--resume"])
    assert (code, "> [my notes.txt] [a.pdf] Why?" in err, "  Why?  (" in err) == (0, True, True), err
    said = [message for message in json.loads(exported.read_text())["messages"] if message["role"] == "user"]
    first = "[File: my notes.txt]\nSea.\n[End of file]\n[File: a.pdf]\n[Page 1]\nSand.\n[End of file]\nWhy?"
    assert said == [{"role": "user", "content": first}, {"role": "user", "content": "More."}]
