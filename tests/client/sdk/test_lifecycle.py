"""Connecting at the first call, closing, retries, and the wording of errors."""

import asyncio
import gc
import threading
import weakref

import pytest
from click.testing import CliRunner

import dsd_client
from dsd_client import (
    Client,
    DsdError,
    ModelUnavailable,
    NoPeers,
    NotCovered,
    OutOfCapacity,
    PeerLost,
    Refused,
    SyncClient,
    TimedOut,
    UsageError,
)
from dsd_client.__main__ import cli
from dsd_client.sdk import model_watch, retries, sync_client
from dsd_client.sdk.error_wording import naming_arguments
from dsd_client.swarm import forks
from dsd_client.swarm.capacity import KvCacheTooSmall
from dsd_core.errors import Code, flags_in
from tests.client.sdk.stand_in import forever


def test_a_client_connects_once_at_its_first_call_to_the_swarm_in_dsd_join(new_client, swarm, monkeypatch):
    client = new_client()
    monkeypatch.setenv("DSD_JOIN", "attic:4100")
    assert swarm.events == []
    assert [answer.text for answer in client.chat_many(["a", "b"])] == ["a", "b"]
    new_client(join="desk:4100").connect()
    assert swarm.events == ["open attic:4100", "open ['desk:4100']"]


def test_a_client_whose_swarm_was_down_connects_at_a_later_call(client, swarm):
    swarm.outages = [NoPeers("nobody answers")]
    with pytest.raises(NoPeers):
        client.chat("a")
    assert client.chat("b").text == "b"


def test_trusted_nodes_from_an_iterator_hold_for_every_connection(new_client, swarm, monkeypatch):
    lists = []
    monkeypatch.setattr(swarm, "__init__", lambda self, config: lists.append(list(config.trust)) or setattr(self, "join", ""))
    new_client(trust=map(str.strip, [" desk"])).connect()
    assert lists == [["desk"]] * 2


def test_a_closed_client_refuses_calls_until_a_with_block_reopens_it(client, swarm):
    client.chat("a")
    client.close()
    client.close()
    with pytest.raises(UsageError, match="is closed"):
        client.chat("b")
    with client:
        assert client.chat("c").text == "c"
    assert swarm.events == ["open ", "close"] * 2


def test_a_client_closes_with_its_event_loop_and_reconnects_on_the_next(swarm):
    client = Client()
    for text in "ab":
        with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
            assert runner.run(client.chat(text)).text == text
    assert swarm.events == ["open ", "abandon"] * 2


async def test_a_dropped_client_disconnects(swarm):
    assert [chunk.text async for chunk in Client().stream_chat("a")] == ["a", ""]
    gc.collect()
    for _ in range(5):
        await asyncio.sleep(0)
    assert swarm.events == ["open ", "abandon"]


def test_a_dropped_sync_client_lives_as_long_as_its_stream_and_leaves_no_thread(swarm):
    stream = SyncClient().stream_chat("a")
    assert next(stream).text == "a"
    [thread] = [thread for thread in threading.enumerate() if thread.name == "dsd-client"]
    assert len(list(stream)) == 1
    thread.join(60)
    assert (thread.is_alive(), swarm.events) == (False, ["open ", "abandon"])


def test_a_closed_sync_client_is_not_paused_at_a_fork(swarm):
    before = set(forks._open)
    with SyncClient():
        assert len(set(forks._open) - before) == 1
    assert set(forks._open) <= before


def test_the_exit_waits_for_a_client_that_was_dropped_just_before(swarm, monkeypatch):
    async def close_slowly(self, *_):
        await asyncio.sleep(0.05)
        self.events.append("closed")

    monkeypatch.setattr(swarm, "__aexit__", close_slowly)
    monkeypatch.setattr(sync_client, "_alive", weakref.WeakSet())
    SyncClient().chat("a")
    sync_client._close_at_exit()
    assert swarm.events == ["open ", "closed"]


async def test_a_requests_timeout_covers_connecting_and_closing_ends_the_other_waits(swarm, monkeypatch):
    monkeypatch.setattr(swarm, "__aenter__", lambda _: forever())
    client = Client()
    patient = asyncio.create_task(client.chat("a"))
    with pytest.raises(TimedOut):
        await client.chat("b", timeout=0.01)
    await client.close()
    with pytest.raises(UsageError, match="closed during this call"):
        await patient


def test_a_plain_tool_may_call_its_own_sync_client_and_a_callback_may_not(swarm):
    def ask() -> str:
        return client.chat("inner").text

    with SyncClient() as client:
        swarm.script = [[("ask", {})]]
        assert client.chat("outer", tools=[ask], run_tools=1).text == "inner"
        swarm.script = [[("ask", {})]]
        with pytest.raises(UsageError, match="another thread"):
            client.chat("outer", tools=[ask], run_tools=1, on_call=lambda _: ask())


def test_a_raw_stream_has_its_result_at_the_end(client):
    with client.stream("a") as stream:
        with pytest.raises(UsageError, match="no result yet"):
            _ = stream.result
        assert [chunk.text for chunk in stream] == ["a"]
    assert stream.result == client.generate("a")


# -- another model -----------------------------------------------------------------------------------------------------


@pytest.fixture
def switched(swarm, monkeypatch):
    """The model of the first connection has been replaced."""

    async def is_model_replaced(_):
        return swarm.events == ["open "]

    monkeypatch.setattr(swarm, "is_model_replaced", is_model_replaced)
    monkeypatch.setattr(model_watch, "POLL_SECONDS", 0.02)


@pytest.mark.parametrize("waits", [True, False], ids=["waiting", "failing"])
def test_requests_without_output_move_to_the_swarms_new_model(client, swarm, switched, waits):
    async def find_pipeline():
        if swarm.events == ["open "]:
            await (forever() if waits else asyncio.sleep(0))
            raise NotCovered("no layers")

    swarm.script = [[find_pipeline, "new"]] * 6
    assert [answer.text for answer in client.chat_many(list("abc"))] == ["new"] * 3
    assert swarm.events == ["open ", "abandon", "open "]


def test_a_request_with_output_does_not_move_and_ends_with_a_temporary_error(client, swarm, switched):
    swarm.script = [["a", UsageError("the client is closed")], [forever]]
    stream = client.stream_chat("a")
    assert [next(stream).text, client.chat("b").text] == ["a", "b"]
    with pytest.raises(PeerLost, match="switched to another model"):
        next(stream)


@pytest.mark.parametrize("reason", ["named", "target", "token ids"])
def test_a_client_keeps_a_model_that_is_named_or_whose_tokens_the_program_may_hold(new_client, swarm, switched, reason):
    client = new_client(model="smollm2" if reason == "named" else None)
    client.connect()
    if reason == "target":
        assert client.target is swarm.target
    swarm.script = [[NotCovered("no layers")]]
    with pytest.raises(NotCovered):
        client.generate([5, 6] if reason == "token ids" else "a")
    assert swarm.events == ["open "]


# -- retries -----------------------------------------------------------------------------------------------------------


def test_only_errors_that_can_pass_are_temporary():
    kinds = [kind for name in dsd_client.__all__ if isinstance(kind := getattr(dsd_client, name), type)]
    temporary = {kind for kind in kinds if issubclass(kind, DsdError) and kind("why").is_temporary}
    assert temporary == {NoPeers, NotCovered, PeerLost, TimedOut, ModelUnavailable}
    assert OutOfCapacity("full", retry_after=0).is_temporary
    assert Refused("loading", code=Code.LOADING).is_temporary
    assert not Refused("private", code=Code.PRIVATE_SWARM).is_temporary
    assert not KvCacheTooSmall.of_session(9, 8, 9).is_temporary


@pytest.mark.parametrize("call", ["chat", "generate"])
def test_retries_cover_connecting_and_output_that_nobody_has_seen(new_client, swarm, call):
    swarm.outages, swarm.script = [NoPeers("down")], [["lost", PeerLost("gone")]]
    answer = getattr(new_client(retries=2), call)("a")
    assert (len(swarm.requests), "lost" in answer.text) == (2, False)


@pytest.mark.parametrize(
    ("options", "error", "attempts"), [({}, PeerLost, 1), ({"retries": 2}, PeerLost, 3), ({"retries": 2}, Refused, 1)]
)
def test_only_temporary_errors_are_repeated_and_only_so_often(new_client, swarm, options, error, attempts):
    swarm.script = [[error("why")]] * 9
    with pytest.raises(error):
        new_client(**options).chat("a")
    assert len(swarm.requests) == attempts


@pytest.mark.parametrize("call", ["stream_chat", "stream"])
def test_a_stream_is_repeated_only_before_its_first_chunk(new_client, swarm, call):
    swarm.script = [[PeerLost("early")], ["a", PeerLost("late")]]
    stream = getattr(new_client(retries=5), call)("a")
    assert next(stream).text == "a"
    with pytest.raises(PeerLost, match="late"):
        next(stream)
    assert len(swarm.requests) == 2


def test_a_retry_never_runs_a_tool_again(new_client, swarm):
    paid = []

    def pay() -> None:
        paid.append(1)

    swarm.script = [[("pay", {})], [PeerLost("gone")], ["Paid."]]
    assert (new_client(retries=1).chat("go", tools=[pay], run_tools=True).text, paid) == ("Paid.", [1])


def test_a_retry_that_would_begin_after_the_timeout_is_left_out(new_client, swarm):
    swarm.script = [[OutOfCapacity("full", retry_after=3600)]]
    with pytest.raises(OutOfCapacity):
        new_client(retries=1).chat("a", timeout=600)


async def test_pauses_double_up_to_a_limit(swarm, monkeypatch):
    pauses, sleep = [], asyncio.sleep
    monkeypatch.setattr(retries, "FIRST_PAUSE_SECONDS", 2)
    monkeypatch.setattr(retries, "JITTER", 0)
    swarm.script = [[PeerLost("gone")]] * 4
    async with Client(retries=4) as client:
        monkeypatch.setattr(asyncio, "sleep", lambda seconds: pauses.append(seconds) or sleep(0))
        await client.chat("a")
    assert pauses == [2, 4, 8, 8]


@pytest.mark.parametrize("count", [-1, 1.5, None, True])
def test_retries_must_be_a_count(count):
    with pytest.raises(UsageError, match="retries is"):
        Client(retries=count)


# -- wording -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("remedy", "reworded"),
    [
        ("pass --join HOST:PORT of a running dsd-node", 'pass `join="HOST:PORT"` of a running dsd-node'),
        ("lower --image-max-tokens", "lower `image_max_tokens=`"),
        ("name one with --model; start all nodes with one --model", "name one with `model=`; start all nodes with one --model"),
        ("run `dsd up --join CODE` on the others", None),
        ("restart it with the same --model", None),
        ("give each node a --data-dir of its own", None),
    ],
)
def test_flags_of_the_client_become_arguments_and_those_of_nodes_stay(remedy, reworded):
    with pytest.raises(Refused) as raised, naming_arguments():
        raise Refused("it failed", remedy, code=Code.OTHER_MODEL)
    assert (raised.value.cause, raised.value.remedy, raised.value.code) == ("it failed", reworded or remedy, Code.OTHER_MODEL)


@pytest.mark.faults("sessions")
async def test_a_client_without_a_swarm_names_its_argument(monkeypatch, tmp_path):
    monkeypatch.delenv("DSD_JOIN", raising=False)
    with pytest.raises(NoPeers, match='join="HOST:PORT"') as raised:
        await Client(data_dir=tmp_path).chat("hi")
    assert flags_in(str(raised.value)) == []


def test_the_constructors_errors_name_arguments_too_but_flags_in_the_terminal(tmp_path):
    (tmp_path / "swarm.token").write_text("damaged")
    (tmp_path / "swarm.token").chmod(0o600)
    with pytest.raises(UsageError, match="join again with `join=`"):
        SyncClient(data_dir=tmp_path)
    assert "join again with --join" in str(CliRunner().invoke(cli, ["chat", f"--data-dir={tmp_path}", "hi"]).exception)
