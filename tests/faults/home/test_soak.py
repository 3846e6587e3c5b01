"""Three users and cancelled streams on a gateway, while a node is killed again and again. The model is tiny and random."""


import json
import random
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest

from tests import linux
from tests.faults.home.networks import internet_fixture, programs_fixture  # noqa: F401
from tests.faults.home.test_absence import GATEWAY_PORT, Swarm, response_of
from tests.faults.nat.programs import wait_until
from tests.faults.week import model as tiny

pytestmark = pytest.mark.no_retry

USERS, KILLS, ANSWER_TOKENS = 3, 10, 48
ANSWERS_BETWEEN_KILLS = 6
MAX_REQUESTS = 1000
"""For each user. It only bounds a run that goes wrong."""
NEAR_TIE = 0.02
"""In nats. llama.cpp rounds its KV cache and its queries to 16 bits, which the reference does not."""
PROMPTS = ["".join(random.Random(size).choices("abcdefgh ", k=size)) for size in (20, 60, 200, 400, 600, 700)]
CHAT = "/v1/chat/completions"


class Users:
    """Requests of three kinds. Any error ends a user's thread."""

    def __init__(self, gateway):
        self._gateway = gateway
        self.answers = []
        self.cancelled = []
        self.running = set()
        self.is_over = Event()

    def work(self, user):
        draw = random.Random(user)
        for _ in range(MAX_REQUESTS):
            if self.is_over.wait(0.3 * draw.random()):
                return
            body = {"messages": [{"role": "user", "content": draw.choice(PROMPTS)}], "temperature": 0}
            if choices := draw.choice([0, 1, 3]):
                self.running.add(user)
                self._ask(body | {"max_tokens": ANSWER_TOKENS, "n": choices})
                self.running.remove(user)
            else:
                self._cancel(body | {"max_tokens": 250, "stream": True}, lines=draw.randrange(12))

    def _ask(self, body):
        with response_of(self._gateway, GATEWAY_PORT, CHAT, body) as response:
            assert response.status == 200, response.read()
            texts = [choice["message"]["content"] for choice in json.load(response)["choices"]]
        assert list(map(len, texts)) == [ANSWER_TOKENS] * body["n"]
        self.answers += [(body["messages"][0]["content"], text) for text in texts]

    def _cancel(self, body, lines):
        with response_of(self._gateway, GATEWAY_PORT, CHAT, body) as response:
            assert response.status == 200, response.read()
            received = [response.readline() for _ in range(lines)]
        assert not [line for line in received if b'"error"' in line]
        self.cancelled.append(lines)


def margins(model, prompt, answer):
    """Return by how many nats the model's best token leads each token of the answer that is not the best."""
    tokens = tiny.prompt_of([{"role": "user", "content": prompt}])
    chosen = list(answer.encode())
    logits = model.logits(tokens + chosen[:-1])[len(tokens) - 1 :]
    leads = logits.max(axis=1) - logits[range(len(chosen)), chosen]
    return leads[leads > 0].tolist()


def test_no_request_fails_and_every_token_is_the_models_while_a_node_is_killed_ten_times(
    internet, programs, tmp_path, monkeypatch, record_property
):
    for name, value in linux.OVERWRITE_FREED_MEMORY.items():
        monkeypatch.setenv(name, value)
    model = tiny.Model("soak")
    model.write(path := tmp_path / "soak.gguf")
    swarm = Swarm(internet, programs, path, ["0:6", "6:12"], ("--memory", "0.1"), drafter="recall", sessions=8)
    users, victim, interrupted = Users(swarm.gateway), swarm.nodes[1], 0

    with ThreadPoolExecutor(USERS) as threads:
        working = [threads.submit(users.work, user) for user in range(USERS)]

        def wait_for(condition):
            wait_until(lambda: condition() or any(each.done() for each in working))

        try:
            for kill in range(KILLS + 1):
                due = len(users.answers) + ANSWERS_BETWEEN_KILLS
                wait_for(lambda due=due: len(users.answers) >= due and users.running)
                if kill < KILLS and not any(each.done() for each in working):
                    interrupted += len(users.running)
                    victim.end()
                    time.sleep(kill % 3)
                    victim.restart()
        finally:
            users.is_over.set()
    assert swarm.gateway.process.poll() is None, swarm.gateway.log
    for each in working:
        each.result()

    counts = Counter(users.answers)
    recorded = sorted(margin for answer in counts for margin in margins(model, *answer) * counts[answer])
    record_property("margins", recorded)
    print(f"{counts.total()} answers, {len(users.cancelled)} cancelled streams, {interrupted} requests during a kill")
    print(f"margins of the tokens that left greedy decoding, in nats: {[round(margin, 4) for margin in recorded]}")
    assert max(recorded, default=0.0) < NEAR_TIE
    assert interrupted >= KILLS // 2
    assert users.cancelled
    assert "Traceback" not in swarm.gateway.log + swarm.nodes[0].log
