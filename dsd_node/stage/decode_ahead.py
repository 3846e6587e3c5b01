"""The asyncio shell around `NodeDecoder`, with which a node that holds the whole model decodes ahead of its client.

The node's own frames take the same way as a client's: into the session's tree and inbox, and through the scheduler. So they
get one turn per pass like any session's, and their KV cache counts against the caller's quota.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from typing import NoReturn

from dsd_core.errors import ProtocolError
from dsd_core.speculation.ahead.node_decoder import OWN_STAGE, NodeAction, NodeDecoder, NodeEvent, StreamVerdicts
from dsd_core.speculation.drafting.contexts import Contexts, compute_seconds
from dsd_core.speculation.events import Draft, HeadDrafted, Prune, Send, Tick, VerdictsArrived
from dsd_core.speculation.frames import NO_TIME, Frame, Grant
from dsd_core.speculation.prefix import packed
from dsd_core.speculation.stage_tree import StageTree
from dsd_core.system.tasks import TaskSet, cancel_all
from dsd_node.stage.batch import Computed
from dsd_node.stage.draft_sources import SessionDrafts


class DecodeAhead:
    """Performs one session's runs. `submit` queues a frame on this stage, and `stream` sends verdicts to the client."""

    def __init__(
        self, tree: StageTree, drafts: SessionDrafts, submit: Callable[[Frame], None], stream: Callable[[StreamVerdicts], None]
    ) -> None:
        self._tree = tree
        self._drafts = drafts
        self._submit = submit
        self._stream = stream
        self._loop = asyncio.get_running_loop()
        self._decoder: NodeDecoder | None = None
        self._has_begun = False
        """Whether the run's first frame, which is the client's, has had its verdict."""
        self._timer: asyncio.TimerHandle | None = None
        self._drafting = TaskSet()
        self._failure: asyncio.Future[Exception] = self._loop.create_future()

    def on_frame(self, frame: Frame) -> None:
        """Begin, renew or end a run as a frame of the client says, before that is registered. Raises ProtocolError."""
        grant = frame.grant
        if grant is not None and grant.tokens and not frame.nodes:
            return self._renew(grant)
        self._end_run()
        if grant is None or not grant.tokens:
            return None
        last = frame.nodes[-1]
        if not (grant.after == frame.keep == last.id and last.wants_verdict):
            raise ProtocolError("a run follows the last row of its frame, which is committed and wants a verdict")
        self._decoder = self._drafts.new_decoder(grant)
        return None

    async def on_computed(self, computed: Computed) -> None:
        """Continue the run with a frame's result, unless that frame is older than the run."""
        decoder = self._decoder
        if decoder is None or not computed.verdicts:
            return
        last = computed.verdicts[-1]
        if last.node == decoder.grant.after:
            tokens = packed(self._tree.path(last.node))
            tokens.append(last.choice)
            self._has_begun = True
            self._perform(decoder, decoder.begin(tokens, time.perf_counter()))
        elif last.node > decoder.grant.after:
            await self._on_own_verdicts(decoder, computed)

    async def until_failed(self) -> NoReturn:
        """Raise the error of a timer or of a draft request, once there is one."""
        raise await self._failure

    async def close(self) -> None:
        self._end_run()
        self._drafts.close()
        await cancel_all(list(self._drafting))

    def _renew(self, grant: Grant) -> None:
        """A renewal may cross the end of its run on the way, and then has no effect."""
        if self._has_begun and self._decoder is not None and grant.after == self._decoder.grant.after:
            self._step(self._decoder, grant)

    def _end_run(self) -> None:
        if self._decoder is not None:
            self._decoder.stop(time.perf_counter())
        if self._timer is not None:
            self._timer.cancel()
        self._decoder, self._timer, self._has_begun = None, None, False

    async def _on_own_verdicts(self, decoder: NodeDecoder, computed: Computed) -> None:
        spent = NO_TIME.plus(computed.seconds, computed.other_sessions, computed.sharing)
        drafts_follow = computed.drafts_follow
        drafts = None if drafts_follow else await computed.head_drafts()
        self._step(decoder, VerdictsArrived(OWN_STAGE, computed.verdicts, spent, drafts, None, computed.refuted, drafts_follow))
        if drafts_follow and (drafts := await computed.head_drafts()) is not None:
            self._step(decoder, HeadDrafted(OWN_STAGE, drafts))

    def _step(self, decoder: NodeDecoder, event: NodeEvent) -> None:
        if decoder is self._decoder:  # Otherwise the client has ended the run during a wait.
            self._perform(decoder, decoder.step(event, time.perf_counter()))

    def _perform(self, decoder: NodeDecoder, actions: Sequence[NodeAction]) -> None:
        for action in actions:
            match action:
                case Send():
                    self._submit(action.frame)
                case Prune():
                    self._tree.prune(action.nodes)
                case Draft():
                    contexts = decoder.session.tree.contexts(action.parents, action.group_size)
                    self._drafting.start(self._draft(decoder, action, contexts))
                case StreamVerdicts():
                    self._stream(action)
        if decoder.has_ended:
            self._end_run()
        else:
            self._loop.call_soon(self._guarded, self._keep_up, decoder)  # It runs once the next pass has begun.

    def _keep_up(self, decoder: NodeDecoder) -> None:
        """Learn from the latest step, and set the timer."""
        if decoder is not self._decoder:
            return
        decoder.session.settle()
        if self._timer is not None:
            self._timer.cancel()
        if (due := decoder.deadline) is not None:
            self._timer = self._loop.call_later(due - time.perf_counter(), self._guarded, self._tick, decoder)

    def _tick(self, decoder: NodeDecoder) -> None:
        self._step(decoder, Tick())

    def _guarded(self, callback: Callable[[NodeDecoder], None], decoder: NodeDecoder) -> None:
        try:
            callback(decoder)
        except Exception as error:  # It must end the session, or the client would wait for its timeout.
            self._fail(error)

    async def _draft(self, decoder: NodeDecoder, draft: Draft, contexts: Contexts) -> None:
        try:
            proposals = await self._drafts.propose(contexts, draft)
            self._step(decoder, draft.answered(proposals, compute_seconds(proposals)))
        except Exception as error:  # as in `_guarded`
            self._fail(error)

    def _fail(self, error: Exception) -> None:
        if not self._failure.done():
            self._failure.set_result(error)
