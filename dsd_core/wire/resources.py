"""Converts a peer's resources to and from bytes. Invalid ones count as absent."""

import re
from dataclasses import asdict, fields
from typing import Any

from google.protobuf.message import DecodeError, Message

from dsd_core.membership.resources import MAX_GPUS, GpuResources, Resources
from dsd_core.wire.v1 import peer_pb2

MAX_UINT32 = 2**32 - 1
MAX_SESSIONS = 128
_WORD = re.compile(r"[\w:]{1,32}", re.ASCII)


def resources_to_bytes(resources: Resources | None) -> bytes:
    if resources is None:
        return b""
    values = asdict(resources) | {"context_length": min(resources.context_length, MAX_UINT32)}
    values["gpus"] = [peer_pb2.Resources.Gpu(**gpu) for gpu in values["gpus"]]
    return peer_pb2.Resources(**values).SerializeToString(deterministic=True)


def resources_from_bytes(content: bytes) -> Resources | None:
    try:
        said = peer_pb2.Resources.FromString(content)
    except DecodeError:
        return None
    has_workload = 1 <= said.min_sessions <= said.sessions <= MAX_SESSIONS
    names = [gpu.name for gpu in said.gpus[: MAX_GPUS + 1]]
    has_gpus = len(set(names)) == len(names) <= MAX_GPUS
    if not (has_workload and has_gpus and all(map(_WORD.fullmatch, [*names, said.kv_cache_type]))):
        return None
    gpus = tuple(GpuResources(**_values_of(gpu, GpuResources)) for gpu in said.gpus)
    return Resources(**_values_of(said, Resources) | {"gpus": gpus})


def _values_of(said: Message, kind: type) -> dict[str, Any]:
    """Return a message's values for the fields of a dataclass. An optional one that is absent is None."""

    def value_of(name: str) -> Any:
        is_absent = said.DESCRIPTOR.fields_by_name[name].has_presence and not said.HasField(name)
        return None if is_absent else getattr(said, name)

    return {field.name: value_of(field.name) for field in fields(kind)}
