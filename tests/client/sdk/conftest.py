"""Both public clients over the stand-in, behind one blocking interface."""

import asyncio
import inspect
from collections.abc import AsyncGenerator

import pytest

from dsd_client import Client, SyncClient
from dsd_client.sdk import client as public
from dsd_client.sdk import retries
from tests.client.sdk.stand_in import StandIn


@pytest.fixture
def swarm(monkeypatch):
    stand_in = type("Swarm", (StandIn,), {"script": [], "requests": [], "outages": [], "events": []})
    monkeypatch.setattr(public, "SwarmClient", stand_in)
    monkeypatch.setattr(public, "stream_chat", stand_in.stream_chat)
    monkeypatch.setattr(retries, "FIRST_PAUSE_SECONDS", 0.001)
    monkeypatch.delenv("DSD_JOIN", raising=False)
    return stand_in


class Driven:
    """Drives a `Client`, or one of its streams, from a blocking test."""

    def __init__(self, runner, driven):
        self._runner, self._driven = runner, driven

    def __getattr__(self, name):
        member = getattr(self._driven, name)
        return (lambda *arguments, **options: self._finished(member(*arguments, **options))) if callable(member) else member

    def __iter__(self):
        return self

    def __next__(self):
        async def read():
            return await anext(self._driven, None)

        if (item := self._runner.run(read())) is None:
            raise StopIteration
        return item

    def __enter__(self):
        self._runner.run(self._driven.__aenter__())
        return self

    def __exit__(self, *_):
        self._runner.run(self._driven.__aexit__())

    def _finished(self, returned):
        if isinstance(returned, AsyncGenerator):
            return Driven(self._runner, returned)
        return self._runner.run(returned) if inspect.iscoroutine(returned) else returned


@pytest.fixture(params=[Client, SyncClient])
def new_client(request, swarm):
    clients = []
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:

        def new(**options):
            client = request.param(**options)
            clients.append(Driven(runner, client) if request.param is Client else client)
            return clients[-1]

        yield new
        for client in clients:
            client.close()


@pytest.fixture
def client(new_client):
    return new_client()
