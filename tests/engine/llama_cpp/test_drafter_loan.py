"""The locks through which a node takes its drafter's memory back. A stand-in takes the worker process's place."""

import time
from unittest.mock import Mock

import pytest

from dsd_core.sizes import GIB, MIB
from dsd_engine.llama_cpp.loans import drafter as loan
from dsd_engine.llama_cpp.loans.drafter import BORROWED, DrafterLoan, borrow, is_reclaimed
from dsd_engine.llama_cpp.loans.projector import reclaimed
from dsd_engine.weights.retention.lease import Lease


class Worker:
    ended = False

    def end(self, reason, code):
        self.ended = True


@pytest.fixture(autouse=True)
def quick_polls(monkeypatch):
    monkeypatch.setattr(loan, "POLL_SECONDS", 0.005)
    monkeypatch.setattr(loan, "DRIVER_LAG_SECONDS", 0.03)


def reclaim(directory, free_bytes):
    lender = DrafterLoan(directory, 100)
    lender.reclaim_for(101, free_bytes)
    lender.lend_beside(0)


def recall(directory, free_bytes):
    with reclaimed(directory, free_bytes):
        pass


def test_drafters_run_only_while_the_cache_fits_beside_them(tmp_path):
    lender, first, second, late = DrafterLoan(tmp_path, 100), Worker(), Worker(), Worker()
    borrow(tmp_path, first)
    borrow(tmp_path, second)
    lender.reclaim_for(100)
    assert (first.ended, second.ended, lender.allows(101)) == (False, False, False)
    lender.reclaim_for(101)
    assert (first.ended, second.ended, lender.allows(101)) == (True, True, True)
    lender.lend_beside(101)
    borrow(tmp_path, late)
    assert late.ended
    lender.lend_beside(100)
    assert not is_reclaimed(tmp_path)


def test_a_frozen_client_does_not_hold_the_node_up(tmp_path, monkeypatch):
    monkeypatch.setattr(loan, "RETURN_SECONDS", 0.02)
    lender, frozen = DrafterLoan(tmp_path, 100), Lease.take(tmp_path / BORROWED, alone=False)
    lender.reclaim_for(101)
    assert lender.allows(101)
    frozen.close()
    lender.lend_beside(0)


@pytest.mark.parametrize("take_back", [reclaim, recall])
def test_a_lender_waits_until_all_of_the_memory_is_back(tmp_path, take_back):
    readings = [GIB, GIB, GIB + MIB, GIB + MIB, 2 * GIB, 3 * GIB, 3 * GIB]
    free_bytes = Mock(side_effect=readings)
    borrow(tmp_path, Worker())
    take_back(tmp_path, free_bytes)
    assert free_bytes.call_count == len(readings)


@pytest.mark.parametrize("take_back", [reclaim, recall])
def test_a_lender_that_cannot_measure_waits_for_the_drivers_typical_lag(tmp_path, take_back):
    borrow(tmp_path, Worker())
    started = time.monotonic()
    take_back(tmp_path, None)
    assert time.monotonic() - started >= loan.DRIVER_LAG_SECONDS


@pytest.mark.parametrize("take_back", [reclaim, recall])
def test_memory_that_never_returns_does_not_hold_the_lender_up(tmp_path, take_back, monkeypatch):
    monkeypatch.setattr(loan, "RETURN_SECONDS", 0.03)
    free_bytes = Mock(return_value=GIB)
    borrow(tmp_path, Worker())
    take_back(tmp_path, free_bytes)
    assert 2 <= free_bytes.call_count <= 3 + loan.RETURN_SECONDS / loan.POLL_SECONDS


@pytest.mark.parametrize("take_back", [reclaim, recall])
def test_without_a_borrower_nothing_is_measured(tmp_path, take_back):
    free_bytes = Mock()
    take_back(tmp_path, free_bytes)
    free_bytes.assert_not_called()
