"""The questions of a benchmark: the user's file of JSON Lines, synthetic word problems, or built-in chat prompts."""

import asyncio
import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import Path
from random import Random
from typing import Any

from pydantic import ValidationError

from dsd_client.chat.messages import Message
from dsd_client.chat.request import ChatRequest, PreparedPrompt, prepare_chat
from dsd_client.cli.bench.grading import Grader, continues_program, grader_of
from dsd_client.processing.images.prompt import ImagePrompt
from dsd_client.swarm.client import SwarmClient
from dsd_core.errors import UsageError
from dsd_core.system.written_text import SAVE_AS_UTF_8, NotText, read_text
from dsd_engine.chat.template import template_source
from dsd_engine.weights.toy_model.word_problems import DataSplit, draw, is_correct

LINE_FORMATS = "write a string, or an object with messages, question, prompt, text or raw"


@dataclass(frozen=True, slots=True)
class Question:
    """A prompt, and how to grade its answer."""

    record: Any
    """The question as it was given, for the saved runs."""
    text: str = ""
    """The raw prompt. It is used without `messages`, or if the model has no chat template."""
    messages: Sequence[Message] = ()
    grader: Grader | None = None

    @classmethod
    def of_user(cls, message: str) -> "Question":
        return cls(message, message, _user_turn(message))


class Prompt(list[int]):
    """The token ids of a question. `chat` says how to read the answer, unless the prompt is raw."""

    def __init__(self, tokens: Iterable[int], question: Question, chat: PreparedPrompt | None = None) -> None:
        super().__init__(tokens)
        self.question = question
        self.chat = chat


async def prompt_of(client: SwarmClient, question: Question) -> Prompt:
    """Tokenize a question, through the model's chat template wherever both allow it. Raises UsageError."""
    if question.text and not (question.messages and template_source(client.target.tokenizer)):
        return Prompt(await asyncio.to_thread(client.target.tokens, question.text), question)
    chat = await prepare_chat(client, ChatRequest(question.messages))
    if isinstance(chat.prompt, ImagePrompt):
        raise UsageError("bench does not take images", "leave them out of the messages")
    return Prompt(chat.prompt, question, chat)


def synthetic_problems(count: int, seed: int = 1) -> list[Question]:
    """Generate `count` word problems that are held out from the embedded target model's training data."""
    rng = Random(seed)
    problems = [draw(rng, DataSplit.HELD_OUT) for _ in range(count)]
    return [Question({"raw": each.prompt}, each.prompt, grader=partial(is_correct, each)) for each in problems]


def read_questions(path: Path, limit: int | None = None) -> list[Question]:
    """Load the first `limit` questions of a JSON Lines file. Raises UsageError for an unreadable, empty or malformed file."""
    try:
        lines = read_text(path).split("\n")
    except NotText as error:
        raise UsageError(f"{path} cannot be read: {error}", SAVE_AS_UTF_8) from None
    except OSError as error:
        raise UsageError(f"{path} cannot be read ({error})", "name a file of JSON lines") from None
    filled = ((number, line) for number, line in enumerate(lines, 1) if line.strip()[:1] not in ("", "#"))
    questions = [_question(line, f"{path}, line {number}") for number, line in islice(filled, limit)]
    if not questions:
        raise UsageError(f"{path} has no prompts", "write one per line, as JSON")
    return questions


def _question(line: str, where: str) -> Question:
    try:
        record: Any = json.loads(line)
    except (ValueError, RecursionError):
        raise UsageError(f"{where} is not JSON", LINE_FORMATS) from None
    grader = _grader(record, where)
    match record:
        case {"messages": [_, *_] as messages}:
            return Question(record, "", _messages(messages, where), grader)
        case {"prompt": str(text), "entry_point": str()} if text:  # HumanEval. A chat would only copy the signature.
            return Question(record, text, grader=partial(continues_program, text))
        case {"raw": str(text)} if text:
            return Question(record, text, grader=grader)
        case str(text) | {"prompt": str(text)} | {"text": str(text)} | {"turns": [str(text), *_]} if text:
            return Question(record, text, _user_turn(text), grader)
        case {"question": str(text)} if text:
            return Question(record, f"Question: {text}\nAnswer:", _user_turn(text), grader)
        case _:
            raise UsageError(f"{where} holds no prompt", LINE_FORMATS)


def _user_turn(text: str) -> list[Message]:
    return [Message.model_validate({"role": "user", "content": text})]


def _messages(given: Sequence[Any], where: str) -> list[Message]:
    try:
        messages = [Message.model_validate(each) for each in given]
    except ValidationError:
        raise UsageError(f"{where} has an invalid message", "give each a role and a content, as in OpenAI's API") from None
    if messages[-1].role == "assistant":
        raise UsageError(f"{where} ends with the assistant's message", "remove it, or move its text to the field answer")
    return messages


def _grader(record: Any, where: str) -> Grader | None:
    answer = record.get("answer") if isinstance(record, dict) else None
    if answer is None:
        return None
    answers = answer if isinstance(answer, list) else [answer]
    if not answers or not all(type(each) in (str, int, float) and str(each).strip() for each in answers):
        raise UsageError(f"{where} has an answer that cannot be graded", "write a text, a number or a list of them")
    return grader_of([str(each) for each in answers])
