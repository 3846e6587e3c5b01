"""The configuration of a `SwarmClient`."""

import os
from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass
from pathlib import Path
from typing import Literal

from dsd_client.swarm.arguments import NUMBER, PATH, WHOLE, require, require_timeout
from dsd_client.swarm.conversation_options import MIN_IMAGE_TOKENS
from dsd_client.swarm.plugins.checks import require_plugin
from dsd_core.errors import UsageError
from dsd_core.planning.needs import SwarmModel
from dsd_core.speculation.drafting.contexts import Drafter
from dsd_engine.drafters.local import DrafterSource


@dataclass(frozen=True, repr=False)  # `join` may hold an invitation, which is a secret.
class ClientConfig:
    """The fields are the arguments that `dsd_client.Client` documents. An invalid value raises UsageError."""

    join: Sequence[str] = ()
    model: str | os.PathLike[str] | SwarmModel | None = None
    drafter: str | os.PathLike[str] | Drafter | DrafterSource | None = None
    _: KW_ONLY
    timeout: float | None = None
    data_dir: str | os.PathLike[str] | None = None
    insecure_loopback: bool = False
    audit: float | Literal["auto"] | None = "auto"
    memory_of_answers: bool = True
    keep: bool = True
    keep_on_disk: bool = True
    mmproj: str | os.PathLike[str] | None = None
    image_max_tokens: int | None = None
    trust: Sequence[str] | None = None

    def __post_init__(self) -> None:
        if self.timeout is not None:
            require_timeout(self.timeout)
        require(NUMBER, audit=self.audit_rate)
        require(WHOLE, image_max_tokens=self.image_max_tokens)
        model = None if isinstance(self.model, SwarmModel) else self.model
        require(PATH, model=model, data_dir=self.data_dir, mmproj=self.mmproj)
        if isinstance(self.drafter, Drafter):
            require_plugin("drafter", self.drafter, "guess")
        elif not hasattr(self.drafter, "open"):
            require((str | os.PathLike, "a string, a path, or a Drafter with a method guess"), drafter=self.drafter)
        if self.audit_rate is not None and not 0 < self.audit_rate <= 1:
            raise UsageError(f"the share of audited blocks is {self.audit}", "it must be above 0 and at most 1, auto or off")
        if self.image_max_tokens is not None and self.image_max_tokens < MIN_IMAGE_TOKENS:
            cause = f"the token limit of an image is {self.image_max_tokens}"
            raise UsageError(cause, f"it must be at least {MIN_IMAGE_TOKENS}")

    @property
    def data_path(self) -> Path | None:
        return Path(self.data_dir).expanduser() if self.data_dir else None

    @property
    def audits(self) -> bool:
        """Whether the stages are audited. Without TLS all peers share one identity, so a wrong verdict cannot be attributed."""
        return self.audit is not None and not self.insecure_loopback

    @property
    def audit_rate(self) -> float | None:
        """The least share of blocks that are audited, if the user has set one."""
        return None if self.audit == "auto" else self.audit
