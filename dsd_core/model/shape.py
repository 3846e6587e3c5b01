"""What every part of one model has in common, wherever it is served."""

from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class ModelShape:
    """A model as its files say it is: the same on every machine that has it."""

    manifest_hash: str
    """Hex SHA-256 over configuration and tensors. The rest follows from it, for whoever has the files."""
    num_layers: int
    hidden_size: int
    vocab_size: int
    max_positions: int
    """The longest context that the model is made for."""
    formerly_stated: int | None = field(default=None, compare=False)
    """What earlier releases take for the longest context, where they are wrong."""
    fingerprint: str = ""
    """Hex SHA-256 over samples of every kind of tensor, which tells fine-tunes apart; "" if unknown."""
    quantisation: str = field(default="", compare=False)
    """For display, such as "Q4_K_M". Empty where each node chooses the dtype of its weights."""

    @property
    def stated_positions(self) -> int:
        """What peers say of it: clients of earlier releases refuse whoever contradicts them. It binds nobody: a client asks for
        no more than it knows to be right, and a node grants no more."""
        return self.formerly_stated or self.max_positions
