"""The slash commands of `dsd-client chat`, and how they are told from messages that begin with a path or a comment."""

import re
from difflib import get_close_matches

COMMANDS = {
    "/help": "show this list (or /?)",
    "/clear": "start a new conversation",
    "/system [TEXT]": 'show the system prompt, or start a new conversation with TEXT as that ("" for none)',
    "/retry": "answer the last message again",
    "/undo": "take back the last message, or the last /retry",
    "/edit [TEXT]": "write the next message in your editor",
    "/set [NAME X]": "show the sampling settings, or change one, as in /set temperature 0.7",
    "/file PATH": "attach a text file or a PDF to the next message, or to the text after PATH",
    "/image PATH": "attach an image in the same way",
    "/history [N]": "list the saved conversations, resume number N, or search them for any other text",
    "/talks [N]": "same as /history",
    "/delete [N]": "delete this conversation, or number N",
    "/guests": "list the other browsers that keep chats here; /guests delete ID frees the space of one",
    "/model [NAME]": "show the current model, or switch to NAME",
    "/think [EFFORT]": "show the model's reasoning efforts, or switch to off, an effort or a number of tokens",
    "/accept [RULE]": "show the acceptance rule for drafts, or switch to exact, adaptive or late",
    "/stats": "show statistics of the last completion",
    "/colors": "switch between colouring tokens by origin and rendering Markdown",
    "/save FILE": "export the conversation as Markdown, or as JSON if FILE ends in .json",
    "/exit": "quit (or /bye, exit or Ctrl-D)",
}
HELP = "\n".join(f"{name:<16}{what}" for name, what in COMMANDS.items())
NAMES = [usage.split()[0] for usage in COMMANDS]
MULTILINE_COMMANDS = ("/system", "/file", "/image", "/edit")
OLLAMA_COMMANDS = ("/bye", "/set", "/show", "/load")
LONG_NAMES = [name for name in NAMES if name != "/set"]
"""The commands whose typos are recognised. /set is too short for that: /etc resembles it."""
MIN_SIMILARITY = 0.75
"""The `difflib` ratio from which a word is a mistyped command. /hlep has 0.8 with /help, and /sys 0.73 with /system."""


def split_command(line: str) -> tuple[str, str]:
    """Return the name and the argument of the command that `line` is meant as, even a mistyped one, or ("", "") for text."""
    name, argument = [*line.split(maxsplit=1), "", ""][:2]
    if line in ("exit", "quit") or name in MULTILINE_COMMANDS:
        return name, argument
    if "\n" in line or not re.fullmatch(r"/([A-Za-z]+|\?)", name):
        return "", ""
    if name == "/think" and len(argument.split()) > 1:
        return "", ""  # Qwen3 and SmolLM3 read this word in a message, and an effort is one word.
    is_command = not argument or name in OLLAMA_COMMANDS or get_close_matches(name.lower(), LONG_NAMES, cutoff=MIN_SIMILARITY)
    return (name, argument) if is_command else ("", "")
