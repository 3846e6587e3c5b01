"""The jobs that call the terminal's screen and the stores in this process, where a command's start would hide their cost."""

import io
from contextlib import redirect_stdout
from functools import cache
from pathlib import Path
from unittest.mock import patch

import numpy as np
from rich.console import Console

from benchmarks.features.rig import Rig, Run, require
from dsd_client.chat_store.records import Answer, Chat, ChatHeader, Output, TokenState, Turn
from dsd_client.chat_store.store import ChatStore
from dsd_client.cli.commands.chat.files import ChatList
from dsd_client.cli.terminal import screen
from dsd_client.processing.output.output_parts import ReasoningDelta
from dsd_client.processing.results import Chunk
from dsd_core.address import Address
from dsd_core.local_state.home_files import Setup
from dsd_core.network.access.founder import founders_key
from dsd_core.network.access.invitation import Invitation
from dsd_core.network.access.ledger import Ledger, LedgerEntry
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_core.speculation.prefix_hashes import HashedTokens, PrefixHashes
from dsd_engine.model.block_files import BlockFile
from dsd_engine.model.prefix_archive import Block, SavedPrefix, block_ranges
from dsd_launcher.backup import back_up
from dsd_launcher.home import Home
from dsd_node.stage.disk.store import PrefixStore

TOKENS_PER_SECOND, CHUNK_TOKENS, TOKEN_CHARACTERS = 30, 2, 4
SENTENCE = "The ferry leaves at dawn, so we check the tide for boat {0}. "
BLOCKS = {
    "paragraphs": ("", 4 * SENTENCE + "\n\n"),
    "paragraph": ("", SENTENCE),
    "code": ("```python\n", "    total_{0} = weigh(boats[{0}], tide='early')  # tons\n"),
    "list": ("", "{0}. **Ferry**: " + SENTENCE + "\n"),
    "table": ("| boat | quay | tons |\n|---|---|---|\n", "| the early tide | north | {0} |\n"),
    "reasoning": ("", 4 * SENTENCE + "\n\n"),
}
"""The start of each kind of text, and the line that it repeats."""
TURN_TOKENS = 300
PREFIX_TOKENS = 2048
CALLER = b"caller"


async def terminal(run: Run, kind: str) -> None:
    """Draw an answer into memory, on 100 by 40 cells, with the redraws that are due at TOKENS_PER_SECOND."""
    start, line = BLOCKS[kind]
    text = (start + "".join(map(line.format, range(1, run.size))))[: run.size * TOKEN_CHARACTERS]
    step = CHUNK_TOKENS * TOKEN_CHARACTERS
    redraws_per_chunk = screen.REFRESHES_PER_SECOND * CHUNK_TOKENS / TOKENS_PER_SECOND
    console = Console(file=(drawn := io.StringIO()), force_terminal=True, width=100, height=40, color_system="truecolor")
    # This loop does not follow the clock, so it redraws by itself.
    with run.timing(), patch.object(screen, "REFRESHES_PER_SECOND", 1e-3), screen._LiveMarkdown(console) as answer:
        for index, at in enumerate(range(0, len(text), step)):
            piece = text[at : at + step]
            answer.show(Chunk((), ()), [ReasoningDelta(piece) if kind == "reasoning" else piece])
            if index * redraws_per_chunk % 1 < redraws_per_chunk:
                answer._live.refresh()
    require(drawn.getvalue().count("tide") >= text.count("tide"), drawn.getvalue())


async def chat_store(run: Run, action: str) -> None:
    """`save` a turn of a chat of `run.size` tokens, `resume` the chat, or `list` it, as `dsd chat` does."""
    store, turns = ChatStore(run.new_folder()), list[Turn]()
    for index in range(max(1, run.size // TURN_TOKENS)):
        answer = Answer(Output(run.prose(TURN_TOKENS), (("accepted", 5),) * TURN_TOKENS), finish="stop")
        turns.append(Turn(f"t{index}", turns[-1].id if turns else None, "And then?", answer=answer))
    last = turns[-1]
    tokens = TokenState(last.id, "manifest", tuple(run.random.choices(range(150_000), k=run.size)), run.prose(run.size))
    store.add(Chat(ChatHeader("chat", "Tides", 1, last.id), tuple(turns)), tokens=None if action == "save" else tokens)
    with run.timing():
        match action:
            case "save":
                store.save_answer("chat", last.id, last.answer, tokens)
            case "resume":
                require((len(store.read("chat").turns), store.token_state("chat")) == (len(turns), tokens), turns)
            case _:
                require("Tides" in (listed := ChatList(store).show("")), listed)
    require(store.token_state("chat") == tokens, tokens)


async def club(run: Run, action: str) -> None:
    """`invite` one more person, `revoke` half of them, or make a `backup`."""
    home = Home((folder := run.new_folder()) / "home")
    code = home.create_swarm()
    home.save_setup(setup := Setup((code.encode(),), "model", is_founder=True))
    key = founders_key(home.node_dir, code.secret)
    assert key
    LastSwarm(home.node_dir).keep(setup.seeds.token([(Address("127.0.0.1", 9), key[0].peer_id)]), "model")
    names, ledger = [f"person{index}" for index in range(run.size)], Ledger(home.node_dir, *key, code.secret)
    ledger._write([LedgerEntry(Invitation.issue(*key, name, may_serve=True, generation=0), 0) for name in names])
    with run.timing(), redirect_stdout(io.StringIO()):
        match action:
            case "invite":
                require(ledger.invite("new", may_serve=True).grant.name == "new", action)
            case "revoke":
                ledger.revoke(names[::2])
                require(len(ledger.access.revocations.invitations) >= len(names[::2]), action)
            case _:
                back_up(home, folder / "backup.json", is_default_home=False)
                require((folder / "backup.json").stat().st_size > 100 * run.size, action)


async def disk_cache(run: Run, action: str) -> None:
    """`open` a node's cache of so many prefixes, look up the `first` request after that, or `save` a prefix."""
    folder, newest = _filled_cache(run.rig, run.size)
    with run.timing():
        store = PrefixStore(folder, 1 << 30, "span")
    prompt = PrefixHashes.of([*newest.tokens.tolist(), *range(100)])
    if action == "first":
        with run.timing():
            store.unlock(CALLER, prompt)
            require(store.match(CALLER, prompt)[1] == PREFIX_TOKENS, action)
    elif action == "save":
        store.unlock(CALLER)
        with run.timing():
            text = _save_prefix(store, run.random.randrange(10**9))
        require(entry := store.match(CALLER, PrefixHashes.of(text.tokens.tolist()))[0], action)
        assert entry
        store.discard(entry)
    require(len(store.used_within(3600)) == run.size, action)


@cache
def _filled_cache(rig: Rig, count: int) -> tuple[Path, HashedTokens]:
    """Return a data directory with so many prefixes, and the newest one."""
    store = PrefixStore(folder := rig.folder / f"prefixes-{count}", 1 << 30, "span")
    return folder, [_save_prefix(store, seed) for seed in range(count)][-1]


def _save_prefix(store: PrefixStore, seed: int) -> HashedTokens:
    text = HashedTokens(np.random.default_rng(seed).integers(0, 50_000, PREFIX_TOKENS))
    blocks = tuple(Block("kv", start, stop, stop - start) for start, stop in block_ranges(PREFIX_TOKENS))
    pending = store.begin(CALLER, text, SavedPrefix(PREFIX_TOKENS, blocks))
    assert pending
    paths = pending.paths.items()
    store.commit(pending, [BlockFile(path, Path(path).write_bytes(bytes(block.nbytes)), "") for block, path in paths])
    return text
