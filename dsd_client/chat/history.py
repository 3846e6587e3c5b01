"""The turns of a chat, as the tokens of one growing prompt."""

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from dsd_client.answer_text import AnswerText
from dsd_client.chat.answer_format import AnswerFormat, own_thoughts
from dsd_client.chat.answer_reader import AnswerReader, text_in, thoughts_in
from dsd_client.chat.call_format import own_format
from dsd_client.chat.control_tokens import ControlTokens
from dsd_client.chat.talks import Talk
from dsd_client.chat.told_tools import told
from dsd_client.target_model import TargetModel
from dsd_core.errors import DsdError, UsageError

USER, ASSISTANT = "User", "Assistant"
END = 64
"""Characters at the end of a prompt in which a template may begin the answer."""
NOT_VARIABLES = frozenset(
    {"conversation", "messages", "tools", "documents", "chat_template", "add_generation_prompt", "tokenize"}
)
"""Variables of a chat template that callers cannot set: the chat itself gives them."""


@dataclass(slots=True)
class ChatHistory:
    """What was said. A prompt goes on where the last answer ended, token for token, so only the new turn has to be sent."""

    target: TargetModel
    system: str | None = None
    messages: list[dict[str, Any]] = field(default_factory=list)
    tools: Sequence[Mapping[str, Any]] = ()
    """That the model may call, as OpenAI describes them."""
    variables: Mapping[str, Any] = field(default_factory=dict)
    """Of the model's template, such as `enable_thinking`. Those that it does not know make no difference."""
    _tokens: list[int] = field(default_factory=list)
    _text: str = ""
    """Of the tokens, with every control token quoted that the template did not write."""

    @property
    def stop(self) -> tuple[str, ...]:
        """Where a model without a chat template would go on to speak for the user."""
        return () if self._has_template else (f"\n{USER}:",)

    def prompt(self, said: str) -> list[int]:
        """The tokens of all turns so far and this one. Raises UsageError for turns that the model's template does not allow."""
        self.messages.append({"role": "user", "content": said})
        text = self._render()
        if self._tokens and text.startswith(self._text):
            self._tokens += self._encode(text[len(self._text) :])
        else:
            self._tokens = self._encode(text)
        self._text = text
        return list(self._tokens)

    def whole_prompt(self) -> list[int]:
        """The same, where the caller keeps the messages."""
        self._text = self._render()
        return self._encode(self._text)

    @property
    def answer_format(self) -> AnswerFormat:
        """Of an answer to the last prompt, which may have begun it."""
        return own_thoughts(self.target.tokenizer).after(self._text[-END:])

    def answered(self, text: str, token_ids: list[int]) -> None:
        """Take note of an answer. Its end token is left to the template, which writes one itself."""
        self.messages.append({"role": "assistant", **_apart(text, self.answer_format)})
        ended = bool(token_ids) and token_ids[-1] in self.target.end_tokens
        tokens, shown = self._shown(text, token_ids[:-1] if ended else token_ids)
        self._tokens += tokens
        self._text += self._control.quote(shown)

    def as_talk(self, model: str) -> Talk:
        """What was said, to be kept. `model` is what it is asked for by."""
        return Talk(model, self.target.shape.manifest_hash, self.system, self.messages, self._tokens, self._text)

    def go_on_with(self, talk: Talk) -> None:
        """Instead of what was said here. With another model the same text has other tokens."""
        self.system, self.messages[:] = talk.system, [dict(message) for message in talk.messages]
        shape = self.target.shape
        is_same = talk.manifest == shape.manifest_hash and max(talk.tokens, default=0) < shape.vocab_size
        self._tokens, self._text = (list(talk.tokens), talk.text) if is_same else ([], "")

    def forget(self) -> None:
        self.messages.clear()
        self._tokens.clear()
        self._text = ""

    def forget_last_turn(self) -> None:
        """The last turn got no answer."""
        self.messages.pop()
        self._tokens.clear()
        self._text = ""

    def as_json(self) -> str:
        """What was said, as OpenAI's API takes messages."""
        return json.dumps({"model": self.target.name, "messages": self._all_messages}, ensure_ascii=False, indent=2) + "\n"

    def as_markdown(self) -> str:
        """What was said, for people."""
        said = "".join(f"**{message['role']}**\n\n{message['content'].strip()}\n\n" for message in self._all_messages)
        return f"# {self.target.name}\n\n{said}"

    @property
    def _all_messages(self) -> list[dict[str, Any]]:
        system: list[dict[str, Any]] = [{"role": "system", "content": self.system}] if self.system else []
        return system + self.messages

    def _shown(self, text: str, token_ids: list[int]) -> tuple[list[int], str]:
        """The tokens of an answer whose text is in it, and that text: those of a stop text were said but are not shown."""
        tokenizer = self.target.tokenizer
        reader = AnswerText(tokenizer, self._tokens, marks=self.answer_format.marks(tokenizer))
        shown, whole = "", 0
        for count, token in enumerate(token_ids, start=1):
            certain = reader.push(token)
            if not text.startswith(shown + certain):
                return token_ids[:whole], shown
            if certain:
                shown, whole = shown + certain, count
        return token_ids, text

    @property
    def _has_template(self) -> bool:
        return bool(getattr(self.target.tokenizer, "chat_template", None))

    @property
    def _control(self) -> ControlTokens:
        return ControlTokens.of(self.target.tokenizer)

    def _render(self) -> str:
        tokenizer = self.target.tokenizer
        said = [_with_thoughts(message) for message in self._all_messages]
        messages, tools = self._control.quote(said), self._control.quote(self.tools)
        told_by_template = self._known_variables
        if self.tools or any(message["role"] == "tool" or "tool_calls" in message for message in messages):
            own = own_format(tokenizer)
            messages = told(messages, tools, own)
            if tools and own and own.describes:
                told_by_template["tools"] = tools
        if not self._has_template:
            return _render_plainly(messages)
        try:
            return str(
                tokenizer.apply_chat_template(messages, tokenize=False, add_generation_prompt=True, **told_by_template)
            )
        except DsdError:
            raise
        except Exception as error:  # Foreign code may raise anything.
            raise UsageError(f"the model's chat template does not allow these messages: {error}") from None

    @property
    def _known_variables(self) -> dict[str, Any]:
        """What a template does not name may mean something to whoever applies it."""
        template = str(getattr(self.target.tokenizer, "chat_template", None) or "")
        return {
            name: self._control.quote(value)
            for name, value in self.variables.items()
            if name not in NOT_VARIABLES and re.search(rf"\b{re.escape(name)}\b", template)
        }

    def _encode(self, text: str) -> list[int]:
        """A template writes its special tokens itself; without one the tokenizer may add its own, at the start alone."""
        add_special_tokens = not self._has_template and not self._tokens
        return self._control.encode(text, self.target, add_special_tokens=add_special_tokens)


def _apart(text: str, form: AnswerFormat) -> dict[str, str]:
    """An answer without its thoughts, and those."""
    reader = AnswerReader(form)
    parts = [*reader.push(text), *reader.flush()]
    thoughts = thoughts_in(parts)
    return {"content": text_in(parts), **({"reasoning_content": thoughts} if thoughts else {})}


def _with_thoughts(message: Mapping[str, Any]) -> Mapping[str, Any]:
    """Under both names that templates have for them."""
    thoughts = message.get("reasoning_content")
    return {**message, "thinking": thoughts} if thoughts else message


def _render_plainly(messages: list[dict[str, str]]) -> str:
    """What the model said stands there as it said it, leading space and all: the next prompt goes on from its tokens."""
    return "\n".join([*(_plain_turn(message["role"], message["content"]) for message in messages), f"{ASSISTANT}:"])


def _plain_turn(role: str, content: str) -> str:
    match role:
        case "user":
            return f"{USER}: {content.strip()}"
        case "assistant":
            return f"{ASSISTANT}:{content}"
        case _:
            return content
