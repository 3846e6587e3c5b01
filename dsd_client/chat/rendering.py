"""Renders a chat so that the template loses none of it.

What a template drops can depend on the whole history: Mistral Nemo's writes the system message only if a user speaks last. So
each request is first rendered with a marker on every message, call and tool. If the template raises or a marker is missing,
repairs are added until all markers appear, and those that turn out to be unnecessary are taken back. The markers should also
keep their order: a message that the template moves changes the middle of the prompt, which defeats the prefix cache.
A long chat is tried in abridged form first.
"""

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Any

from dsd_client.chat import normalisation
from dsd_client.chat.abridgement import Abridgement
from dsd_client.chat.normalisation import Message
from dsd_client.chat.reminders import place_reminders
from dsd_client.chat.tools.system_prompt import inline_tools
from dsd_client.processing.reasoning_effort import with_accepted_effort
from dsd_core.errors import ErrorText, UsageError
from dsd_engine.chat.template import apply_template
from dsd_engine.chat.tool_formats import KIMI, detect_tool_format

Tool = Mapping[str, Any]

MARKER = "qzmark{}qz"
"""The marker appended to messages in a trial rendering. It is alphanumeric, so it survives `trim` and `tojson`."""
MARKERS = re.compile(MARKER.format("[0-9]+"))
CONTINUE_HERE = MARKER.format("end")
MAX_TRIMMED_CHARACTERS = 256
"""The white space that a template may trim from messages, but that their markers protect in a trial."""


class Ending(Enum):
    """The point at which a rendered prompt ends."""

    NEW_TURN = auto()
    """The prompt ends with the opening of an assistant turn (`add_generation_prompt`)."""
    CLOSED = auto()
    """The prompt ends after the last message."""
    CONTINUED = auto()
    """The prompt ends inside the last message (`continue_final_message`)."""


class Repair(Enum):
    """Changes to a request, from the least intrusive to the most."""

    SHORT_IDS = auto()
    EMPTY_DESCRIPTIONS = auto()
    EMPTY_REASONING = auto()
    JOIN_SYSTEM = auto()
    CALL_TEXT_AS_REASONING = auto()
    RESULTS_AFTER_CALLS = auto()
    LATER_SYSTEM_AS_USER = auto()
    ONE_CALL_PER_TURN = auto()
    CALL_TEXT_IN_OWN_TURN = auto()
    ALTERNATE_ROLES = auto()
    TOOLS_AS_TEXT = auto()
    SYSTEM_AS_USER = auto()
    CALLS_AS_TEXT = auto()
    CONTENT_AS_PARTS = auto()


BEFORE_TOOLS = {
    Repair.SHORT_IDS: normalisation.nine_character_ids,
    Repair.JOIN_SYSTEM: normalisation.join_leading_system,
    Repair.RESULTS_AFTER_CALLS: normalisation.results_after_calls,
    Repair.ONE_CALL_PER_TURN: normalisation.one_call_per_turn,
    Repair.CALL_TEXT_AS_REASONING: normalisation.call_text_as_reasoning,
    Repair.CALL_TEXT_IN_OWN_TURN: normalisation.call_text_in_own_turn,
}
AFTER_TOOLS = {
    Repair.LATER_SYSTEM_AS_USER: normalisation.later_system_as_user,
    Repair.SYSTEM_AS_USER: normalisation.system_as_user,
    Repair.ALTERNATE_ROLES: normalisation.alternate_roles,
    Repair.EMPTY_REASONING: normalisation.fill_in_reasoning,
    Repair.CONTENT_AS_PARTS: normalisation.content_as_parts,
}
"""The repairs applied after tools are written as text, because that step adds system and user messages."""


@dataclass(frozen=True, slots=True)
class MessageOffsets:
    """Where some messages' texts lie in a prompt, in characters. 0 stands for one that is missing or was not found."""

    system: range = range(0)
    first_question: int = 0
    latest_question: int = 0
    """The start of the user's last message, unless a tool's result follows it."""


def render_chat(
    tokenizer: Any, messages: Sequence[Message], tools: Sequence[Tool], variables: Mapping[str, Any], ending: Ending
) -> str:
    """Return the prompt's text. Raises UsageError if the template refuses or drops something despite all repairs."""
    return render_with_offsets(tokenizer, messages, tools, variables, ending)[0]


def render_with_offsets(
    tokenizer: Any, messages: Sequence[Message], tools: Sequence[Tool], variables: Mapping[str, Any], ending: Ending
) -> tuple[str, MessageOffsets]:
    """Render as `render_chat` does, and also locate the messages at which prompts tend to differ."""
    variables = with_accepted_effort(tokenizer, {**variables, "add_generation_prompt": ending is Ending.NEW_TURN})
    messages = place_reminders(tokenizer, messages)
    if ending is Ending.CONTINUED:
        messages = [*messages[:-1], {**messages[-1], "content": messages[-1]["content"] + CONTINUE_HERE}]

    def render_after_trial_of(tried: Sequence[Message]) -> tuple[str, MessageOffsets]:
        repairs = _needed_repairs(trial := _Trial(tokenizer, tried, tools, variables))
        text = apply_template(tokenizer, *_repaired(tokenizer, messages, tools, repairs), **variables)
        return text, trial.offsets_in(text, repairs)

    abridged, text, offsets = Abridgement(messages), None, MessageOffsets()
    if 2 * len(abridged.messages) < len(messages):
        with suppress(UsageError):  # The whole trial names the right message, or finds further repairs.
            text, offsets = render_after_trial_of(abridged.messages)
    if text is None or not abridged.is_rest_in(text):
        text, offsets = render_after_trial_of(messages)
    return text.rpartition(CONTINUE_HERE)[0] if ending is Ending.CONTINUED else text, offsets


@dataclass(frozen=True, slots=True)
class _Outcome:
    """The result of a trial rendering."""

    fault: str | None
    """The part that the template refused or dropped, if any."""
    is_in_order: bool = False
    """Whether there is no fault, and the messages appear in their order."""
    prompt: str = ""


class _Trial:
    """A copy of a request with a marker on everything that must reach the prompt."""

    def __init__(
        self, tokenizer: Any, messages: Sequence[Message], tools: Sequence[Tool], variables: Mapping[str, Any]
    ) -> None:
        self._tokenizer = tokenizer
        self._variables = variables
        self._places: dict[str, str] = {}
        self._in_order: list[str] = []
        """The markers of the system, user and assistant texts. Tool results may be moved to their calls."""
        self._marked: dict[str, Message] = {}
        """Each message with a text by its marker, in order."""
        self._messages = [self._mark_message(message, f"message {index}") for index, message in enumerate(messages)]
        self._tools = [self._mark_function(tool, f"tool {index}") for index, tool in enumerate(tools)]
        self._tried: list[tuple[object, _Outcome]] = []

    def outcome(self, repairs: Collection[Repair]) -> _Outcome:
        """Render the request after these repairs."""
        request = _repaired(self._tokenizer, self._messages, self._tools, repairs)
        for earlier, outcome in self._tried:  # Most repairs change nothing, and comparing is cheaper than rendering.
            if earlier == request:
                return outcome
        try:
            outcome = self._judge(apply_template(self._tokenizer, *request, **self._variables))
        except UsageError as error:
            outcome = _Outcome(MARKERS.sub("", str(error)))
        self._tried.append((request, outcome))
        return outcome

    def offsets_in(self, text: str, repairs: Collection[Repair]) -> MessageOffsets:
        """Locate messages in the request's real prompt. Its beginning and its end are the trial's without the markers."""
        tried = self.outcome(repairs).prompt

        def place(marker: str, *, from_end: bool = False) -> range:
            before, _, after = tried.partition(marker)
            stop = len(text) - len(MARKERS.sub("", after)) if from_end else len(MARKERS.sub("", before))
            content = self._marked[marker]["content"].strip()
            start = text.rfind(content, max(0, stop - len(content) - MAX_TRIMMED_CHARACTERS), stop)
            return range(0) if start < 0 else range(start, start + len(content))

        roles = ((marker, message["role"]) for marker, message in self._marked.items())
        system, first_role = next(roles, ("", ""))
        first = system if first_role == "user" else next((marker for marker, role in roles if role == "user"), "")
        if not first:
            return MessageOffsets()
        latest = next(marker for marker in reversed(self._marked) if self._marked[marker]["role"] in ("user", "tool"))
        return MessageOffsets(
            system=place(system) if first_role == "system" else range(0),
            first_question=place(first).start,
            latest_question=place(latest, from_end=True).start if self._marked[latest]["role"] == "user" else 0,
        )

    def _judge(self, prompt: str) -> _Outcome:
        ranks = {marker: rank for rank, marker in enumerate(MARKERS.findall(prompt))}
        if lost := next((place for marker, place in self._places.items() if marker not in ranks), None):
            return _Outcome(ErrorText(f"the model's chat template drops {lost}", "leave it out, or use another model"))
        return _Outcome(None, self._in_order == sorted(self._in_order, key=ranks.__getitem__), prompt)

    def _mark_message(self, message: Message, place: str) -> Message:
        # Reasoning, and an assistant's remark beside its calls, are left to the template: many omit them by design.
        if calls := message.get("tool_calls"):
            return {**message, "tool_calls": [self._mark_function(call, f"a call in {place}") for call in calls]}
        if not (message.get("content") or "").strip():  # A marker would hide that the template refuses a blank message.
            return message
        marker = self._new_marker(place)
        self._marked[marker] = message
        if message["role"] != "tool":
            self._in_order.append(marker)
        return {**message, "content": message["content"] + marker}

    def _mark_function(self, entry: Mapping[str, Any], place: str) -> Mapping[str, Any]:
        return {**entry, "function": {**entry["function"], "name": entry["function"]["name"] + self._new_marker(place)}}

    def _new_marker(self, place: str) -> str:
        marker = MARKER.format(len(self._places))
        self._places[marker] = place
        return marker


def _needed_repairs(trial: _Trial) -> set[Repair]:
    """Return repairs after which nothing is lost and, if possible, nothing is moved. Raises UsageError if there are none."""
    needed = _fewest_repairs(lambda repairs: trial.outcome(repairs).is_in_order)
    if needed is None:
        needed = _fewest_repairs(lambda repairs: trial.outcome(repairs).fault is None)
    if needed is None:  # Lists of parts would make most templates fail for a second reason, which hides the first.
        raise UsageError(str(trial.outcome(set(Repair) - {Repair.CONTENT_AS_PARTS}).fault))
    return needed


def _fewest_repairs(suffice: Callable[[Collection[Repair]], bool]) -> set[Repair] | None:
    untried, added = list(Repair), list[Repair]()
    while not suffice(added):
        if not untried:
            return None
        added.append(untried.pop(0))
    needed = set(added)
    for repair in reversed(added):
        if suffice(needed - {repair}):
            needed.remove(repair)
    return needed


def _repaired(
    tokenizer: Any, messages: Sequence[Message], tools: Sequence[Tool], repairs: Collection[Repair]
) -> tuple[Sequence[Message], Sequence[Tool]]:
    """Return the messages and tools to pass to the template."""
    for repair, rewrite in BEFORE_TOOLS.items():
        if repair in repairs:
            messages = rewrite(messages)
    if Repair.EMPTY_DESCRIPTIONS in repairs:
        tools = [{**tool, "function": {"description": "", **tool["function"]}} for tool in tools]
    if tools or any(message["role"] == "tool" or "tool_calls" in message for message in messages):
        own = detect_tool_format(tokenizer)
        if own and own.calls is KIMI:
            messages = normalisation.numbered_ids(messages)
        if own and Repair.TOOLS_AS_TEXT in repairs:
            own = replace(own, describes=False, tools_in_message=False)
        messages = inline_tools(messages, tools, own, calls_as_text=Repair.CALLS_AS_TEXT in repairs)
        tools = tools if own and own.describes else ()
    for repair, rewrite in AFTER_TOOLS.items():
        if repair in repairs:
            messages = rewrite(messages)
    return messages, tools
