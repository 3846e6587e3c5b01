"""The batch job's recipe, as a program and in a real Jupyter kernel."""

import json
import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack

import pytest
from jupyter_client.manager import start_new_kernel

from testbed.processes import spawn
from tests.examples.test_examples import ROOT, nodes

pytestmark = pytest.mark.faults("commands")

__all__ = ["nodes"]

EXAMPLE = ROOT / "examples" / "classify.py"
ENVIRONMENT = {"PYTHONPATH": str(ROOT)}
SECONDS = 120
SENTIMENTS = {"positive", "negative", "neutral"}
NUM_ROWS = 48
"""Three times the example's concurrency, so that rows are both running and waiting at an interrupt."""


@pytest.fixture
def source(tmp_path):
    rows = (json.dumps({"text": f"Mia has {number} shells."}) for number in range(NUM_ROWS))
    (file := tmp_path / "reviews.jsonl").write_text("\n".join(rows))
    return file


def results_of(source):
    return source.with_suffix(".labels.jsonl")


def records(source):
    return [json.loads(line) for line in results_of(source).read_text().splitlines()]


def wait_for_a_record(source):
    deadline = time.monotonic() + SECONDS
    while not (results_of(source).exists() and results_of(source).stat().st_size):
        assert time.monotonic() < deadline
        time.sleep(0.01)


def assert_continued(source, before):
    after = records(source)
    assert 0 < len(before) < NUM_ROWS
    assert after[: len(before)] == before
    assert [record["line"] for record in after] == list(range(1, NUM_ROWS + 1))
    assert {record.get("sentiment") for record in after} <= SENTIMENTS


def start(source, *join):
    return spawn([sys.executable, str(EXAMPLE), str(source), *join], env=os.environ | ENVIRONMENT, stderr=subprocess.PIPE)


def run(source, *join):
    with start(source, *join) as job:
        err = job.communicate(timeout=SECONDS)[1].decode()
    return job.returncode, err


def test_a_bad_row_fails_alone_with_its_line_number(nodes, source):
    good = '{"text": "Zoë has\u2028 3 shells."}'.encode()
    bad = {
        b'{"text": "cut': "Invalid JSON",
        '{"text": "café"}'.encode("cp1252"): "not UTF-8; save the file as UTF-8",
        json.dumps({"text": "1 2 3 " * 2000}).encode(): "context length",
        b'{"review": "fine"}': "text: Field required",
        b'{"text": null}': "text: Input should be a valid string",
        b'["fine"]': "Input should be an object",
    }
    source.write_bytes(b"\xef\xbb\xbf" + b"\r\n".join([good, b"", *bad, good]))
    code, err = run(source, *nodes.joins)
    first, *failed, last = records(source)
    assert (code, first["line"], last["line"], first["sentiment"]) == (0, 1, 9, last["sentiment"]), err
    for number, record, cause in zip(range(3, 9), failed, bad.values(), strict=True):
        assert (record["line"], cause in record["error"]) == (number, True), record
        assert f"reviews.jsonl, line {number}: {record['error']}" in err
    assert "8/8" in err


def test_a_file_in_utf16_is_read(nodes, source):
    source.write_text('{"text": "上 shells"}\r\n{"text": "Zoë"}\r\n', "utf-16")
    run(source, *nodes.joins)
    assert [record.get("sentiment") in SENTIMENTS for record in records(source)] == [True, True]


def test_a_job_continues_after_ctrl_c_a_torn_record_and_an_outage(nodes, source):
    with start(source, *nodes.joins) as job:
        wait_for_a_record(source)
        job.send_signal(signal.SIGINT)
        err = job.communicate(timeout=SECONDS)[1].decode()
    assert (job.returncode, err.splitlines()[-1], "Traceback" in err) == (1, "Stopped; run it again to continue.", False), err
    before = records(source)
    with results_of(source).open("a") as file:
        file.write(f'{{"line": {len(before) + 1}, "senti')
    assert run(source, "127.0.0.1:1")[0] == 1
    code, err = run(source, *nodes.joins)
    assert (code, f" {len(before)}/{NUM_ROWS} " in err) == (0, True), err
    assert_continued(source, before)


class Notebook:
    """Runs cells in an IPython kernel, whose main thread has a running event loop."""

    def __init__(self, manager, client):
        self.interrupt = manager.interrupt_kernel
        self._client = client

    def start(self, cell):
        self._cell = self._client.execute(cell, stop_on_error=False)

    def output(self, until=None):
        """Return what the running cell prints and raises, until it ends or has printed `until`."""
        text = ""
        while until is None or until not in text:
            message = self._client.get_iopub_msg(timeout=SECONDS)
            content = message["content"]
            text += content.get("text", "") + content.get("ename", "") + content.get("evalue", "")
            if content.get("execution_state") == "idle" and message["parent_header"].get("msg_id") == self._cell:
                break
        return text

    def run(self, cell):
        self.start(cell)
        return self.output()


@pytest.fixture
def notebook(tmp_path, monkeypatch):
    for name in ("IPYTHONDIR", "JUPYTER_DATA_DIR", "JUPYTER_RUNTIME_DIR"):
        monkeypatch.setenv(name, str(tmp_path / "jupyter"))
    manager, client = start_new_kernel(startup_timeout=SECONDS, env=os.environ | ENVIRONMENT)
    with ExitStack() as cleanup:
        cleanup.callback(manager.shutdown_kernel, now=True)
        cleanup.callback(client.stop_channels)
        yield Notebook(manager, client)


def test_a_job_in_a_jupyter_kernel_continues_after_an_interrupt(nodes, source, notebook):
    cell = f"%run {EXAMPLE} {source} {' '.join(nodes.joins)}"
    notebook.start(cell)
    wait_for_a_record(source)
    notebook.interrupt()
    assert "run it again to continue" in notebook.output()
    before = records(source)
    shown = notebook.run(cell)
    assert (f"{NUM_ROWS}/{NUM_ROWS}" in shown, "Warning" in shown, "Error" in shown) == (True, False, False), shown
    assert_continued(source, before)


def test_both_clients_outlast_cells_interrupts_and_shell_commands_in_a_jupyter_kernel(nodes, notebook):
    notebook.run(f"from dsd_client import Client, SyncClient; join = {nodes.joins}; prompt = 'Question: Mia has 3 shells.'")
    answers = []
    for opening, wait, loop, closing in (
        ("await Client(join).__aenter__()", "await", "async for", "await client.__aexit__()"),
        ("SyncClient(join).__enter__()", "", "for", "client.__exit__()"),
    ):
        ask = f"print(({wait} client.generate(prompt, max_tokens=8, temperature=0)).token_ids)"
        notebook.run(f"client = {opening}")
        answers.append(notebook.run(ask))
        notebook.start(f"while True:\n  {loop} chunk in client.stream(prompt, max_tokens=200): print('chunk', flush=True)")
        notebook.output(until="chunk")
        notebook.interrupt()
        assert notebook.output().split()[-1] in ("KeyboardInterrupt", "CancelledError")
        assert notebook.run("!echo forked").split() == ["forked"]
        answers.append(notebook.run(ask))
        assert notebook.run(closing) == ""
    assert len(json.loads(answers[0])) == 8
    assert answers == answers[:1] * 4
