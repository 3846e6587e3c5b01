"""The cancelling of a request for a switch, in its files."""

import os
from dataclasses import replace

import pytest

from dsd_core.errors import UsageError
from dsd_node.switching.requests import REQUEST_FILE, Step, cancel, is_cancelled, read_report, submit, write_report


def test_a_request_that_the_node_has_not_taken_stays_cancelled(tmp_path):
    request = submit(tmp_path, "next")
    cancel(tmp_path)
    os.utime(tmp_path / REQUEST_FILE, (0, 0))
    assert read_report(tmp_path) == request.cancelled()
    assert not is_cancelled(tmp_path, submit(tmp_path, "next").id)


def test_a_switch_can_be_cancelled_only_until_the_machines_load(tmp_path):
    cancel(tmp_path)
    request = submit(tmp_path, "next")
    write_report(tmp_path, replace(request, step=Step.LOADING))
    with pytest.raises(UsageError, match="loading the model already"):
        cancel(tmp_path)
    write_report(tmp_path, replace(request, step=Step.DONE))
    cancel(tmp_path)
    assert not is_cancelled(tmp_path, request.id)
    write_report(tmp_path, replace(request, step=Step.DOWNLOADING))
    cancel(tmp_path)
    assert (is_cancelled(tmp_path, request.id), read_report(tmp_path).step) == (True, Step.DOWNLOADING)
