"""Large bodies are read within bounded memory, and lose only the media that no prompt shows."""

import json
import random
import tracemalloc

import pytest

from dsd_client.gateway.http import edge, media
from dsd_client.gateway.http.media import MediaExtractor
from dsd_client.processing.images.files import DROPPED, MAX_IMAGES, InvalidImage, file_bytes

CHAT = "/v1/chat/completions"


def photo(nbytes, mark="A"):
    return "data:image/jpeg;base64,/9j/" + mark * nbytes


def chat(*urls):
    return {"messages": [{"role": "user", "content": [{"type": "image_url", "image_url": {"url": url}}]} for url in urls]}


def read(chunks):
    extractor = MediaExtractor()
    for chunk in chunks:
        extractor.feed(chunk, is_last=False)
    extractor.feed(b"", is_last=True)
    body = json.loads(extractor.text)
    extractor.restore(body)
    return body, extractor


def urls_of(body):
    return [message["content"][0]["image_url"]["url"] for message in body["messages"]]


@pytest.mark.parametrize("seed", range(100))
def test_a_body_is_unchanged_however_it_is_cut(seed):
    chance = random.Random(seed)

    def value(depth):
        if depth and chance.random() < 0.7:
            items = {chance.choice(["data", "url", "images", 'a"data', "é"]): value(depth - 1) for _ in range(3)}
            return chance.choice([items, list(items.values())])
        start = chance.choice(["", "/9j/", photo(0), "iVBORw0KGg"])
        return start + "Ab+/" * chance.choice([0, 60, 64, 300]) + "".join(chance.choices('"\\\né,[A', k=chance.randrange(3)))

    body = {"data": value(3), "url": photo(300)}
    text = json.dumps(body, indent=chance.choice([None, 2]), ensure_ascii=chance.random() < 0.5)
    data = text.replace("/", chance.choice(["/", "\\/"])).encode()
    size = chance.choice([7, 100, 700, len(data)])
    restored, extractor = read(data[start : start + size] for start in range(0, len(data), size))
    assert (restored, extractor.media_bytes > 300) == (body, True)


def test_a_long_history_takes_the_memory_of_its_newest_images_alone(monkeypatch):
    monkeypatch.setattr(media, "ALWAYS_KEPT_BYTES", 1 << 20)
    size, count = 200_000, 100
    data = json.dumps(chat(*(photo(size, str(number % 10)) for number in range(count)))).encode()
    tracemalloc.start()
    try:
        body, _ = read(data[start : start + 65536] for start in range(0, len(data), 65536))
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert urls_of(body)[-MAX_IMAGES:] == urls_of(json.loads(data))[-MAX_IMAGES:]
    assert all(url.endswith(DROPPED) for url in urls_of(body)[:-MAX_IMAGES])
    assert peak < (MAX_IMAGES + 6) * size


def test_other_media_displace_no_image_and_an_oversized_image_says_so(monkeypatch):
    monkeypatch.setattr(media, "ALWAYS_KEPT_BYTES", 1000)
    monkeypatch.setattr(media, "MAX_MEDIUM_BYTES", 2000)
    body, _ = read([json.dumps(chat(photo(900), *["JVBERi0x" * 100] * 20, photo(3000))).encode()])
    first, *_, last = urls_of(body)
    assert first == photo(900)
    with pytest.raises(InvalidImage, match="larger than 20 MiB"):
        file_bytes(last)


async def test_a_large_chat_is_refused_without_a_key_beyond_its_limit_and_while_memory_is_short(scripted, monkeypatch):
    monkeypatch.setattr(edge, "MAX_BODY_BYTES", 5000)
    body = {**chat(*[photo(4000)] * 3), "max_tokens": 1}
    await scripted.post(CHAT, **body)
    assert (await scripted.http.post(CHAT, json=body, headers={"x-api-key": "wrong"})).status_code == 401
    monkeypatch.setattr(edge, "MAX_HELD_MEDIA_BYTES", 13_000)
    await scripted.post(CHAT, **body)
    await scripted.post(CHAT, **body)  # The first has released its share.
    busy = await scripted.http.post(CHAT, json=chat(*[photo(4000)] * 4))
    assert (busy.status_code, busy.headers["Retry-After"]) == (429, "10")
    monkeypatch.setattr(edge, "MAX_CHAT_BODY_BYTES", 10_000)
    await scripted.post(CHAT, 413, **body)


@pytest.mark.parametrize("field", ["image_data", "images", "multimodal_data"])
async def test_an_image_beside_a_raw_prompt_is_refused(scripted, field):
    for path in ("/completion", "/v1/completions"):
        assert (await scripted.post(path, 400, prompt="a", **{field: ["AAAA"]}))["error"]["param"] == field
