"""The long tests that get the markers `release` and `ci`, which `make release` and `.ci/run` select.

Each entry names a group, and the starts of the ids of its tests below `tests/`. The tests begin in this order, so the longest
files of a list come first. Both lists are bound by time: after adding to one, time a whole run on two idle cores.
"""

import pytest

FOLDER = "tests/"
WHOLE = ("",)
"""Every id starts with the empty text."""

Gate = tuple[tuple[str, tuple[str, ...]], ...]

RELEASE: Gate = (
    ("simulation", WHOLE),
    ("failover", (
        "faults/test_failover.py", "faults/test_bootstrap_loss.py", "faults/test_scoring.py", "faults/test_slow_stage.py",
        "node/", "test_zygote.py",
    )),
    ("install", ("faults/install/test_installer.py", "faults/install/test_first_steps.py")),
    ("releases", WHOLE),
    ("week", ("end_to_end/",)),
    ("differential", WHOLE),
    ("nat", ("faults/nat/test_club_recipes.py::test_a_paused_founder",)),
    ("gguf", ("faults/gguf/test_exactness.py", "faults/gguf/test_smollm2.py", "engine/llama_cpp/")),
    ("depth", (
        "faults/depth/test_memory_limits.py", "faults/depth/test_virtual_gpu.py", "faults/depth/test_planned_memory.py",
        "faults/depth/test_hybrid_turns.py", "faults/depth/test_failed_passes.py", "faults/depth/test_other_processes.py",
        "faults/depth/test_converted_cells.py", "faults/depth/test_head_prefill.py", "faults/depth/test_audits.py",
        "faults/depth/test_abandoned_load.py", "faults/depth/test_prefill_beside_decoding.py",
        "faults/depth/test_scattered_cells.py", "faults/depth/test_restart_progress.py",
    )),
    ("core", WHOLE),
    ("sessions", WHOLE),
    ("grammars", ("client/", "engine/", "fuzz/test_path_independence.py")),
    ("commands", ("client/chat_store/",)),
)  # fmt: skip
"""With `make test`, it must end within 60 minutes."""

CI: Gate = (
    ("simulation", ("simulation/test_random_runs.py::test_random_steps", "simulation/test_fault_pairs.py")),
    ("sessions", ("client/swarm/session/test_exactness.py",)),
)
"""With `make test` and its installs, it must end within 15 minutes. So it downloads and compiles nothing."""

TOO_LONG = (
    "simulation/test_invariants.py", "simulation/test_random_runs.py::test_a_seed_replays", "simulation/test_idle_club.py",
    "client/swarm/session/test_absence.py", "client/swarm/session/test_relaxation.py", "client/swarm/session/test_failover.py",
    "core/speculation/test_simulation.py::test_the_output_is_unchanged_while_replicas_rest", "node/stage/test_scans.py",
    "client/gateway/test_schema.py",
)  # fmt: skip
"""The tests that no gate takes from a whole group. The first two test only the rig, and the others take the most time."""

GATES = {"release": RELEASE, "ci": CI}


def position_in(gate: Gate, group: str, item: pytest.Item) -> int | None:
    """Return the index of the entry that names a test of `group`, or None if the gate leaves the test out."""
    test_id = item.nodeid.removeprefix(FOLDER)
    if test_id.startswith(TOO_LONG):
        return None
    positions = (index for index, (name, starts) in enumerate(gate) if name == group and test_id.startswith(starts))
    return next(positions, None)


def may_name(gate: Gate, file: str, groups: set[str]) -> bool:
    """Return whether a file with tests of `groups` is worth collecting for a gate. Its path begins with `tests/`."""
    paths = [start.partition("::")[0] for group, starts in gate if group in groups for start in starts]
    return any(file.removeprefix(FOLDER).startswith(path) for path in paths)
