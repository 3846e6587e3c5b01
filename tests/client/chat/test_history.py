"""Each prompt of a chat extends the previous prompt and its completion, token for token."""

from dataclasses import replace
from typing import Any

import pytest
from transformers import PreTrainedTokenizerFast

from dsd_client.chat.history import ChatHistory
from dsd_client.processing.target_model import TargetModel
from dsd_core.errors import UsageError
from dsd_core.speculation.sampling.sampling import SamplingParams
from dsd_engine.model.shape import ModelShape
from tests.conftest import build_tokenizer

END = 0
TEMPLATE = (
    "{% for m in messages %}[{{ m['role'] }}]{{ m['content'] }}<|end|>\n{% endfor %}"
    "{% if add_generation_prompt %}[assistant]{% endif %}"
)


@pytest.fixture(params=["plain", "template"])
def target(request: pytest.FixtureRequest) -> TargetModel:
    tokenizer = build_tokenizer()
    if request.param == "template":
        tokenizer.chat_template = TEMPLATE
    return TargetModel("tiny", shape(tokenizer), tokenizer, frozenset({END}), SamplingParams())  # type: ignore[arg-type]


def shape(tokenizer: Any) -> ModelShape:
    return ModelShape("", num_layers=4, hidden_size=32, vocab_size=len(tokenizer), max_positions=512)


def tokens(target: TargetModel, text: str) -> list[int]:
    return list(target.tokenizer(text)["input_ids"])


def text_of(target: TargetModel, ids: list[int]) -> str:
    text: str = target.tokenizer.decode(ids, skip_special_tokens=False)
    return text


@pytest.mark.parametrize("said", [" fine.", "fine", "  \n fine \n", "🙂 naïve", "", " "], ids=repr)
@pytest.mark.parametrize("ended", [True, False], ids=["ended", "cut off"])
def test_a_prompt_extends_the_previous_prompt_and_completion(target: TargetModel, said: str, ended: bool) -> None:
    history = ChatHistory(target, "be kind")
    first = history.prompt("hello there")
    # An answer in tokens that no tokenizer would choose: what counts is what the stages hold.
    answer = [token for character in said for token in tokens(target, character)]
    history.add_completion(said, answer + ([END] if ended else []))
    second = history.prompt("and now?")
    assert second[: len(first) + len(answer)] == first + answer
    history.add_completion(" good", tokens(target, " good"))
    third = history.prompt("bye")
    assert third[: len(second)] == second
    assert "be kind" in text_of(target, first)
    for part in ("hello there", "and now?", "bye", " good", said):
        assert part in text_of(target, third)


def test_turns_are_rendered_with_the_template_or_in_the_plain_format(target: TargetModel) -> None:
    history = ChatHistory(target, "be kind")
    history.prompt("hello")
    history.add_completion(" hi", [*tokens(target, " hi"), END])
    text = text_of(target, history.prompt("  bye  "))
    if target.tokenizer.chat_template:
        assert text == "[system]be kind<|end|>\n[user]hello<|end|>\n[assistant] hi<|end|>\n[user]  bye  <|end|>\n[assistant]"
    else:
        assert text == "be kind\nUser: hello\nAssistant: hi\nUser: bye\nAssistant:"


@pytest.mark.parametrize("joined", [True, False], ids=["one token too far", "exactly"])
def test_a_generated_stop_string_is_not_duplicated_in_the_next_prompt(joined: bool) -> None:
    """The stop string's tokens were committed, but the next turn starts with the same text."""
    tokenizer = build_tokenizer()
    if joined:
        tokenizer.add_tokens([".\nUser"])
    target = TargetModel("tiny", shape(tokenizer), tokenizer, frozenset({END}), SamplingParams())  # type: ignore[arg-type]
    history = ChatHistory(target)
    assert history.stop == ("\nUser:",)
    first = history.prompt("hello")
    answer = tokens(target, " the fox.\nUser:")
    history.add_completion(" the fox.", answer)
    second = history.prompt("bye")
    assert text_of(target, second) == "User: hello\nAssistant: the fox.\nUser: bye\nAssistant:"
    shared = len(tokens(target, " the fox"))
    assert second[: len(first) + shared] == first + answer[:shared]


def test_a_chat_with_a_template_has_no_stop_strings() -> None:
    tokenizer = build_tokenizer()
    tokenizer.chat_template = TEMPLATE
    target = TargetModel("tiny", shape(tokenizer), tokenizer, frozenset(), SamplingParams())
    assert ChatHistory(target).stop == ()


def test_a_template_exception_becomes_a_usage_error(target: TargetModel) -> None:
    tokenizer = build_tokenizer()
    tokenizer.chat_template = "{{ raise_exception('no system, please') }}"
    history = ChatHistory(replace(target, tokenizer=tokenizer), "be kind")
    with pytest.raises(UsageError, match="no system, please"):
        history.prompt("hello")


def test_a_message_that_is_not_utf_8_is_refused(target: TargetModel) -> None:
    with pytest.raises(UsageError, match="not UTF-8"):
        ChatHistory(target).prompt(b"caf\xe9".decode(errors="surrogateescape"))


def test_the_prompt_is_tokenized_again_when_the_template_rewrites_earlier_turns() -> None:
    """The template's output takes precedence over the generated tokens, here by trimming them."""
    tokenizer = build_tokenizer()
    tokenizer.chat_template = TEMPLATE.replace("m['content']", "m['content'] | trim")
    target = TargetModel("tiny", shape(tokenizer), tokenizer, frozenset({END}), SamplingParams())  # type: ignore[arg-type]
    history = ChatHistory(target)
    history.prompt("hello")
    history.add_completion("  hi", tokens(target, "  hi"))
    prompt = history.prompt("bye")
    assert text_of(target, prompt) == "[user]hello<|end|>\n[assistant]hi<|end|>\n[user]bye<|end|>\n[assistant]"
    assert prompt == tokens(target, text_of(target, prompt))


def test_forgotten_turns_are_left_out_of_the_prompt(target: TargetModel) -> None:
    history = ChatHistory(target, "be kind")
    first = history.prompt("hello")
    history.add_completion(" hi", tokens(target, " hi"))
    history.forget()
    assert history.prompt("hello") == first
    history.forget_last_turn()
    assert history.messages == []
    assert history.prompt("hello") == first


def test_forgetting_an_unanswered_turn_keeps_the_earlier_ones(target: TargetModel) -> None:
    history = ChatHistory(target)
    history.prompt("hello")
    history.add_completion(" hi", tokens(target, " hi"))
    history.prompt("too long")
    history.forget_last_turn()
    text = text_of(target, history.prompt("bye"))
    assert "too long" not in text
    assert "hello" in text


def test_the_bos_token_is_added_only_at_the_start(target: TargetModel) -> None:
    class Beginning:
        """A tokenizer that puts a token of its own before a text."""

        def __init__(self, tokenizer: PreTrainedTokenizerFast) -> None:
            self._tokenizer = tokenizer

        def __getattr__(self, name: str) -> Any:
            return getattr(self._tokenizer, name)

        def encode(self, text: str, add_special_tokens: bool = True) -> list[int]:
            return ([7] if add_special_tokens else []) + list(self._tokenizer.encode(text))

    if target.tokenizer.chat_template:
        pytest.skip("a template writes them itself")
    history = ChatHistory(replace(target, tokenizer=Beginning(target.tokenizer)))
    first = history.prompt("hello")
    history.add_completion(" hi", tokens(target, " hi"))
    second = history.prompt("bye")
    assert (first[0], first.count(7), second.count(7)) == (7, first[1:].count(7) + 1, first.count(7))


def test_dropped_messages_leave_the_prompt_but_are_saved_and_restored(target: TargetModel) -> None:
    history = ChatHistory(target, "be kind")
    history.prompt("hello")
    history.add_completion(" hi", tokens(target, " hi"))
    history.prompt("and now?")
    shorter = history.shorter_prompt(2, 0)
    assert shorter == ChatHistory(target, "be kind").prompt("and now?")
    history.add_completion(" good", tokens(target, " good"))
    history.restore(saved := history.as_saved_chat())
    assert [message["content"] for message in saved.messages] == ["hello", " hi", "and now?", " good"]
    assert "hello" not in text_of(target, history.prompt("bye")), "a chat that was shortened to fit goes on"
    assert "hello" in text_of(target, history.shorter_prompt(0, 0))
