"""The systemd units are valid, and the dashboard and the manual match the exported metrics."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from dsd_client.__main__ import cli as client_cli
from dsd_client.gateway.config import AdmissionConfig
from dsd_client.gateway.engine.admission import Admission
from dsd_client.gateway.engine.metrics import Metrics as GatewayMetrics
from dsd_core.errors import ModelNotFound, ModelUnavailable, NoPeers, StorageFull, UsageError
from dsd_core.system import data_dirs
from dsd_node.__main__ import cli
from dsd_node.metrics import Metrics as NodeMetrics

ROOT = Path(__file__).parents[2]
UNITS = {path.name: path.read_text() for path in sorted(ROOT.glob("deploy/*.service"))}
UNIT = UNITS["dsd-node.service"]


def measured(exposition: bytes) -> dict[str, set[str]]:
    """The names of what can be asked for, by metric; labels may not have been seen yet."""
    families = [each for each in text_string_to_metric_families(exposition.decode()) if not each.name.endswith("_created")]
    suffixes = {"counter": ["_total"], "gauge": [""], "histogram": ["_bucket", "_sum", "_count"]}
    return {family.name: {family.name + suffix for suffix in suffixes[family.type]} for family in families}


OF_NODES = {name: of_it for name, of_it in measured(NodeMetrics().exposition()).items() if name.startswith("dsd_")}
OF_GATEWAYS = measured(GatewayMetrics(Admission(AdmissionConfig())).exposition())


def test_the_dashboard_queries_only_exported_metrics_and_every_node_metric() -> None:
    panels = json.loads((ROOT / "deploy/grafana.json").read_text())["panels"]
    asked = [re.findall(r"\bdsd_\w+", target["expr"]) for panel in panels for target in panel["targets"]]
    names = {name for each in asked for name in each}
    assert names <= set().union(*OF_NODES.values(), *OF_GATEWAYS.values())
    assert [metric for metric, of_it in OF_NODES.items() if not names & of_it] == []


def test_the_manual_lists_exactly_the_exported_node_metrics() -> None:
    named = set(re.findall(r"`(dsd_node_\w+)`", (ROOT / "docs/OPERATIONS.md").read_text()))
    assert {name.removesuffix("_total") for name in named} == set(OF_NODES)


@pytest.mark.parametrize("unit", UNITS)
def test_each_unit_runs_a_valid_command_with_wait(unit: str) -> None:
    [command] = re.findall(r"^ExecStart=(.*)$", UNITS[unit], re.MULTILINE)
    program, name, *options = command.split()
    directory, _, executable = program.rpartition("/")
    assert directory == ("/opt/dsd/.venv/bin" if name == "relay" else "%h/.local/bin")
    context = {"dsd-node": cli, "dsd-client": client_cli}[executable].commands[name].make_context(name, options)
    assert context.params["wait"]


def test_the_nodes_unit_suits_the_installer_and_keeps_the_directory_with_the_saved_limits(monkeypatch) -> None:
    assert 'bin="$HOME/.local/bin"' in (ROOT / "install.sh").read_text()
    monkeypatch.delenv("XDG_DATA_HOME", raising=False)
    [writable] = re.findall(r"^ReadWritePaths=-%h/(.*)$", UNIT, re.MULTILINE)
    assert (data_dirs.of_node(4100).parent, "--data-dir" in UNIT) == (Path.home() / writable, False)


def test_the_unit_restarts_after_transient_errors_but_not_permanent_ones() -> None:
    [codes] = re.findall(r"^RestartPreventExitStatus=(.*)$", UNIT, re.MULTILINE)
    assert {ModelNotFound.exit_code, UsageError.exit_code} <= set(map(int, codes.split()))
    assert not {ModelUnavailable.exit_code, NoPeers.exit_code, StorageFull.exit_code} & set(map(int, codes.split()))


@pytest.mark.parametrize("name", UNITS)
def test_systemd_accepts_each_unit(tmp_path: Path, name: str) -> None:
    manager = "--system" if name == "dsd-relay.service" else "--user"
    if shutil.which("systemd-analyze") is None:
        pytest.skip("there is no systemd here")
    unit = tmp_path / name
    unit.write_text(re.sub(r"(?<=ExecStart=)\S+", sys.executable, UNITS[name]))
    command = ["systemd-analyze", "verify", manager, "--man=no", str(unit)]
    done = subprocess.run(command, env=os.environ | {"XDG_RUNTIME_DIR": str(tmp_path)}, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize("name", ["dsd-node.service", "dsd-gateway.service"])
def test_a_users_unit_asks_for_the_user_namespace_without_which_systemd_252_omits_its_sandbox(name: str) -> None:
    assert {"ProtectSystem=strict", "PrivateUsers=yes"} <= set(UNITS[name].splitlines())


def test_cudas_kernel_cache_lies_in_a_directory_that_the_sandbox_lets_the_node_write() -> None:
    [cache] = re.findall(r"^Environment=CUDA_CACHE_PATH=%C/(.*)$", UNIT, re.MULTILINE)
    assert cache in re.findall(r"^CacheDirectory=(.*)$", UNIT, re.MULTILINE)[0].split()


def test_stopping_the_service_spares_the_worker_during_the_drain() -> None:
    assert "KillMode=mixed" in UNIT.partition("[Service]")[2].partition("[Install]")[0].splitlines()
