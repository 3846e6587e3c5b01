"""Every deletion in the product goes through `dsd_engine/weights/retention/`."""

import ast

import pytest

from dsd_engine.weights.retention.deletion import Kind, delete, delete_folder
from tests.test_layers import PRODUCT, ROOT, modules

DELETING = {"unlink", "rmtree", "rmdir", "removedirs", "delete_revisions"}
EXEMPT = {
    "dsd_core/system/atomic_file.py": (1, "a write's own draft, and what a killed write has left"),
    "dsd_engine/llama_cpp/runtime.py": (1, "the temporary folder of a speed test"),
    "dsd_engine/llama_cpp/worker/cpu_turns.py": (2, "the workers' sockets"),
    "dsd_launcher/instance.py": (1, "a request to the running `dsd up`"),
    "dsd_node/commands/owner_controls.py": (1, "the state of an earlier run of the node, and the requests to it"),
    "dsd_launcher/pairing.py": (1, "the key of the paired devices, when the user revokes it"),
    "dsd_node/switching/requests.py": (1, "the empty file that lets requests switch the model"),
    "dsd_node/reachability/announced_address.py": (1, "the note that the announced address is in doubt"),
    "dsd_node/commands/node_news.py": (1, "the state that the same node has published, when it stops"),
    "dsd_node/pause_request.py": (1, "the request for a pause that has ended"),
    "dsd_client/chat_store/writers.py": (2, "the lock files of writers that have ended"),
    "dsd_core/network/access/roll_call.py": (1, "the note that a restored founder waits, when the wait ends"),
    "dsd_launcher/supervisor.py": (1, "a request to the node"),
    "dsd_launcher/service/installation.py": (2, "the two files of a service, when the user uninstalls it"),
    "dsd_launcher/upgrade/environment.py": (1, "the copy of the environment that a killed upgrade has left"),
    "dsd_node/llama_setup/archives.py": (1, "a file of the build that is being unpacked"),
    "dsd_node/llama_setup/install.py": (1, "the archive that the same call has downloaded"),
}
"""By file: the number of deletions that concern no stored data, and what they delete."""


def deletions_in(source):
    if not any(word in source for word in (*DELETING, "remove")):
        return 0
    count = 0
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Attribute):
            count += node.attr in DELETING or ast.unparse(node) == "os.remove"
        elif isinstance(node, ast.ImportFrom) and node.module in ("os", "shutil"):
            count += sum(alias.name in {*DELETING, "remove"} for alias in node.names)
    return count


@pytest.mark.faults("core")
def test_only_the_owner_deletes_stored_files():
    paths = [path for package in PRODUCT for path in modules(package)]
    others = [path for path in paths if path.parent != ROOT / "dsd_engine" / "weights" / "retention"]
    counts = {path.relative_to(ROOT).as_posix(): deletions_in(path.read_text("utf-8")) for path in others}
    assert {name: count for name, count in counts.items() if count} == {name: count for name, (count, _) in EXEMPT.items()}


@pytest.mark.parametrize("source", ["p.unlink()", "os.remove(p)", "from shutil import rmtree", "stack.callback(shutil.rmtree)"])
def test_a_planted_deletion_is_found(source):
    assert deletions_in(source) == 1


def test_a_deletion_is_logged_once_and_skips_foreign_and_missing_files(tmp_path, caplog):
    caplog.set_level("INFO", "dsd_engine.weights.retention")
    entry, block, gone = f"{'a' * 32}.prefix", f"{'b' * 32}.block", f"{'c' * 32}.block"
    for name, content in ((entry, "x"), (block, "xyz"), ("genesis.block", "mine"), ("notes.txt", "mine")):
        (tmp_path / name).write_text(content)
    delete([*tmp_path.iterdir(), tmp_path / gone], Kind.PREFIX, "it has expired")
    assert sorted(path.name for path in tmp_path.iterdir()) == ["genesis.block", "notes.txt"]
    [line] = caplog.messages
    assert line.startswith(f"deleted {tmp_path / block} and 1 more file (")
    assert line.endswith("): it has expired")


def test_a_folder_is_deleted_only_if_dsd_has_named_it(tmp_path):
    for name in ("b11549-cuda-0a1b2c3d", "my-own-build"):
        (tmp_path / name / "lib").mkdir(parents=True)
        delete_folder(tmp_path / name, Kind.LLAMA_BUILD, "it was replaced")
    assert [path.name for path in tmp_path.iterdir()] == ["my-own-build"]
