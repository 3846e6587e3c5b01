"""File locks, eviction of span files, and private files."""

import os
import stat
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from dsd_core.errors import UsageError
from dsd_core.network import private_file
from dsd_core.system.file_lock import lock_file
from dsd_engine.weights.gguf import span_files
from dsd_engine.weights.retention.lease import Lease
from dsd_node.directory_lock import DirectoryLock
from tests.faults.windows.smoke.programs import IS_WINDOWS, Program, windows_only

if IS_WINDOWS:
    from dsd_core.system.windows import acl

HOLDER = """
import pathlib, sys, time
from dsd_engine.weights.retention.lease import Lease
lease = Lease.take(pathlib.Path(sys.argv[1]), alone=True)
print("held", flush=True)
time.sleep(600)
"""
MSVCRT_PATIENCE_SECONDS = 10


def is_private(path):
    return not (acl.exposure_of(path).is_open_to_others if IS_WINDOWS else stat.S_IMODE(path.stat().st_mode) & 0o077)


def open_to_everyone(path):
    with acl._from_sddl("D:(A;OICI;FA;;;WD)") as descriptor:
        assert acl.advapi32.SetFileSecurityW(str(path), acl.DACL_INFORMATION, descriptor)
    assert not is_private(path)


def test_a_waiter_gets_the_lock_when_its_holder_is_killed_however_late(folder):
    path = folder / "0-4.lock"
    with ThreadPoolExecutor() as threads:
        with Program("-c", HOLDER, path) as holder:
            holder.wait_for("held")
            assert Lease.try_take(path) is None
            waiter = threads.submit(Lease.take, path, alone=True)
            time.sleep(MSVCRT_PATIENCE_SECONDS if IS_WINDOWS else 0.2)
            assert not waiter.done()
        waiter.result(30).close()


def test_a_span_file_is_evicted_only_after_its_last_reader_and_leaves_nothing(folder, monkeypatch):
    monkeypatch.setattr(span_files, "root", lambda: folder)
    span = folder / f"model-{32 * '0'}" / "0-4.gguf"
    Lease.take(span.with_suffix(".lock"), alone=True).close()
    span.write_bytes(b"GGUF")
    for reader in [Lease.take(span.with_suffix(".served"), alone=False) for _ in range(2)]:
        span_files.remove_stale(-10)
        assert span.exists()
        reader.close()
    span_files.remove_stale(-10)
    assert list(folder.iterdir()) == []


def test_releasing_a_lease_records_the_time_of_last_use(folder):
    lease = Lease.take(folder / "0-4.served", alone=False)
    os.utime(lease.path, (1e9, 1e9))
    lease.close()
    assert lease.path.stat().st_mtime == pytest.approx(time.time(), abs=60)


def test_a_locked_file_stays_readable(folder):
    (folder / "secret").write_bytes(b"secret")
    with (folder / "secret").open("rb") as file:
        lock_file(file.fileno())
        assert (folder / "secret").read_bytes() == b"secret"


def test_a_data_directory_has_one_node_at_a_time(folder):
    with DirectoryLock(folder) as first, DirectoryLock(folder) as second:
        first.take()
        with pytest.raises(UsageError, match="another node is running"):
            second.take()
    with DirectoryLock(folder) as third:
        third.take()


def test_secrets_are_private_and_created_once(folder):
    key = folder / "dsd" / "node" / "key"
    assert private_file.create(key, b"first\n\x1a")
    assert not private_file.create(key, b"second")
    assert private_file.read(key) == b"first\n\x1a"
    assert is_private(key)
    assert is_private(key.parent)
    assert list(key.parent.iterdir()) == [key]


@windows_only
def test_secrets_do_not_inherit_the_permissions_of_an_open_folder(folder):
    open_to_everyone(folder)
    private_file.replace(folder / "key", b"secret")
    assert is_private(folder / "key")


@windows_only
def test_an_open_secret_of_an_earlier_release_is_read_and_made_private(folder, caplog):
    (folder / "key").write_bytes(b"secret")
    open_to_everyone(folder / "key")
    assert private_file.read(folder / "key") == b"secret"
    assert is_private(folder / "key")
    assert "is now private" in caplog.text


@windows_only
def test_a_secret_that_another_user_owns_is_refused(folder, monkeypatch):
    private_file.create(folder / "key", b"planted")
    monkeypatch.setattr(acl, "_user", lambda: "S-1-5-21-1-2-3-4")
    monkeypatch.setattr(acl, "TRUSTED", ())
    with pytest.raises(UsageError, match="belongs to another user"):
        private_file.read(folder / "key")


def test_a_file_is_replaced_although_a_reader_briefly_has_it_open(folder):
    private_file.create(folder / "chat", b"old")
    threading.Timer(0.1, (folder / "chat").open("rb").close).start()
    private_file.replace(folder / "chat", b"new")
    assert private_file.read(folder / "chat") == b"new"
