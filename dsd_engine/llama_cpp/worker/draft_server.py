"""The worker's side of a draft model: its span, and each session's draft tree and n-gram index.

All levels of a request are drafted here, and logits are reduced where llama.cpp has left them. Between two forward passes lies
neither a pipe nor the client's GIL.

    drafter load     path, device, cache_bytes: loads the whole model, which may be a linked file, into this process. If its
                     tokenizer is not the target's, the arrays are those of a `Translator`. All requests have the target's ids
    drafter open     session, sampler, capacity, caller; continues: a closed session, whose committed tokens it starts with
    drafter append   session; kept, added: the committed tokens, as a change of those of the session's previous request
    drafter propose  requests, which share each level's pass. Each has the same, and tails, steps, candidates, least: as for
                     `BranchDrafter.propose`. The replies are in `ipc/replies.py`
    drafter close    session; keeps: whether a later session may continue it

A request has as many levels as fit before the next frame or verdict, since nothing can use or refute them sooner. llama.cpp's
sampler on the device is not used: it ties the graph to sequence ids, which change with every branch.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from numpy.typing import NDArray

from dsd_core.errors import DsdError
from dsd_core.speculation.drafting.belief import Sharpness
from dsd_core.speculation.drafting.contexts import Contexts, Guesser
from dsd_core.speculation.drafting.guessers import Growth, WithNgrams, still_growing
from dsd_core.speculation.drafting.text_index import IndexCache
from dsd_core.speculation.drafting.translation.guesser import Translation
from dsd_core.speculation.drafting.translation.translator import Translator
from dsd_core.speculation.events import DraftedToken
from dsd_core.speculation.prefix import Trunk
from dsd_engine.llama_cpp.ipc.messages import Message, RequestHandler
from dsd_engine.llama_cpp.ipc.process import OwnHandler
from dsd_engine.llama_cpp.ipc.replies import DraftOpened, Proposed, reply_with
from dsd_engine.llama_cpp.source import GgufModel, find
from dsd_engine.llama_cpp.worker.cpu_turns import CpuTurns
from dsd_engine.llama_cpp.worker.sampler import sampler_of
from dsd_engine.model.drafter import ModelDrafter
from dsd_engine.model.drafter_memory import MAX_PREFIXES, DrafterMemory
from dsd_engine.model.drafter_session import DrafterSession
from dsd_engine.model.memory_options import MemoryOptions
from dsd_engine.weights.gguf.linked_file import SUFFIX, LinkedModel
from dsd_engine.weights.gguf.weights import Weights


@dataclass(slots=True)
class _Session:
    model: ModelDrafter
    drafter: Guesser
    translate: Callable[[Contexts], Contexts]
    committed: Trunk = field(default_factory=Trunk)

    def follow(self, fields: Mapping[str, Any]) -> Trunk:
        """Apply a request's change of the committed tokens, and return them."""
        self.committed = self.committed.continued(fields["kept"], fields["added"])
        return self.committed


class DraftServer:
    """A loaded draft model and its sessions."""

    def __init__(
        self, path: str, device: str, cache_bytes: int, arrays: Sequence[NDArray[Any]] = (), handler: OwnHandler | None = None
    ) -> None:
        """Load the model, whose KV cache never exceeds `cache_bytes`. Raises what `Runtime.load` raises."""
        is_linked = path.endswith(SUFFIX)
        model = GgufModel.of(path, Weights.of([LinkedModel.open(Path(path))])) if is_linked else find(path)
        assert model is not None, "the path is that of a GGUF file"
        runtime = model.runtime(device, own_handler=handler).with_memory(MemoryOptions(cache_limit=cache_bytes))
        self._span = runtime.load(range(model.shape.num_layers))
        self._memory = DrafterMemory(self._span, cache_bytes)
        self._span.use_few_cores()
        positions = model.shape.max_positions
        self._new_model = partial(ModelDrafter, self._span, positions=positions, sharpness=Sharpness(), memory=self._memory)
        self._translation = Translation(Translator.from_arrays(arrays)) if arrays else None
        self._sessions: dict[int, _Session] = {}
        self._indexes = IndexCache()
        self._closed: dict[int, Trunk] = {}
        """The committed tokens of the latest closed sessions, oldest first."""

    def answers(self) -> dict[str, RequestHandler]:
        return {
            "drafter open": self._open,
            "drafter append": self._append,
            "drafter propose": self._propose,
            "drafter close": self._close,
        }

    def _open(self, request: Message) -> Message:
        sampler, caller = sampler_of(request.fields["sampler"]), request.fields["caller"]
        model, guesser, translate = DrafterSession.open(
            self._new_model,
            sampler.rule,
            request.fields["capacity"],
            vocab_size=sampler.draft_vocab_size,
            translation=self._translation,
            caller=caller,
        )
        indexes = None if caller is None else self._indexes.of(caller)
        committed = self._closed.pop(request.fields["continues"], Trunk())
        self._sessions[request.fields["session"]] = _Session(model, WithNgrams(guesser, indexes), translate, committed)
        return reply_with(DraftOpened(len(committed)))

    def _append(self, request: Message) -> Message:
        self._sessions[request.fields["session"]].follow(request.fields)
        return Message("done")

    def _propose(self, request: Message) -> Message:
        replies: list[dict[str, Any]] = [{} for _ in request.fields["requests"]]
        begun: dict[Growth, tuple[_Session, dict[str, Any]]] = {}
        is_shared = len(replies) > 1
        for fields, reply in zip(request.fields["requests"], replies, strict=True):
            session = self._sessions[fields["session"]]
            contexts = Contexts(session.follow(fields), tuple(map(tuple, fields["tails"])))
            with _error_into(reply):
                trunk = session.translate(contexts).trunk
                # Between two chunks, others draft and a cancellation acts.
                if not (session.model.next_chunk(trunk) if is_shared else session.model.prefill(trunk)):
                    growth = Growth(session.drafter, contexts, fields["steps"], fields["candidates"], fields["least"])
                    begun[growth] = session, reply

        growing, level_seconds, seconds = list(begun), 0.0, dict.fromkeys(begun, 0.0)
        while growing:
            level_began = CpuTurns.own_clock()
            if len(growing) > 1:
                asked = [(begun[growth][0], growth.contexts) for growth in growing]
                ModelDrafter.compute_together({session.model: session.translate(contexts) for session, contexts in asked})
            if is_shared:  # A session that has lost its KV cache would prefill its whole window while the others wait.
                begun = {growth: (each, reply) for growth, (each, reply) in begun.items() if each.model.has_kv_cache}
                growing = [growth for growth in growing if growth in begun]
            for growth in growing:
                with _error_into(begun[growth][1]):
                    growth.add_level()
            level_seconds = CpuTurns.own_clock() - level_began
            for growth in growing:
                seconds[growth] += level_seconds
            growing = still_growing(growth for growth in growing if "error" not in begun[growth][1])

        for growth, (_, reply) in begun.items():
            if "error" not in reply:
                reply["proposals"] = [list(map(_encode, proposal)) for proposal in growth.proposals]
                reply["seconds"] = seconds[growth]
        return reply_with(Proposed(replies, level_seconds))

    def _close(self, request: Message) -> Message:
        if (session := self._sessions.pop(request.fields["session"], None)) is not None:
            session.drafter.close()
            if request.fields["keeps"]:
                self._closed[request.fields["session"]] = session.committed
            if len(self._closed) > MAX_PREFIXES:
                del self._closed[next(iter(self._closed))]
        return Message("done")


@contextmanager
def _error_into(reply: dict[str, Any]) -> Iterator[None]:
    """Keep one session's failure from the others of its batch."""
    try:
        yield
    except DsdError as error:
        reply["error"] = error.cause


def _encode(drafts: Sequence[DraftedToken]) -> list[tuple[object, ...]]:
    return [(each.token, each.confidence, each.kind.value, each.siblings and _encode(each.siblings)) for each in drafts]
