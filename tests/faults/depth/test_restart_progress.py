"""A node whose layers are on the disk reports how they get into memory."""

import json

from dsd_core.address import Address
from dsd_node import node_status
from dsd_node.commands import start
from dsd_node.node_config import NodeConfig
from dsd_node.placement.serving_plan import ServingPlan
from testbed.emulation.virtual_gpu.machine import pc
from tests.virtual_gpu import Planned


def test_a_load_reports_its_progress_and_the_restart_of_its_worker_does_not(rig, monkeypatch, capsys):
    monkeypatch.setattr(node_status, "PROGRESS_SECONDS", 0.0)
    status = node_status.NodeStatus(NodeConfig("model", None, Address("127.0.0.1", 0), json=True, wait=True))
    with rig.machine(pc(24)).entered():
        model = Planned(rig.model("Qwen3-8B", layers=8))
        runtime = model.runtime()
        span = start._load(ServingPlan(model.source, runtime, runtime.size(512), 1 << 40), range(8), status)
        events = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
        span.context.worker.end("the test kills it")
        span.reserve(10)
        span.close()
    read = [event["loaded_bytes"] / event["total_bytes"] for event in events if event["event"] == "reading"]
    assert (read, read[-1]) == (sorted(set(read)), 1)
    assert len(read) > 10
    assert capsys.readouterr().out == ""
