"""`SyncClient`, and the local swarm that `demo` starts. Each runs in its own process, as gRPC requires."""

import json
import os
import subprocess
import sys
import textwrap

import pytest

from dsd_client.cli.emulation.local_swarm import LocalSwarm, spans
from dsd_core.errors import DsdError
from testbed.processes import spawn
from tests.conftest import TinyModel
from tests.end_to_end.conftest import MARK, SECONDS, Commands

PROMPT = [5, 6, 7, 8, 9]


def run(script: str, *arguments: str) -> dict[str, object]:
    """Run a script with warnings as errors, and return its last line."""
    command = [sys.executable, "-W", "error", "-c", textwrap.dedent(script), *arguments]
    found = subprocess.run(command, capture_output=True, text=True, timeout=SECONDS)
    assert found.returncode == 0, found.stderr
    assert found.stderr == ""
    said: dict[str, object] = json.loads(found.stdout.splitlines()[-1])
    return said


@pytest.mark.faults("commands")
def test_the_sync_client_generates_streams_chats_and_survives_ctrl_c(
    nodes: LocalSwarm, target: TinyModel, drafter: TinyModel
) -> None:
    script = """
        import itertools, json, os, signal, sys, threading, time
        from dsd_client import SamplingParams, SyncClient
        from dsd_core.errors import PromptTooLong

        model, drafter, *join = sys.argv[1:]
        prompt = [5, 6, 7, 8, 9]
        said = {}
        with SyncClient(join, model, drafter) as client:
            said["generated"] = client.generate(prompt, max_new_tokens=20, lookahead=3).token_ids
            said["streamed"] = [token for chunk in client.stream(prompt, max_new_tokens=20) for token in chunk.token_ids]
            messages = [{"role": "user", "content": "hi"}]
            said["chat"] = client.chat(messages, schema={"const": 7}).value
            said["streamed chat"] = [chunk.answer.value for chunk in client.stream_chat(messages, schema={"const": 7})][-1]
            said["left"] = [chunk.token_ids for chunk in itertools.islice(client.stream(prompt, max_new_tokens=400), 2)]
            try:
                client.generate(prompt, max_new_tokens=10**6)
            except PromptTooLong as error:
                said["error"] = error.exit_code
            with client.conversation(positions=300, sampling=SamplingParams()) as answers:
                for chunk in answers.ask(prompt, max_new_tokens=10):
                    pass
                said["first"] = answers.result.token_ids
                # Ctrl-C in the middle of an answer, of this conversation and of a stream.
                for chunks in (answers.ask(prompt, max_new_tokens=200), client.stream(prompt, max_new_tokens=400)):
                    threading.Timer(0.15, os.kill, (os.getpid(), signal.SIGINT)).start()
                    try:
                        for chunk in chunks:
                            pass
                        raise AssertionError("it was not interrupted")
                    except KeyboardInterrupt:
                        pass
                    del chunks
                said["stopped"] = answers.result.finish_reason.value
                for chunk in answers.ask(prompt, max_new_tokens=10):
                    pass
                said["again"] = answers.result.token_ids
            said["vocabulary"] = client.target.shape.vocab_size
            said["peers"] = len(client.peers())
            unfinished = client.stream(prompt, max_new_tokens=400)
            next(unfinished)
        with client:
            said["reopened"] = client.generate(prompt, max_new_tokens=20, lookahead=3).token_ids
        print(json.dumps(said))
    """
    said = run(script, str(target), str(drafter), *nodes.addresses)
    reference = target.greedy(PROMPT, 20)
    reference.assert_same(said["generated"])  # type: ignore[arg-type]
    reference.assert_same(said["streamed"])  # type: ignore[arg-type]
    assert said["reopened"] == said["generated"]
    assert said["peers"] == 2
    assert said["first"] == said["again"] == said["generated"][:10]  # type: ignore[index]
    assert (said["error"], said["stopped"], said["vocabulary"]) == (10, "cancelled", 320)
    assert len(said["left"]) == 2  # type: ignore[arg-type]
    assert said["chat"] == said["streamed chat"] == 7


@pytest.mark.faults("commands")
def test_a_client_that_cannot_be_opened_leaves_no_loop_behind(target: TinyModel) -> None:
    script = """
        import gc, json, sys, threading
        from dsd_client import SyncClient
        from dsd_core.errors import DsdError

        try:
            with SyncClient(["127.0.0.1:1"], sys.argv[1], "none"):
                pass
        except DsdError as error:
            kind = type(error).__name__
        gc.collect()
        print(json.dumps({"kind": kind, "threads": [thread.name for thread in threading.enumerate()]}))
    """
    said = run(script, str(target))
    assert said["kind"] == "NoPeers"
    assert "dsd-client" not in said["threads"]  # type: ignore[operator]


@pytest.mark.faults("commands")
def test_closing_a_client_ends_the_calls_of_other_threads(nodes: LocalSwarm, target: TinyModel) -> None:
    """Ctrl-C reaches only the main thread, whose `with` block then ends under a pool of workers."""
    script = """
        import json, sys, threading
        from dsd_client import SyncClient, UsageError

        model, *join = sys.argv[1:]
        running, errors = threading.Event(), []

        def ask_for_ever(streams):
            try:
                while True:
                    if streams:
                        for chunk in client.stream([5, 6, 7], max_tokens=400):
                            running.set()
                    else:
                        client.generate([5, 6, 7], max_tokens=400)
            except UsageError as error:
                errors.append(error.cause)

        threads = [threading.Thread(target=ask_for_ever, args=[number % 2], daemon=True) for number in range(6)]
        with SyncClient(join, model, "none") as client:
            for thread in threads:
                thread.start()
            running.wait()
        for thread in threads:
            thread.join(10)
        with client:
            print(json.dumps({"errors": errors, "reopened": len(client.generate([5, 6, 7], max_tokens=3).tokens)}))
    """
    said = run(script, str(target), *nodes.joins)
    assert (len(said["errors"]), said["reopened"]) == (6, 3)
    assert "the client was closed during this call" in said["errors"]


@pytest.mark.faults("commands")
@pytest.mark.parametrize(
    "program",
    [
        "answer = SyncClient(**given).chat('hi', max_tokens=3)",
        "client = SyncClient(**given); next(unfinished := client.stream([5, 6], max_tokens=400)); answer = ask(client)",
        "*_, answer = ThreadPoolExecutor().map(ask, [SyncClient(**given), SyncClient(**given)] * 4)",
        "client = Client(**given); asyncio.run(ask(client)); answer = asyncio.run(ask(client))",
    ],
    ids=["dropped", "held with an open stream", "several at once", "under two event loops"],
)
def test_a_script_that_never_closes_its_client_exits_at_once_and_silently(
    nodes: LocalSwarm, target: TinyModel, drafter: TinyModel, monkeypatch: pytest.MonkeyPatch, program: str
) -> None:
    monkeypatch.setenv("DSD_JOIN", " ".join(nodes.joins))
    script = f"""
        import asyncio, atexit, json, sys, threading
        from concurrent.futures import ThreadPoolExecutor

        def report():  # It is registered first, and so runs last.
            print(json.dumps({{"tokens": answer.stats.new_tokens, "threads": [each.name for each in threading.enumerate()]}}))

        atexit.register(report)
        from dsd_client import Client, SyncClient

        given = {{"model": sys.argv[1], "drafter": sys.argv[2]}}
        ask = lambda client: client.chat("hi", max_tokens=3)
        {program}
    """
    said = run(script, str(target), str(drafter))
    assert said["tokens"] == 3
    assert "dsd-client" not in said["threads"]  # type: ignore[operator]


# -- local swarms ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("layers", "count", "expected"),
    [(8, 3, ["0:3", "3:5", "5:8"]), (4, 1, ["0:4"]), (4, 4, ["0:1", "1:2", "2:3", "3:4"])],
)
def test_layers_are_split_into_nearly_equal_spans(layers: int, count: int, expected: list[str]) -> None:
    assert spans(layers, count) == expected


@pytest.mark.faults("commands")
async def test_a_node_that_fails_to_start_raises_and_leaves_no_process(
    target: TinyModel, commands: Commands, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(MARK, commands.mark)
    with pytest.raises(DsdError, match=r"a node did not start: .*0:4"):
        async with LocalSwarm(str(target), ["0:2", "3:9"], threads=1):
            pass
    assert commands.left_behind() == []


@pytest.mark.faults("load")
def test_ctrl_c_during_swarm_startup_leaves_no_process(commands: Commands, target: TinyModel) -> None:
    """One node is ready and the other is not."""
    script = """
        import asyncio, json, os, signal, sys
        from dsd_client.cli.emulation import local_swarm
        ready = local_swarm._ready

        async def half_ready(*arguments):
            node = await ready(*arguments)
            if node.layers.start:
                await asyncio.sleep(60)
            asyncio.get_running_loop().call_later(0.2, os.kill, os.getpid(), signal.SIGINT)
            return node

        local_swarm._ready = half_ready

        async def main():
            async with local_swarm.LocalSwarm(sys.argv[1], ["0:2", "2:4"], threads=1):
                raise AssertionError("it was not interrupted")

        try:
            asyncio.run(main())
        except KeyboardInterrupt:
            sys.exit(130)
    """
    command = [sys.executable, "-c", textwrap.dedent(script), str(target)]
    with spawn(command, env=_environment(commands), stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as process:
        _, err = process.communicate(timeout=SECONDS)
    assert (process.returncode, err) == (130, "")
    assert commands.left_behind() == []


def _environment(commands: Commands) -> dict[str, str]:
    return os.environ | {MARK: commands.mark}


@pytest.mark.faults("commands")
def test_a_forked_process_can_open_its_own_client_but_not_use_the_parents(nodes: LocalSwarm, target: TinyModel) -> None:
    """multiprocessing's Pool, gunicorn --preload and Celery all fork while a client may be open."""
    script = """
        import json, multiprocessing, sys
        from dsd_client import SyncClient
        from dsd_core.errors import UsageError

        model, *join = sys.argv[1:]
        prompt = [5, 6, 7, 8, 9]

        def ask_anew(_):
            with SyncClient(join, model, "none") as client:
                return client.generate(prompt, max_new_tokens=5).token_ids

        def ask_the_parents(_):
            try:
                return client.generate(prompt, max_new_tokens=5).token_ids
            except UsageError as error:
                return str(error)

        with SyncClient(join, model, "none") as client:
            client.generate(prompt, max_new_tokens=5)
            with multiprocessing.get_context("fork").Pool(2) as pool:
                said = {"new": pool.map(ask_anew, range(2)), "inherited": pool.map(ask_the_parents, range(1))}
            said["parent"] = client.generate(prompt, max_new_tokens=5).token_ids
        print(json.dumps(said))
    """
    said = run(script, str(target), *nodes.addresses)
    expected = target.greedy(PROMPT, 5).token_ids
    assert said["new"] == [expected] * 2
    assert said["parent"] == expected
    assert said["inherited"] == ["this client belongs to the process that opened it; open another one after the fork"]


@pytest.mark.faults("commands")
def test_a_dropped_iterator_cancels_its_request_on_any_thread(nodes: LocalSwarm, target: TinyModel) -> None:
    script = """
        import gc, json, sys, threading
        from dsd_client import SyncClient

        model = sys.argv[1]
        prompt = [5, 6, 7, 8, 9]
        gc.disable()

        def abandon():
            cycle = [client.stream(prompt, max_tokens=400)]
            next(cycle[0])
            cycle.append(cycle)

        with SyncClient(" ".join(sys.argv[2:]), model) as client:
            answers = []
            for _ in range(6):  # more than a node's sessions
                abandon()
                client._calls._runner.loop.call_soon_threadsafe(gc.collect)
                answers.append(client.generate(prompt, max_tokens=4, timeout=20).token_ids)
                abandon()
                collector = threading.Thread(target=gc.collect)
                collector.start()
                collector.join()
            unfinished = len(client._calls.unfinished)
            abandon()
        gc.collect()
        print(json.dumps({"answers": answers, "unfinished": unfinished}))
    """
    said = run(script, str(target), *nodes.joins)
    assert said == {"answers": [target.greedy(PROMPT, 4).token_ids] * 6, "unfinished": 0}
