"""Chats and tool loops, over HTTP and in the terminal."""

import time
from concurrent.futures import ThreadPoolExecutor
from string import ascii_lowercase

from tests.faults.week.household import Conversation, Reply, Violation
from tests.faults.week.model import Model, prompt_of
from tests.faults.week.pc import OFF
from tests.faults.week.steps.step import step

ANSWER_TOKENS, CALL_TOKENS = 12, 120
SYSTEM_TOKENS = 520
"""A gateway that has restarted may prefill a shorter prompt without a lookup (docs/MEMORY.md)."""
MAX_PROMPT_TOKENS = 730
"""A conversation that has grown beyond this is left for a new one."""
SHELF = {"type": "object", "properties": {"shelf": {"enum": list(ascii_lowercase)}}, "required": ["shelf"]}
TOOLS = [{"type": "function", "function": {"name": "look", "parameters": SHELF | {"additionalProperties": False}}}]
CLOSING = {str(ord(character)): 1 for character in '"}:<'}
"""All but letters have the logit 0, so without this bias a call would go on with white space."""


def gateways(household):
    """A paused machine's gateway keeps running."""
    return [(pc,) for pc in household.pcs if pc.power != OFF and household.can_answer]


def words(random, letters):
    return "".join(random.choices(ascii_lowercase + "    ", k=letters - 1)).strip() + "?"


def conversation_on(household, random, pc, tools):
    """Return the machine's conversation with these tools, or a new one."""
    for conversation in reversed(household.conversations):
        if (conversation.pc, conversation.tools) == (pc, tools):
            if len(prompt_of(conversation.messages, tools)) <= MAX_PROMPT_TOKENS:
                return conversation
            household.conversations.remove(conversation)
    household.conversations.append(Conversation(pc, [{"role": "system", "content": words(random, SYSTEM_TOKENS)}], tools))
    return household.conversations[-1]


def ask(household, conversation, *, calls=False, model=None):
    """Request the next message. Return None once it is added, or else the error."""
    body = {"messages": conversation.messages, "temperature": 0, "max_tokens": CALL_TOKENS if calls else ANSWER_TOKENS}
    if conversation.tools:
        body |= {"tools": conversation.tools, "tool_choice": "required" if calls else "none"}
    if model:
        body["model"] = model
    if calls:
        body["logit_bias"] = CLOSING
    began_at = time.monotonic()
    status, response = conversation.pc.request("/v1/chat/completions", body)
    household.requests.append((began_at, time.monotonic()))
    if status != 200:
        return f"{status} {response['error']['message']}"
    message = {key: value for key, value in response["choices"][0]["message"].items() if value}
    prompt = prompt_of(conversation.messages, conversation.tools)
    hosts = (address.rpartition(":")[0] for address in response["dsd"]["route"])
    route = tuple(conversation.pc.host.ip if host == "127.0.0.1" else host for host in hosts)
    ended_at, late_frames = household.requests[-1][1], response["dsd"].get("late_frames", 0)
    household.happened.replies.append(Reply(conversation, prompt, message, response["usage"], ended_at, route, late_frames))
    conversation.messages.append(message)
    return None


def require_answer(household, conversation, *, calls=False):
    if error := ask(household, conversation, calls=calls):
        raise Violation(f"a request on {conversation.pc} fails: {error}")


@step(weight=55, choices=gateways)
def chat(household, random, pc):
    conversation = conversation_on(household, random, pc, [])
    conversation.messages.append({"role": "user", "content": words(random, 20)})
    require_answer(household, conversation)


@step(weight=8, choices=lambda household: [(pc,) for (pc,) in gateways(household) if _last_chat(household, pc)])
def regenerate(household, random, pc):
    conversation = _last_chat(household, pc)
    conversation.messages.pop()
    require_answer(household, conversation)


def _last_chat(household, pc):
    return next((each for each in household.conversations if each.pc is pc and not each.tools), None)


@step(weight=14, choices=gateways)
def tool_loop(household, random, pc):
    conversation = conversation_on(household, random, pc, TOOLS)
    conversation.messages.append({"role": "user", "content": words(random, 10)})
    require_answer(household, conversation, calls=True)
    if not (calls := conversation.messages[-1].get("tool_calls")) or not calls[0]["function"]["arguments"].endswith("}"):
        raise Violation(f"a required tool call is missing or unfinished in {conversation.messages[-1]}")
    conversation.messages.append({"role": "tool", "tool_call_id": calls[0]["id"], "content": words(random, 10)})
    require_answer(household, conversation)


@step(weight=1.5, choices=gateways)
def many_at_once(household, random, pc):
    conversations = [Conversation(pc, [{"role": "user", "content": words(random, 200)}]) for _ in range(6)]
    with ThreadPoolExecutor(len(conversations)) as threads:
        list(threads.map(lambda conversation: require_answer(household, conversation), conversations))


@step(weight=1.5, choices=gateways)
def chat_in_terminal(household, random, pc, *options):
    """A new client also runs the daily sweep, if that is due."""
    conversation = Conversation(pc, [{"role": "user", "content": words(random, 20)}])
    options += ("--temperature", "0", "--max-new-tokens", str(ANSWER_TOKENS))
    began_at = time.monotonic()
    text = household.run(pc, "chat", *options, conversation.messages[0]["content"])
    household.requests.append((began_at, time.monotonic()))
    household.happened.replies.append(Reply(conversation, prompt_of(conversation.messages), {"content": text.strip()}))


@step(weight=0.8, choices=lambda household: [(pc,) for (pc,) in gateways(household) if not pc.is_disk_tight])
def chat_with_drafter(household, random, pc):
    """The draft model is a file of the user's, and computes beside the machine's stage."""
    path = pc.disk / "drafter.gguf"
    if not path.exists():
        Model("drafter").write(path)
        household.keep(path)
    chat_in_terminal(household, random, pc, "--drafter", str(path), "--speculation", "blocking", "--lookahead", "3")
