"""The people of a random run. Each request runs in the background, and is judged token by token and at its end."""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing, contextmanager
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from dsd_client.swarm.client import SwarmClient
from dsd_core.errors import DsdError, PromptTooLong
from dsd_core.system.tasks import TaskSet
from testbed.simulation.machine import Load, Machine
from testbed.simulation.model import FakeModel
from testbed.simulation.rows import TurnCost
from testbed.simulation.span import LETTERS
from tests.simulation.household import AWAITED_SECONDS, Household
from tests.swarm_client import swarm_client

log = logging.getLogger("users")

MAX_REQUESTS = 3
LAST_ROWS = 1
"""The rows of an earlier turn that the next one may compute again."""
BRIDGED_OUTAGE_SECONDS = 30.0
"""An answer that has begun must outlast any outage of this length, awaited or not: half of the client's timeout."""
NEWS_SECONDS = 20.0
"""How long after a change a new request may fail, because its client or the nodes have not heard of it."""
TIMED_TEXT, TIMED_TOKENS = [*LETTERS, *LETTERS], 48
"""The request by which speeds are compared. After this text, n-gram lookup is often right."""


class Timed(NamedTuple):
    stages: tuple
    """The name, the model, the layers and the present speed of each machine that has served an answer."""
    seconds: float
    """The time from its first token to its last."""


@dataclass(eq=False)
class Request:
    model: FakeModel
    layout: tuple[int, ...]
    started_at: float
    task: asyncio.Task = field(default_factory=asyncio.current_task)
    tokens: int = 0
    """The length of its prompt and its answer together."""
    received: int = 0
    route: dict[Machine, int] = field(default_factory=dict)
    """The machines that have served it, each with the number of its moves until then."""
    is_hit: bool = False
    """Whether one of those has since been away, or has moved."""
    outage_seconds: float = 0.0
    """How long faults have left it without a pipeline."""
    must_wait: bool = True
    """Whether no outage excuses it so far, since the user's latest pipeline has been worth waiting for."""


class User:
    """One client for each model. All texts of a user begin with `mark`, by which a span recognises them."""

    def __init__(self, home: Household, name: str, trusted: list[Machine], **options: Any) -> None:
        self.name, self.trusted, self.mark = name, trusted, ord(name[0].upper())
        self.requests: list[Request] = []
        self.tasks = TaskSet()
        self.conversation: asyncio.Queue[bool] | None = None
        """While one is open, True asks for its next turn, and False closes it."""
        self.unserved_at = 0.0
        """The last moment at which faults left this user without a pipeline."""
        self.has_lost_context = False
        """Whether the latest request was refused because the swarm holds less than its usual context."""
        self._home = home
        self._options = options
        if trusted != home.machines:
            self._options["trust"] = [machine.peer_id for machine in trusted]
        self._clients: dict[FakeModel, SwarmClient] = {}
        self._opening = asyncio.Lock()
        self._route: dict[Machine, Load] = {}
        """The stages that have sent this user's latest token, with their layers then."""
        self._history = [self.mark]
        self._cached_in: tuple | None = None
        """The `_calm_state` in which the next turn must find `_history` cached."""
        self._advertised: dict[tuple[FakeModel, tuple[int, ...]], int] = {}

    def __repr__(self) -> str:
        return self.name

    @property
    def findable(self) -> list[Machine]:
        """The trusted machines whose addresses it has used, or can learn from one such. There is no DNS or mDNS."""
        home = self._home
        known = [each for each in home.machines if each.prompted_at.get(self.mark, 0.0) >= home.readdressed_at.get(each, 0.0)]
        has_responder = any(each in home.healthy for each in known)
        return [each for each in self.trusted if has_responder or each in known]

    def wants_to_ask(self) -> bool:
        """Return False for most requests that would wait in vain, which costs much CPU time and shows little."""
        home = self._home
        if time.monotonic() - self.unserved_at > 1.0:
            return len(self.tasks) < MAX_REQUESTS
        return not self.tasks and (home.is_worth_waiting_for(self._route, home.model, 0) or home.random.random() < 0.02)

    def must_wait(self, request: Request) -> bool:
        is_awaited = self._home.is_worth_waiting_for(self._route, request.model, request.tokens)
        return is_awaited and request.outage_seconds < AWAITED_SECONDS

    def forget_revoked_stages(self) -> None:
        """Expect no wait for a revoked stage until it answers again, since an idle client hears of no new invitation."""
        if not self._home.revoked_at.keys().isdisjoint(self._route):
            self._route = {}

    def follow_switch(self) -> None:
        """Give up the requests that wait to start on a model which has been replaced, as a gateway does."""
        for request in self.requests:
            if request.model != self._home.model and not (request.received or request.task.cancelling()):
                request.task.cancel()

    async def ask(
        self, share: float, new_tokens: int, *, continues: bool = False, reads: int | None = None, **options: Any
    ) -> None:
        """Send a prompt of `share` of the context, or add that much to the last text. Leave after `reads` tokens."""
        home = self._home
        with self._request() as request:
            client, context = await self._connect(request)
            new_tokens = min(new_tokens, context // 2)
            prompt = (self._history if continues else [self.mark]) + self._text(int(share * context))
            prompt = prompt[: context - new_tokens]
            chunks = client.stream(prompt, max_new_tokens=new_tokens, on_queue=self._on_queue, **options)
            cost = TurnCost(home.world.rows_of(request.model), prompt + request.model.answer(prompt, new_tokens))
            calm, history = self._calm_state(), self._history
            text = await self._read(request, prompt, new_tokens, chunks, reads)
            home.counts.update({"rows needed": cost.needed, "rows computed again": cost.again})
            if continues and calm and calm == self._calm_state() == self._cached_in and len(prompt) > len(history) > 1:
                home.counts["turns that had to be cached"] += 1
                allowed = cost.cached - len(history) + LAST_ROWS  # The added text may repeat that of a forgotten conversation.
                home.world.require(cost.cached_again <= allowed, f"a next turn of {self} prefills cached rows again")
            self._history = text if 2 * len(text) < context else [self.mark]
            is_cached = calm and calm == self._calm_state() and reads is None
            self._cached_in = (home.requests + 1, *calm[1:]) if is_cached else None

    async def time_answer(self) -> Timed | None:
        """Time the standard request. Return None if it does not fit, has failed with an excuse, or has changed its stages."""
        with self._request() as request:
            client, context = await self._connect(request)
            prompt = [self.mark, *TIMED_TEXT]
            if len(prompt) + TIMED_TOKENS > context:
                return None
            async with client.open_request(prompt, max_new_tokens=TIMED_TOKENS) as running:
                await self._read(request, prompt, TIMED_TOKENS, running.chunks)
                stats = running.result.stats
            if self._route and not stats.reroutes:
                stages = tuple((each.name, load.model.name, load.layers, each.slowdown) for each, load in self._route.items())
                return Timed(stages, stats.seconds - stats.seconds_to_first_token)
        return None

    async def converse(self, share: float) -> None:
        """Keep a session open that takes `share` of the context, and is idle between its turns."""
        try:
            with self._request() as request:
                client, context = await self._connect(request)
                text, request.tokens = [self.mark, *self._text(int(share * context))], context
                async with client.conversation(positions=context, beginning=text) as answers:
                    while len(text) + 8 <= context:
                        text = await self._read(request, text, 4, answers.ask(text, max_new_tokens=4)) + self._text(4)
                        request.received = 0
                        self.requests.remove(request)
                        if not await self.conversation.get():
                            break
                        request.started_at = time.monotonic()
                        self.requests.append(request)
        finally:
            self.conversation = None

    def _calm_state(self) -> tuple | None:
        """Return a value that changes whenever a cached prefix may be lost, or None if a turn need not use one."""
        home = self._home
        is_alone = sum(len(user.tasks) for user in home.users) == 1 and len(home.world.pipelines()) == 1
        if not is_alone or home.is_disturbed or not self._options.get("keep", True):
            return None
        return home.requests, home.layout, sum(len(machine.events) for machine in home.machines)

    def _text(self, length: int) -> list[int]:
        first, stride = self._home.random.randrange(len(LETTERS)), self._home.random.randrange(20, 200)
        return [LETTERS[(first + index + index // stride) % len(LETTERS)] for index in range(length)]

    def _on_queue(self, position: int | None) -> None:
        self._home.counts["waits in a queue"] += position is None

    async def _connect(self, request: Request) -> tuple[SwarmClient, int]:
        """Return the model's client, and the longest context that it was told since the machines last changed."""
        home, model = self._home, request.model
        async with self._opening:
            if model not in self._clients:
                join, data_dir = await home.invite(self.name, may_serve=False), home.world.directory / self.name / model.name
                self._clients[model] = await swarm_client([join], model.name, data_dir=data_dir, **self._options).__aenter__()
        context, key = await self._clients[model].context_length(), (model, request.layout)
        if request.started_at - max(home.faulty_at, home.moved_at, self.unserved_at) > NEWS_SECONDS:
            context = max(context, self._advertised.get(key, 0))
            # While a machine wakes, a client repeats its last value, which may be older than this layout.
            if all(each.state != "unloaded" for each in home.machines):
                self._advertised[key] = context
        return self._clients[model], context

    async def _read(
        self, request: Request, prompt: list[int], new_tokens: int, chunks: AsyncIterator, reads: int | None = None
    ) -> list[int]:
        """Compare an answer with the model's, and return the whole text."""
        world, expected, answer = self._home.world, request.model.answer(prompt, new_tokens), []
        request.tokens = max(request.tokens, len(prompt) + new_tokens)
        async with aclosing(chunks):
            async for chunk in chunks:
                answer += [token.id for token in chunk.tokens]
                request.received, self._home.answered_at = len(answer), time.monotonic()
                stages = world.machines_at(chunk.route)
                request.route = {machine: machine.moves for machine in stages} | request.route
                self._route = {machine: machine.loads[-1] for machine in stages if len(stages) == len(chunk.route)}
                world.require(answer == expected[: len(answer)], f"an answer to {self} is not the model's")
                if reads is not None and len(answer) >= reads:
                    return prompt + answer
        world.require(answer == expected, f"an answer to {self} has ended after {len(answer)} of {new_tokens} tokens")
        self._home.counts["whole answers"] += 1
        return prompt + answer

    @contextmanager
    def _request(self) -> Iterator[Request]:
        home = self._home
        home.requests += 1
        self.requests.append(request := Request(home.model, home.layout, time.monotonic()))
        self.has_lost_context = False
        try:
            yield request
            home.counts["requests that had to outlast an outage"] += request.must_wait and request.outage_seconds > 0
        except DsdError as error:
            self.has_lost_context = "until its machines have loaded their layers again" in str(error)
            if excuse := self._excuse(request, error):
                log.info("%s's request of %.0f s has failed %s: %s", self, request.started_at, excuse, error)
                home.counts[f"failures {excuse}"] += 1
            else:
                what = f"broke off after {request.received} tokens" if request.received else "was not served"
                home.world.report(f"{self}'s request of {request.started_at:.0f} s {what} ({type(error).__name__}: {error})")
        except Exception as error:
            home.world.report(f"the client of {self} has crashed", error)
        finally:
            if request in self.requests:
                self.requests.remove(request)

    def _excuse(self, request: Request, error: DsdError) -> str:
        """Return why a request was allowed to fail, or ""."""
        home, since = self._home, request.started_at - NEWS_SECONDS
        may_give_up = not (request.must_wait and self.must_wait(request))
        if request.received:
            return "in a long outage" if may_give_up and request.outage_seconds >= BRIDGED_OUTAGE_SECONDS else ""
        if home.switching_at >= since or request.model != home.model:
            return "to start in a switch"
        # An outage that has only just begun has not been observed yet.
        is_unserved = home.is_disturbed and not home.has_pipeline(request.model, self.findable, request.tokens)
        if may_give_up and (request.outage_seconds or is_unserved or self.unserved_at >= since):
            return "to start without a pipeline"
        if isinstance(error, PromptTooLong) and (request.layout != home.layout or home.moved_at >= since):
            return "to fit a changed swarm"
        return ""
