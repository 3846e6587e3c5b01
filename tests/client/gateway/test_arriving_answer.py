"""A completion's events become an answer, whose text has the origins of its tokens."""

import random

from dsd_client.chat_store.records import Answer, Output
from dsd_client.gateway.chats.arriving_answer import ArrivingAnswer, Position, with_all_origins
from dsd_client.gateway.http.sse import encode_event, encode_stall


def chunk(delta, *tokens):
    origins = [{"origin": origin, "text": text} for origin, text in tokens]
    return encode_event({"choices": [{"delta": delta}], "dsd": {"tokens": origins}})


def test_tags_are_skipped_and_held_back_text_keeps_its_origin():
    answer = ArrivingAnswer(Answer(), 0)
    answer.read(chunk({"reasoning_content": "Hm"}, ("bonus", "<think>"), ("accepted", "Hm"), ("accepted", "</")), 1)
    answer.read(chunk({"content": "It is"}, ("recovered", "think>It"), ("relaxed", " is"), ("bonus", " 🐚")), 2)
    answer.read(chunk({"content": " 🐚"}), 3)
    assert answer.whole().reasoning == Output("Hm", (("accepted", 2),))
    assert answer.whole().content == Output("It is 🐚", (("recovered", 2), ("relaxed", 3), ("bonus", 3)))


def test_readers_at_any_pace_get_the_whole_text_with_an_origin_for_each_unit():
    for seed in range(50):
        draw = random.Random(seed)
        tokens = [
            (draw.choice(["accepted", "bonus"]), "".join(draw.choices("a\n🐚\u2028:", k=draw.randrange(4)))) for _ in range(40)
        ]
        answer, read, position, held = ArrivingAnswer(Answer(), 0), Answer(), Position(), ""
        for now, token in enumerate(tokens):
            held += token[1]
            cut = len(held) if now == len(tokens) - 1 else draw.randint(0, len(held))
            answer.read(chunk({"content": held[:cut]}, token), now)
            held = held[cut:]
            if draw.random() < 0.3:
                read, position = read.extended(answer.since(position)), answer.position
        content = read.extended(answer.since(position)).content
        assert content.text == "".join(text for _, text in tokens)
        units = [origin for origin, text in tokens for _ in range(len(text.encode("utf-16-le")) // 2)]
        assert [origin for origin, length in content.origins for _ in range(length)] == units


def test_a_running_answer_counts_its_speed_from_the_first_token():
    answer = ArrivingAnswer(Answer(), 0)
    answer.read(chunk({}, ("bonus", "a")), 18)
    answer.read(chunk({}, *[("bonus", "a")] * 100), 20)
    assert answer.whole().stats == {"new_tokens": 101, "tokens_per_second": 5.05, "decode_tokens_per_second": 50}


def test_a_continued_answer_counts_its_beginning_as_output_and_pads_a_terminals_origins():
    answer = ArrivingAnswer(with_all_origins(Answer(Output("🐚"), stats={"new_tokens": 4})), 0)
    answer.read(chunk({"content": "s"}, ("bonus", "s")), 1)
    answer.read(encode_event({"choices": [], "dsd": {"new_tokens": 1, "prompt_tokens": 14, "seen_by": []}}), 2)
    assert answer.whole().content == Output("🐚s", (("", 2), ("bonus", 1)))
    assert answer.whole().stats == {"new_tokens": 5, "prompt_tokens": 10}


def test_a_stall_lasts_through_keep_alives_until_the_answer_goes_on():
    answer = ArrivingAnswer(Answer(), 0)
    answer.read(encode_stall("laptop has left") + b": keep-alive\n\n", 1)
    assert answer.progress == {"stall": "laptop has left"}
    answer.read(encode_stall(None), 2)
    assert answer.progress == {}
