"""The frames that carry a session's image rows."""

import asyncio
from random import Random
from types import SimpleNamespace

import numpy as np
import pytest

from dsd_client.processing.images.prompt import ImageLayout, ImagePrompt, PromptImage
from dsd_client.swarm.session.image_frames import ImageFramer, SessionImages
from dsd_core.speculation.frames import Frame, FrameRow, Grant
from dsd_core.speculation.images import Image, is_image_token
from dsd_core.wire import images as wire


@pytest.mark.parametrize("seed", range(30))
async def test_every_row_is_sent_once_with_its_embedding_and_a_non_causal_image_alone(seed, monkeypatch):
    random = Random(seed)
    monkeypatch.setattr(wire, "MAX_IMAGE_FRAME_BYTES", 2 * 5)
    tiles = [Image(0, random.randint(1, 20), is_causal=random.random() < 0.5) for _ in range(4)]
    layout = ImageLayout(b"", 0, ((1, 2), tiles[0], tiles[1], (3,), tiles[2], (4,), tiles[3], (5, 6)))
    prompt = ImagePrompt(layout.tokens, [PromptImage(layout, "")])
    images = SessionImages(prompt.tiles, width=1)
    # An embedding is its row's position, or one beyond the range of float16.
    value = {place: np.arange(place.start, place.stop) * random.choice((1, 2**17)) for place in images.places}
    rows = [wire.image_rows_of(value[place].astype(np.float32)[:, None]) for place in images.places]
    await images.encode(SimpleNamespace(encode=lambda *_: asyncio.sleep(0, rows)), None)

    cached, gap, chunk = random.randrange(len(prompt)), random.choice((0, 50)), random.randint(1, 30)
    ids = [position + 1 + gap * (position >= cached) for position in range(len(prompt))]
    nodes = tuple(FrameRow(ids[at], ids[at - 1] if at else 0, prompt[at], False) for at in range(cached, len(prompt)))
    framer, parts = ImageFramer(images), [nodes[start : start + chunk] for start in range(0, len(nodes), chunk)]
    grant = Grant(nodes[-1].id, 8)
    frames = [Frame(part, keep=part[-1].id, grant=grant if part is parts[-1] else None) for part in parts]
    sent = [each for frame in frames for each in framer.frames(frame)]

    assert tuple(row for frame, _ in sent for row in frame.nodes) == nodes
    assert [frame.grant for frame, _ in sent] == [*[None] * (len(sent) - 1), grant]
    expected = {place.start + row: number for place, numbers in value.items() for row, number in enumerate(numbers)}
    for frame, embeddings in sent:
        positions = [ids.index(row.id) for row in frame.nodes]
        wanted = [expected[at] for at in positions if is_image_token(prompt[at])]
        assert (wire.image_values(embeddings).ravel().tolist() if embeddings else []) == wanted
        assert frame.keep == frame.nodes[-1].id
        whole = [place for place in images.places if not place.is_causal and set(positions) & {*range(place.start, place.stop)}]
        assert positions == list(range(max(cached, whole[0].start), whole[0].stop)) if whole else len(wanted) <= 5
