"""The benchmark that measures the audit tolerance runs, and honest nodes stay within that tolerance."""

import json
from pathlib import Path

import pytest
import torch

from benchmarks.acceptance import margins
from dsd_core.speculation.audit import AUDIT_TOLERANCE_NATS, Severity
from dsd_engine.pytorch.model import resolve
from dsd_engine.weights import toy_model
from tests.scale import count

DEVICES = [("cpu", "cpu")] + ([("cuda", "cpu"), ("cpu", "cuda"), ("cuda", "cuda")] if torch.cuda.is_available() else [])


@pytest.mark.faults("benchmarks")
async def test_margins_benchmark_reports_the_largest_margin_and_the_tolerance(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    await margins.main(["--blocks", "100", "--dtypes", "bf16", "--out", str(tmp_path)])
    found, *_ = json.loads((tmp_path / "margins.json").read_text())
    assert found["dtype"] == "bfloat16"
    assert sum(found["blocks"].values()) >= 100
    assert found["tolerance"] == AUDIT_TOLERANCE_NATS["bfloat16"]
    assert found["most"] == max([0.0, *found["behind"]])
    assert "disagreements" in capsys.readouterr().out


def test_frames_cover_a_text_once() -> None:
    for frames in (margins._uneven(512, margins.Random(1)), margins._even(512)):
        assert [place for frame in frames for place in frame] == list(range(512))
    assert {len(frame) for frame in margins._uneven(10_000, margins.Random(2))} == set(range(1, 17))


@pytest.mark.faults("audits")
@pytest.mark.parametrize("devices", DEVICES)
@pytest.mark.parametrize("dtype", ["fp32", "bf16"])
def test_honest_blocks_differ_only_within_the_audit_tolerance(quiet: None, dtype: str, devices: tuple[str, str]) -> None:
    """No block is a mild or gross mismatch even before a third pipeline is asked, so no node would get a strike."""
    blocks = count(500, 6_000, 30_000) if dtype == "fp32" else count(500, 2_000, 30_000)  # Many CPUs emulate bf16, slowly.
    found = margins.measure(resolve(str(toy_model.TARGET)), dtype, blocks, devices=devices)
    print(found.dtype, found.devices, dict(found.blocks), f"{found.at_an_edge} choices at an edge of top-k or top-p")
    print(f"{found.differing} choices differ, by {max(found.behind):.3g} nats at most; d should be {found.calibrated:.3g}")
    assert set(found.blocks) == {Severity.TIE.name}
    assert found.calibrated <= found.tolerance
    assert found.differing or dtype == "fp32", "the machines computed alike, so nothing was tried"
