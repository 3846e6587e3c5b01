"""The client interface that the chat layer depends on."""

from collections.abc import AsyncGenerator, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Protocol, Unpack

from dsd_client.chat.documents.extractor import Extractor
from dsd_client.processing.images.encoder import ImageEncoder
from dsd_client.processing.output.output_structure import OutputStructure
from dsd_client.processing.results import Chunk, Result
from dsd_client.processing.target_model import TargetModel
from dsd_client.processing.token_cache import TokenCache
from dsd_client.swarm.conversation_options import ConversationOptions
from dsd_core.speculation.sampling.target import Grammar


class ResultSource(Protocol):
    """Provides the result of a request once its chunks have been consumed."""

    @property
    def result(self) -> Result: ...


class TextGenerator(Protocol):
    """Generates text from token ids. `Client` implements and documents these methods."""

    @property
    def target(self) -> TargetModel: ...

    @property
    def images(self) -> ImageEncoder: ...

    @property
    def documents(self) -> Extractor: ...

    def token_cache(self, caller: str) -> TokenCache: ...

    async def context_length(self) -> int: ...

    async def default_max_tokens(self, prompt_tokens: int) -> int: ...

    async def compile_constraint(self, *, grammar: str | None = None) -> Grammar | None: ...

    def question(
        self,
        prompt: Sequence[int],
        *,
        max_new_tokens: int,
        stop: Sequence[str],
        marks: Collection[int],
        structure: OutputStructure,
        settings: Mapping[str, int],
        **options: Unpack[ConversationOptions],
    ) -> AbstractAsyncContextManager[tuple[AsyncGenerator[Chunk, None], ResultSource]]: ...
