"""The contents of a founder's backup, and its file: JSON with a version and a checksum."""

import hashlib
import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from dsd_core.errors import ModelNotFound, UsageError
from dsd_core.model_settings import read_template, split_name, store_template
from dsd_core.network import private_file
from dsd_core.network.access.founder import PROOFS_FILE, RESTORED_FILE, founders_key, is_founder, join_code_of
from dsd_core.network.access.ledger import MAX_FILE_BYTES, Ledger, LedgerEntry
from dsd_core.network.identity import KEY_FILE, Identity
from dsd_core.network.joining.join_code import JoinCode
from dsd_core.network.joining.join_token import JoinToken
from dsd_core.network.joining.last_swarm import LastSwarm
from dsd_launcher.pasted_json import BrokenLine, readings
from dsd_launcher.up_options import backed_up
from dsd_node.switching import order_book

FORMAT, VERSION = "dsd-backup", 1
MAX_BYTES = MAX_FILE_BYTES


@dataclass(frozen=True, slots=True, repr=False)
class Backup:
    """A founder's key, and what it knew of its swarm. `order` and `revocations` are as signed, or empty."""

    identity: Identity
    proof: bytes
    token: JoinToken
    """The swarm's secret, and the addresses of the founder and its peers."""
    model: str
    order: bytes
    revocations: bytes
    invitations: list[LedgerEntry]
    options: Mapping[str, str]
    chat_template: bytes = b""
    """The template that the settings of `model` name, if any."""

    @property
    def code(self) -> JoinCode:
        return join_code_of(self.identity.peer_id, self.proof, self.token.secret or b"")

    @classmethod
    def of_node(cls, node_dir: Path) -> "Backup | None":
        """Read a node's data directory, or return None unless it founded its last swarm. Raises UsageError."""
        saved = LastSwarm(node_dir)
        token = saved.read()
        if not (token and token.secret and (found := founders_key(node_dir, token.secret))):
            return None
        ledger, order = Ledger(node_dir, *found, token.secret), order_book.read_order(node_dir)
        model, template = saved.seeds(()).model or "", b""
        with suppress(ModelNotFound):  # The key matters more, and members have the template too.
            template = read_template(split_name(model)[1].template)
        return cls(*found, token, model, order, ledger.access.signed_revocations, ledger.entries(), {}, template)

    def write_node(self, node_dir: Path) -> None:
        """Add what a data directory lacks. It must have no other key or swarm. Raises StorageFull or UsageError."""
        private_file.create(node_dir / KEY_FILE, self.identity.to_file())
        private_file.replace(node_dir / RESTORED_FILE, f"{self.proof.hex()}\n".encode())
        private_file.create(node_dir / PROOFS_FILE, f"{self.proof.hex()}\n".encode())
        if self.chat_template:
            store_template(self.chat_template)
        if self.order:
            private_file.create(node_dir / order_book.FILE, f"{self.order.hex()}\n".encode())
        ledger = Ledger(node_dir, self.identity, self.proof, self.code.secret)
        ledger.add_from_backup(self.invitations, self.revocations, (peer for _, peer in self.token.seeds))
        if LastSwarm(node_dir).read() is None:
            LastSwarm(node_dir).keep(self.token, self.model)

    def encode(self) -> bytes:
        fields = {
            "format": FORMAT,
            "version": VERSION,
            "key": self.identity.to_file().decode(),
            "proof": self.proof.hex(),
            "token": self.token.encode(),
            "model": self.model,
            "order": self.order.hex(),
            "revocations": self.revocations.hex(),
            "invitations": [entry.to_json() for entry in self.invitations],
            "options": dict(self.options),
            **({"chat_template": self.chat_template.hex()} if self.chat_template else {}),  # An e-mail would change its spaces.
        }
        return json.dumps(fields | {"sha256": checksum(fields)}, indent=2).encode() + b"\n"

    @classmethod
    def decode(cls, content: bytes, path: Path) -> "Backup":
        """Parse the content of the file `path`, also as pasted into an e-mail. Raises UsageError, which quotes none of it."""
        fields: dict[str, Any]
        remedies = ["use another copy, even an older one"]
        with suppress(ValueError, TypeError, KeyError, AttributeError, OverflowError, RecursionError):
            try:
                fields = next((each for each in readings(content, "format") if each.pop("sha256", "") == checksum(each)), {})
            except BrokenLine as broken:
                fields, remedies = {}, [f"correct its line {broken.number} or the one before", *remedies]
            if fields["format"] == FORMAT:
                if fields["version"] > VERSION:
                    raise UsageError(f"{path} is from a later release", "update DSD")
                with suppress(UsageError):
                    return cls._from_fields(fields, path)
        raise UsageError(f"{path} is damaged, or is not from `dsd backup`", *remedies)

    @classmethod
    def _from_fields(cls, fields: dict[str, Any], path: Path) -> "Backup":
        backup = cls(
            identity=Identity.from_file(path, fields["key"].encode()),
            proof=bytes.fromhex(fields["proof"]),
            token=JoinToken.decode(fields["token"]),
            model=fields["model"],
            order=bytes.fromhex(fields["order"]),
            revocations=bytes.fromhex(fields["revocations"]),
            invitations=[LedgerEntry.from_json(each) for each in fields["invitations"]],
            options=backed_up(fields["options"]),
            chat_template=bytes.fromhex(fields.get("chat_template", "")),
        )
        are_texts = all(isinstance(text, str) for text in (backup.model, *backup.options.values()))
        if not (are_texts and is_founder(backup.identity.peer_id, backup.proof, backup.token.secret or b"")):
            raise ValueError("the fields do not describe a founder")
        return backup


def checksum(fields: Mapping[str, object]) -> str:
    """Hash the values and not their spelling, which a password manager or an editor may change."""
    return hashlib.sha256(json.dumps(fields, sort_keys=True).encode()).hexdigest()
