"""A swarm stays on its commit after a new upload: joiners, restarted nodes and clients."""

import shutil
from dataclasses import replace

import pytest

from dsd_core.errors import ModelUnavailable, UsageError
from dsd_core.planning.needs import SwarmModel
from dsd_engine.loader.find import find_model, find_pinned, find_wanted
from dsd_node.serving_history import PIN_FILE, read_pin, write_pin
from tests.engine.weights.gguf.hub import CHECKPOINT, COMMIT, REPOSITORY, serving
from tests.engine.weights.gguf.small_model import write_model
from tests.node.placement.test_newcomers import Nodes, config, stopped
from tests.swarm_client import swarm_client

NAME = f"{REPOSITORY}:Q8_0"


@pytest.mark.faults("sessions")
async def test_a_swarm_stays_on_its_commit_after_a_new_upload(target, stranger, tmp_path, monkeypatch, capsys):
    nodes, home = Nodes(lambda: capsys.readouterr().out), tmp_path / "home"
    first = config([], model=CHECKPOINT, layers="0:2", data_dir=tmp_path / "first")
    with serving(target.directory, home, monkeypatch) as hub:
        async with stopped(nodes):
            await nodes.start(first)
            await nodes.end(0)
            hub.upload(stranger.directory)
            hub.lookups.clear()
            [restarted] = await nodes.start(first)
            assert hub.lookups == []
            join = [restarted["join"]]
            for joiner in (config(join, layers="2:3"), config(join, model=CHECKPOINT, layers="3:4")):
                shutil.rmtree(home / "dsd")  # as on another machine
                await nodes.start(joiner)
            for name in (None, CHECKPOINT):
                shutil.rmtree(home / "dsd")
                async with swarm_client(join, name, "none") as client:
                    assert client.target.name == CHECKPOINT
                    target.greedy([5, 6], 4).assert_same((await client.generate([5, 6], max_new_tokens=4)).token_ids)


@pytest.fixture
def hub(tmp_path, monkeypatch):
    write_model(tmp_path / "old" / "m-Q8_0.gguf", kind=8)
    write_model(tmp_path / "new" / "m-Q8_0.gguf", kind=8, seed=1)
    with serving(tmp_path / "old", tmp_path / "home", monkeypatch) as hub:
        yield hub


def served(directory, commit):
    shape = find_model(str(directory)).shape
    return SwarmModel(shape.manifest_hash, (NAME,), "float32", shape.fingerprint, {NAME: commit})


def test_an_explicit_commit_beats_the_swarm_which_beats_the_pin(hub, tmp_path):
    newest, swarm = hub.upload(tmp_path / "new"), served(hub.directory, COMMIT)
    assert find_wanted(swarm).revision == COMMIT
    assert find_pinned(f"{NAME}@{newest}", [swarm], COMMIT).revision == newest
    assert find_pinned(NAME, [swarm], newest).revision == COMMIT
    assert find_pinned(f"{NAME}@main", [swarm]).revision == COMMIT
    assert find_pinned(f"{NAME}@v2", [swarm]).revision == newest
    assert find_pinned(NAME, [], COMMIT).revision == COMMIT
    assert find_pinned(NAME, []).revision == newest


def test_a_named_model_does_not_follow_peers_into_a_pull_request(hub, tmp_path, caplog):
    commit = hub.upload(tmp_path / "new", pull_request=True)
    assert find_pinned(NAME, [served(tmp_path / "new", commit)]).revision == COMMIT
    assert f"if you trust it, name {REPOSITORY}@{commit}:Q8_0" in caplog.text


def test_a_missing_or_unannounced_commit_falls_back_to_the_current_one(hub):
    swarm = served(hub.directory, "f" * 40)
    assert find_wanted(swarm).revision == COMMIT
    assert find_wanted(replace(swarm, fingerprint="", revisions={})).revision == COMMIT
    assert find_pinned(NAME, [], "f" * 40).revision == COMMIT


def test_a_pin_holds_for_its_model_only(tmp_path):
    write_pin(tmp_path, NAME, COMMIT)
    assert [read_pin(tmp_path, name) for name in (NAME, f"hf.co/{NAME}", "someone/else")] == [COMMIT, COMMIT, ""]
    (tmp_path / PIN_FILE).write_text(f"{NAME} main")
    with pytest.raises(UsageError, match="is damaged; delete it"):
        read_pin(tmp_path, NAME)


def test_an_outage_does_not_move_a_pin(hub, tmp_path, monkeypatch):
    monkeypatch.setattr("dsd_engine.weights.hub.errors.PAUSES", ())
    newest = hub.upload(tmp_path / "new")
    find_model(NAME)
    hub.status = 503
    with pytest.raises(ModelUnavailable):
        find_pinned(NAME, [], COMMIT)
    assert find_pinned(NAME, [served(hub.directory, COMMIT)], newest).revision == newest
