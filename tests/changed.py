"""Print the fault groups that a change touches: `python -m tests.changed [BASE]`. `make changed` runs them.

The change is everything since this branch left BASE, with the files that are not committed yet. `make faults` uses the same
rules to decide which passes outlast an edit.
"""

import subprocess
import sys
from collections.abc import Iterable
from functools import cached_property
from pathlib import Path

from tests.dependencies import SUPPORT_FOLDERS, tests_using
from tests.tiers import GROUPS, groups_of

ROOT = Path(__file__).parents[1]
EVERY_GROUP = " ".join(GROUPS)
PRODUCT = ("dsd_", "proto/", "constraints.txt")
TOUCHED = {
    "dsd_core/": "core commands",
    "dsd_core/speculation/acceptance/": "core sessions audits",
    "dsd_engine/": "core gguf",
    "dsd_engine/model_advice.py": "core gguf cuda depth weights",
    "dsd_engine/weights/toy_model/": "core gguf commands",
    "dsd_engine/llama_cpp/": "gguf cuda depth weights",
    "dsd_engine/weights/disk/": "core commands",
    "dsd_client/failover/": "core simulation home",
    "dsd_core/activations/": "core gguf nat",
    "dsd_engine/loader/": "gguf cuda depth weights",
    "dsd_engine/loader/embedding_catalogue.py": "gguf differential",
    "dsd_engine/llama_cpp/embeddings/": "gguf differential",
    "dsd_engine/gpu_check/": "cuda depth install",
    "dsd_engine/llama_cpp/ipc/encoder.py": "gguf differential",
    "dsd_engine/llama_cpp/native/": "gguf cuda install windows",
    "dsd_engine/llama_cpp/projector/": "cuda images",
    "dsd_engine/llama_cpp/worker/embeddings/": "gguf differential",
    "dsd_engine/pytorch/": "core sessions audits",
    "dsd_engine/chat/template_process.py": "core sessions agents gguf weights",
    "dsd_engine/chat/": "core sessions agents",
    "dsd_engine/chat/given_template.py": "core sessions agents gguf weights",
    "dsd_engine/chat/sandbox.py": "core sessions agents gguf weights",
    "dsd_core/cli/": "commands home windows",
    "dsd_core/speculation/": "core sessions simulation failover",
    "dsd_core/speculation/sampling/": "core sessions audits",
    "dsd_core/speculation/audit": "core sessions audits",
    "dsd_engine/weights/gguf/": "core gguf weights images",
    "dsd_engine/weights/gguf/looped_layers.py": "core gguf depth",
    "dsd_engine/grammar/": "grammars sessions",
    "dsd_core/local_state/": "commands home week releases",
    "dsd_engine/weights/hub/": "core commands weights",
    "dsd_core/membership/": "core simulation home",
    "dsd_engine/model/": "core sessions gguf",
    "dsd_engine/model/load_attempt.py": "core gguf cuda depth weights",
    "dsd_core/network/": "core failover load nat home releases",
    "dsd_core/planning/": "core simulation home",
    "dsd_core/planning/memory/": "core cuda depth",
    "dsd_core/planning/switch/": "core simulation weights week",
    "dsd_core/prefix_cache/": "sessions simulation gguf",
    "dsd_core/reporting/": "core commands nat home",
    "dsd_engine/weights/retention/": "load weights week",
    "dsd_engine/weights/sharing/": "weights week",
    "dsd_core/system/piped_process.py": "gguf cuda depth windows",
    "dsd_core/system/shell.py": "core commands home windows",
    "dsd_core/system/windows/": "windows",
    "dsd_core/wire/": "core sessions home",
    "dsd_client/": "sessions commands releases",
    "dsd_client/chat/": "core sessions grammars clients agents differential",
    "dsd_client/documents/": "sessions commands web",
    "dsd_client/drafters/": "sessions gguf",
    "dsd_client/embeddings/": "sessions differential",
    "dsd_client/gateway/": "sessions openapi clients agents differential",
    "dsd_client/gateway/chats/": "sessions web",
    "dsd_client/gateway/models/": "sessions weights week",
    "dsd_client/gateway/static/": "web",
    "dsd_client/gateway/web/": "sessions web",
    "dsd_client/images/": "images",
    "dsd_client/peers/": "sessions simulation failover nat",
    "dsd_client/session/": "sessions simulation failover audits home",
    "dsd_node/": "commands simulation failover home",
    "dsd_node/forecast/": "commands depth",
    "dsd_node/shortage.py": "depth",
    "dsd_node/llama_setup/": "install depth",
    "dsd_node/limits/": "core simulation load",
    "dsd_node/membership/": "simulation home nat",
    "dsd_node/reachability/": "nat home",
    "dsd_node/relay/": "nat",
    "dsd_node/rpc/": "sessions simulation load",
    "dsd_node/sharing/": "weights week",
    "dsd_node/stage/": "sessions simulation gguf depth load",
    "dsd_node/switching/": "simulation weights week",
    "dsd_node/uplink/": "core failover nat",
    "dsd_launcher/": "commands home week",
    "dsd_launcher/agents/": "agents",
    "dsd_launcher/context_advice.py": "commands depth install",
    "dsd_launcher/upgrade/": "install",
    "dsd_training/": "gguf",
    "proto/": "core sessions home",
    "benchmarks/": "benchmarks",
    "benchmarks/serving/expert_cache.py": "depth",
    "testbed/": "benchmarks core home weights images",
    "testbed/emulation/": "benchmarks core gguf nat",
    "testbed/emulation/cuda/": "cuda",
    "testbed/emulation/virtual_gpu/": "cuda depth",
    "testbed/emulation/virtual_gpu/backend/ggml_abi.h": "depth benchmarks",
    "testbed/emulation/wine.py": "windows",
    "testbed/simulation/": "simulation sessions",
    "tests/zygote": EVERY_GROUP,
    "tests/faults/windows/smoke/": "windows",
    "docs/": "commands",
    "docs/HTTP.md": "commands differential",
    "docs/INSTALL.md": "commands install",
    "docs/MEMORY.md": "commands depth",
    "docs/PYTHON.md": "commands install",
    "docs/SWARMS.md": "nat",
    "examples/": "commands",
    "examples/kaggle.ipynb": "install",
    "deploy/": "commands",
    "Dockerfile": "commands install",
    ".dockerignore": "install",
    "docker-compose.": "commands install",
    "README.md": "commands install",
    "BENCHMARKS.md": "benchmarks",
    "install.": "install",
    "without-torch.txt": "install",
    "constraints.txt": EVERY_GROUP,
    "pyproject.toml": "install commands",
}
"""The groups that are likeliest to notice a fault, by the start of its file's path. The longest match counts. No table can be
complete, so each version runs every group once."""


class Change:
    """Changed paths. They touch the groups that the table names for them, and the test files that use one of them."""

    def __init__(self, paths: Iterable[str], root: Path = ROOT) -> None:
        self._paths, self._root = list(paths), root

    @cached_property
    def groups(self) -> set[str]:
        starts = (max((start for start in TOUCHED if path.startswith(start)), key=len, default=None) for path in self._paths)
        return {group for start in starts if start for group in TOUCHED[start].split()}

    @cached_property
    def test_files(self) -> set[Path]:
        return tests_using([Path(path) for path in self._paths if path.startswith(SUPPORT_FOLDERS)], self._root)

    @property
    def has_product_code(self) -> bool:
        """Whether it changes the product or its pins. That may repair a test in any group, whatever the table says."""
        return any(path.startswith(PRODUCT) and not path.endswith(".md") for path in self._paths)

    def touches(self, file_or_folder: str, group: str) -> bool:
        return group in self.groups or any(test.is_relative_to(file_or_folder) for test in self.test_files)


def touched_groups(paths: Iterable[str]) -> list[str]:
    """Return the groups to run for changed files, in the order of `make faults`."""
    change = Change(paths)
    touched = change.groups.union(*(groups_of(ROOT / test) for test in change.test_files))
    return [group for group in GROUPS if group in touched]


def changed_files(base: str, repository: Path = ROOT) -> list[str]:
    """Return the paths that differ from the commit where this branch left `base`. A moved file counts at both places."""
    commands = ["diff", "--name-only", "--no-renames", "--merge-base", base], ["ls-files", "--others", "--exclude-standard"]
    outputs = [subprocess.check_output(["git", *command], cwd=repository, text=True) for command in commands]
    return "".join(outputs).splitlines()


if __name__ == "__main__":
    try:
        print(*touched_groups(changed_files(sys.argv[1] if sys.argv[1:] else "main")))
    except subprocess.CalledProcessError:
        sys.exit("git cannot compare with that commit; name another, as in `make changed BASE=origin/main`")
