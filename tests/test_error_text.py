"""Programs decide by an error's class and code. Its words are read only where nothing else is available."""

import re
from pathlib import Path

import pytest

from dsd_core import errors

pytestmark = pytest.mark.quick

ROOT = Path(__file__).parents[1]
READERS = {
    "dsd_core/network/status.py": "gRPC sends only text",
    "dsd_client/chat/rendering.py": "removes its own markers from a chat template's error",
    "dsd_client/chat/tools/functions.py": "shortens pydantic's error",
    "dsd_client/chat/tools/results.py": "shortens pydantic's error",
    "dsd_client/chat_store/messages.py": "cuts a media type, which is no error",
    "dsd_client/chat/documents/files.py": "cuts a media type, which is no error",
    "dsd_client/sdk/error_wording.py": "turns flags into arguments, also in what peers send as text; it decides nothing",
    "dsd_engine/llama_cpp/native/backend_libraries.py": "shortens ctypes' error",
    "dsd_engine/llama_cpp/runtime.py": "a crashed llama.cpp leaves only its last words",
    "dsd_engine/pytorch/device_errors.py": "most of PyTorch's devices report a lack of memory as a plain RuntimeError",
    "dsd_engine/chat/template.py": "Jinja raises a plain TypeError",
    "dsd_node/switching/follower.py": "hides the home directory in what it tells strangers; it decides nothing",
    "dsd_launcher/service/launchd.py": "launchctl sends only text",
}
TEXT = r"(?:str\([\w.]*(?:error|failure|refusal|exclusion|gap|full|lost)\)|\w+\.(?:cause\b|remedy\b|details\(\)|args\[0\]))"
PARSING = re.compile(
    rf"""(?:partition|split|find|index)\(["'](?:; ?|, or )["']"""
    rf"""|{TEXT}\.(?:startswith|endswith|remove|replace|r?partition|r?find|lower|r?split\([^)])"""
    rf"""| in {TEXT}|{TEXT} [=!]= f?["']|\.(?:search|match|fullmatch|findall|sub)\([^)]*{TEXT}"""
)


def parses(source):
    hints = ("str(", ".cause", ".remedy", ".details", ".args", "partition(", "split(", "find(", "index(")  # for speed
    return any(PARSING.search(line) for hint in hints if hint in source for line in source.splitlines() if hint in line)


def test_only_the_listed_modules_read_the_words_of_an_error():
    found = {path.relative_to(ROOT).as_posix() for path in ROOT.glob("dsd_*/**/*.py") if parses(path.read_text("utf-8"))}
    assert found == READERS.keys()


@pytest.mark.parametrize(
    "planted",
    ['message.rpartition("; ")', '"--trust" not in str(error)', "error.cause.startswith(PRIVATE)", "QUOTA.match(str(refusal))"],
)
def test_planted_parsing_is_found(planted):
    assert parses(planted)


def test_no_error_is_raised_with_its_remedy_inside_its_cause():
    kinds = "|".join(name for name, kind in vars(errors).items() if isinstance(kind, type) and issubclass(kind, Exception))
    joined = re.compile(rf"""raise (?:{kinds})\(\s*f?"[^"\n]*; [^"\n]*"\s*\)""")
    assert joined.search('raise NoPeers("it is off; start it")')
    assert [found for path in ROOT.glob("dsd_*/**/*.py") for found in joined.findall(path.read_text("utf-8"))] == []
