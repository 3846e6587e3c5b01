"""The settings of a gateway."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from dsd_client.gateway.auth.keys import Keys
from dsd_client.gateway.auth.owner import OwnerKey
from dsd_client.gateway.controls.machine import Controls
from dsd_client.swarm.conversation_options import ConversationOptions


@dataclass(frozen=True, slots=True)
class AdmissionConfig:
    """The maximum numbers of running and of queued completions."""

    running: int = 32
    waiting: int = 1024


MAX_ADMITTED = AdmissionConfig().running + AdmissionConfig().waiting
"""The most requests that a gateway with the default limits admits. The queues before admission take as many."""


@dataclass(frozen=True, slots=True)
class GatewayConfig:
    """A gateway's access settings, capacity limits and request defaults."""

    api_key: str | None = None
    """The API key that requests must send. If no key is set here or in `api_keys`, there is no authentication."""
    api_keys: Sequence[str] = ()
    """Additional API keys. Each is a separate caller, whose draft cache is not shared with the others."""
    aliases: Sequence[str] = ()
    """Additional names for the served model, for clients that hard-code a model name."""
    cors_origins: Sequence[str] = ()
    """Origins that may call the APIs besides the local ones, such as https://chat.example.org; "*" stands for any text."""
    max_new_tokens: int | None = None
    """Default token limit of a completion. None means no limit for chats, and MAX_NEW_TOKENS for text completions."""
    stop: Sequence[str] = ()
    sampling: Mapping[str, Any] = field(default_factory=dict)
    """Default sampling parameters, which override the model's generation settings."""
    options: ConversationOptions = field(default_factory=lambda: ConversationOptions())
    """Conversation options applied to every request."""
    admission: AdmissionConfig = field(default_factory=AdmissionConfig)
    controls: Controls | None = None
    """The owner's controls of this machine, which `dsd up` supplies. With None, their routes do not exist."""
    owner_key: OwnerKey = field(default_factory=lambda: lambda: None)
    """Returns the key of this machine's owner, for `bears_owner_key`. By default no request is the owner's."""
    is_public: bool = False
    """Whether anyone may add a node to the swarm."""
    data_dir: Path | None = None
    """The client's data directory, which has the chats of the web page. With None, they last as long as the gateway."""
    embedding_models: Sequence[str] = ()
    """Embedding and reranking models that requests may name, besides the defaults and those on this machine's disks."""
    reasoning: Callable[[], str | None] = field(default_factory=lambda: lambda: None)
    """Returns the default reasoning setting, which may change while the gateway runs. It may block."""

    @property
    def keys(self) -> Keys:
        """All configured API keys; empty if authentication is off."""
        return Keys([*self.api_keys, *([] if self.api_key is None else [self.api_key])])
