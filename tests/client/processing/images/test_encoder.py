"""The encoder unloads an idle projector."""

import threading
from contextlib import closing
from unittest.mock import Mock

from dsd_client.processing.images import encoder
from dsd_client.processing.images.encoder import ImageEncoder

WAIT_SECONDS = 30


def test_the_projector_is_unloaded_after_its_last_work_and_never_between_two(monkeypatch):
    monkeypatch.setattr(encoder, "IDLE_SECONDS", 0.01)
    calls, unloaded = [], threading.Event()

    def unload():
        calls.append("unload")
        unloaded.set()

    def outlast_timer():
        calls.append("work")
        threading.Event().wait(5 * encoder.IDLE_SECONDS)

    with closing(ImageEncoder(lambda: Mock(unload=unload))) as images:
        images.projector()
        for _ in range(2):
            unloaded.clear()
            for work in [images._submit(outlast_timer) for _ in range(2)]:
                work.result(WAIT_SECONDS)
            assert unloaded.wait(WAIT_SECONDS)
    assert calls == ["work", "work", "unload"] * 2
