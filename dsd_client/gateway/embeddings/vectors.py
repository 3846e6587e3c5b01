"""Embedding vectors as JSON. A large response is streamed, since its text takes three times the vectors' memory."""

import base64
import json
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any

import numpy as np
from fastapi import Response
from fastapi.responses import StreamingResponse
from numpy.typing import NDArray
from pydantic_core import to_json

from dsd_client.embeddings.results import Embeddings
from dsd_client.gateway.embeddings.schemas import truncated_inputs

DECIMALS = 9
"""The decimals that the float32 values of a unit vector need. All of a float64's digits would double the response."""
VALUES_PER_CHUNK = 1 << 14
"""The values that are encoded at a time, in about a millisecond."""


def vector_json(vector: NDArray[np.float32]) -> bytes:
    return to_json(vector.astype(np.float64).round(DECIMALS).tolist())


def vector_base64(vector: NDArray[np.float32]) -> bytes:
    """Return a JSON string that holds the little-endian float32 values in base64."""
    return b'"%s"' % base64.b64encode(vector.astype("<f4").tobytes())


def vectors_response(embedded: Embeddings, fields: Mapping[str, Any], key: str, items: Iterator[bytes]) -> Response:
    """Respond with the model's name, `fields`, any truncated inputs, and under `key` the JSON `items`, one for each vector."""

    def chunks() -> Iterator[bytes]:
        truncated = {"dsd": truncated_inputs(embedded.truncated)} if embedded.truncated else {}
        yield json.dumps({"model": embedded.model, **fields, **truncated, key: []}).encode().removesuffix(b"]}")
        count, width = embedded.vectors.shape
        step = max(1, VALUES_PER_CHUNK // width)
        for start in range(0, count, step):
            yield (b"," if start else b"") + b",".join(islice(items, step))
        yield b"]}"

    if embedded.vectors.size <= VALUES_PER_CHUNK:
        return Response(b"".join(chunks()), media_type="application/json")
    return StreamingResponse(chunks(), media_type="application/json")  # Starlette iterates in a thread.
