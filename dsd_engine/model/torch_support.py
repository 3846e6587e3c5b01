"""Whether the PyTorch backend is installed. The installers leave it out."""

from importlib.util import find_spec

from dsd_core.errors import UnsupportedModel
from dsd_core.system.install_command import torch_install_command


class TorchMissing(UnsupportedModel):
    """A safetensors model was asked for, and torch or transformers is not installed."""

    @classmethod
    def for_model(cls, name: str) -> "TorchMissing":
        return cls(f"{name} is a safetensors model, which needs PyTorch", f"run: {torch_install_command()}")

    @classmethod
    def for_swarm(cls, name: str) -> "TorchMissing":
        return cls(f"the swarm serves {name[:100]!r} from safetensors, which needs PyTorch", f"run: {torch_install_command()}")


def has_torch() -> bool:
    """Return whether torch and transformers are installed, without importing them."""
    return all(find_spec(name) is not None for name in ("torch", "transformers"))
