"""Runs embedding and reranking models on this machine. Each loads at its first request, and unloads when it is idle."""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager

import numpy as np
from numpy.typing import NDArray

from dsd_client.chat.messages import InvalidRequest
from dsd_client.embeddings.batching import Batcher
from dsd_client.embeddings.results import Embeddings, RankedDocument, Ranking
from dsd_client.embeddings.tokenization import tokenize
from dsd_core.errors import DsdError, ErrorText, InvalidWeights, ModelNotFound, UnsupportedModel
from dsd_core.system.tasks import TaskSet
from dsd_engine.llama_cpp.embeddings.client import Encoder
from dsd_engine.llama_cpp.embeddings.source import ModelSource, read_shape
from dsd_engine.loader import embedding_catalogue as catalogue
from dsd_engine.loader.embedding_catalogue import DEFAULT_EMBEDDER, DEFAULT_RERANKER, OfferedModel
from dsd_engine.weights.hub.names import strip_hub_url

log = logging.getLogger(__name__)

IDLE_SECONDS = 300.0
"""Seconds after its last request for which a model stays in memory, as in Ollama. A small one loads again in a second."""
CHECK_SECONDS = 20.0
"""How long a gateway's start waits for the settings of an offered model."""
MAX_NAMED_MODELS = 8
"""The most models that an error lists."""


class _Model(Batcher):
    requests = 0
    unloading: asyncio.TimerHandle | None = None


class Embedder:
    """The embedding and reranking models of one client or gateway. All methods raise subclasses of DsdError."""

    def __init__(self, offered: Sequence[str] | None = None) -> None:
        """Without `offered`, a request may name any model. A gateway passes the models that its owner has named.

        Only those models and the defaults are then ever downloaded.
        """
        self._is_public = offered is not None
        sources = [ModelSource(strip_hub_url(name), may_download=True) for name in offered or ()]
        self._offered = {source.name: OfferedModel(source, 0, is_reranker=False) for source in sources}
        self._sources = [*sources, *catalogue.DEFAULTS]
        self._models: dict[str, _Model] = {}
        self._search = asyncio.Lock()
        self._closing = TaskSet()

    @property
    def loaded(self) -> list[str]:
        """The names of the models that are in memory."""
        return [name for name, model in self._models.items() if model.encoder.is_loaded]

    async def check_offered(self) -> None:
        """Read the shapes of the owner's models. Raises UnsupportedModel or InvalidWeights for one that could never run."""
        if not self._offered:
            return
        for source in [model.source for model in await self.models() if not model.width]:
            try:
                shape = await asyncio.wait_for(asyncio.to_thread(read_shape, source), CHECK_SECONDS)
                self._offered[source.name] = OfferedModel.of(source, 0, shape)
            except (UnsupportedModel, InvalidWeights) as error:
                raise type(error)(ErrorText.of(error).after("--embedding-model")) from None
            except (DsdError, TimeoutError) as error:  # The network or its disk may be back by its first request.
                log.warning("the embedding model %s is not available now: %s", source.name, str(error) or "it timed out")

    async def models(self) -> Sequence[OfferedModel]:
        """Return the owner's models, the two defaults, and the models on this machine's disks."""
        async with self._search:
            found = await asyncio.to_thread(catalogue.offered_models)
        return list((self._offered | {model.name: model for model in found}).values())

    async def embed(
        self,
        texts: Sequence[str],
        model: str | None = None,
        *,
        truncate: bool | None = None,
        dimensions: int | None = None,
        may_be_narrower: bool = False,
        reserve: Callable[[int], None] | None = None,
    ) -> Embeddings:
        """Return a vector of length 1 for each text, of its first `dimensions` values if that is given.

        `tokenize` describes `truncate`. A model with fewer dimensions is refused unless it `may_be_narrower`. `reserve` is
        told the vectors' size in bytes before any work, and may raise.
        """
        async with self._using(model, DEFAULT_EMBEDDER) as used:
            shape, name = await used.shape(), used.encoder.source.name
            if shape.is_reranker:
                raise InvalidRequest(
                    f"{name} is a reranking model", "model", f"name an embedding model, like {DEFAULT_EMBEDDER}"
                )
            if dimensions is not None and (dimensions < 1 or (dimensions > shape.width and not may_be_narrower)):
                raise InvalidRequest(f"dimensions is {dimensions}", "dimensions", f"{name} has from 1 to {shape.width}")
            width = min(dimensions or shape.width, shape.width)
            if reserve is not None:
                reserve(4 * width * len(texts))
            tokenized = await tokenize(used, texts, None, truncate)
            vectors = await used.compute(tokenized.inputs, width)
        await asyncio.to_thread(_normalise, vectors)
        return Embeddings(name, vectors, tokenized.tokens, tokenized.truncated)

    async def rerank(
        self,
        query: str,
        documents: Sequence[str],
        model: str | None = None,
        *,
        top_n: int | None = None,
        truncate: bool | None = None,
        max_document_tokens: int | None = None,
        reserve: Callable[[int], None] | None = None,
    ) -> Ranking:
        """Return the `top_n` documents that are most relevant to `query`. The query and one document are one input."""
        if not documents:
            raise InvalidRequest("documents is empty", "documents", "send at least one text")
        if not query:
            raise InvalidRequest("the query is empty", "query", "write one")
        if top_n is not None and top_n < 1:
            raise InvalidRequest(f"top_n is {top_n}", "top_n", "it must be at least 1")
        async with self._using(model, DEFAULT_RERANKER) as used:
            shape, name = await used.shape(), used.encoder.source.name
            if not shape.is_reranker:
                raise InvalidRequest(
                    f"{name} is an embedding model", "model", f"name a reranking model, like {DEFAULT_RERANKER}"
                )
            if reserve is not None:  # Each input repeats the query's tokens.
                reserve(4 * min(2 * len(query), shape.context_length) * len(documents))
            tokenized = await tokenize(used, documents, query, truncate, max_document_tokens)
            scores = (await used.compute(tokenized.inputs, 1))[:, 0]
        best = np.argsort(-scores, kind="stable")[:top_n].tolist()
        if not shape.architecture.startswith("qwen3"):  # For Qwen3, llama.cpp applies a softmax.
            scores = np.exp(-np.logaddexp(0, -scores.astype(np.float64)))
        ranked = [RankedDocument(index, float(scores[index]), documents[index]) for index in best]
        return Ranking(name, ranked, tokenized.tokens, tokenized.truncated)

    async def close(self) -> None:
        """Unload all models. Requests that are running fail."""
        for name in list(self._models):
            self._unload(name)
        await asyncio.gather(*self._closing)

    @asynccontextmanager
    async def _using(self, name: str | None, default: str) -> AsyncIterator[_Model]:
        name = (name or "").strip() or default
        if (source := self._known(name)) is None:
            async with self._search:  # Of a burst of requests, only the first searches the disks.
                source = self._known(name) or await self._find(name)
        model = self._models[source.name] = self._models.get(source.name) or _Model(Encoder(source))
        model.requests += 1
        if model.unloading is not None:
            model.unloading.cancel()
        try:
            yield model
        finally:
            model.requests -= 1
            self._unload_later(model)

    def _known(self, name: str) -> ModelSource | None:
        return catalogue.named(name, [*self._sources, *(model.encoder.source for model in self._models.values())])

    async def _find(self, name: str) -> ModelSource:
        """Return the source that a request's `model` means, if that name is new."""
        if not self._is_public and ("/" in name or "\\" in name or name.endswith(".gguf")):
            return ModelSource(strip_hub_url(name), may_download=True)
        offered = [model.source for model in await asyncio.to_thread(catalogue.offered_models)]
        begun = await asyncio.to_thread(catalogue.begun_models)
        if source := catalogue.named(name, [*offered, *begun]):
            return source
        if not self._is_public:
            return ModelSource(name, may_download=True)
        names = list(dict.fromkeys(source.name for source in (*self._sources, *offered)))[:MAX_NAMED_MODELS]
        advice = f"name one of {', '.join(names)}, or offer it with the gateway's --embedding-model"
        raise ModelNotFound("there is no such embedding or reranking model here", advice)

    def _unload_later(self, model: _Model) -> None:
        def unload_if_idle() -> None:
            if model.is_busy:  # A download has outlasted its request.
                self._unload_later(model)
            else:
                self._unload(name)

        name = model.encoder.source.name
        if not model.requests and self._models.get(name) is model:
            model.unloading = asyncio.get_running_loop().call_later(IDLE_SECONDS, unload_if_idle)

    def _unload(self, name: str) -> None:
        model = self._models.pop(name)
        if model.unloading is not None:
            model.unloading.cancel()
        self._closing.start(model.close())


def _normalise(vectors: NDArray[np.float32]) -> None:
    """Scale the rows of `vectors` [texts, width] to length 1, without a copy."""
    lengths = np.sqrt(np.einsum("ij,ij->i", vectors, vectors))[:, None]
    np.divide(vectors, lengths, out=vectors, where=lengths > 0)
