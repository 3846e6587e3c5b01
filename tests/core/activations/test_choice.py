"""The format of a link, by its bandwidth, the stages' speed and the weights' type."""

import pytest

from dsd_core.activations.choice import coarsest_format, likely_bandwidth, link_format, link_row_bytes, weight_bits
from dsd_core.activations.formats import Activations
from dsd_core.wire.hidden import DType
from dsd_engine.weights.gguf.quantisation import FILE_TYPES

MBIT = 125_000


def chosen(mbits, round_trip=0.05, row_seconds=0.001, width=8192, floor=Activations.ROT4):
    return link_format(likely_bandwidth(mbits and mbits * MBIT, round_trip), width, DType.FLOAT32, floor, row_seconds)


@pytest.mark.parametrize(
    ("mbits", "expected"), [(2, "rot4"), (20, "rot4"), (90, "rot5"), (110, "rot6"), (150, "rot8"), (300, "bf16"), (500, "fp32")]
)
def test_a_link_gets_the_most_precise_format_that_keeps_up(mbits, expected):
    assert chosen(mbits) == expected


def test_slow_stages_need_no_compression():
    assert chosen(20, row_seconds=0.03) == "fp32"


@pytest.mark.parametrize(("mbits", "expected"), [(None, "fp32"), (1000, "fp32"), (100, "fp32"), (10, "rot4")])
def test_a_lan_stays_uncompressed_unless_it_is_as_slow_as_an_uplink(mbits, expected):
    assert chosen(mbits, round_trip=0.003) == expected


def test_an_unmeasured_distant_link_counts_as_a_home_uplink():
    assert chosen(None) == chosen(20)


def test_no_format_is_chosen_that_padding_makes_larger_than_a_precise_one():
    assert chosen(0.001, width=8) == "bf16"


@pytest.mark.parametrize(
    ("quantisation", "hops", "expected"),
    [
        ("Q4_K_M", 2, "rot4"), ("Q4_K_M", 3, "rot5"), ("Q4_K_M", 8, "rot5"), ("Q4_K_M", 9, "rot6"), ("MXFP4", 1, "rot4"),
        ("IQ2_XS", 9, "rot4"), ("Q5_K_M", 1, "rot5"), ("Q6_K", 1, "rot6"), ("Q6_K", 3, "rot8"), ("Q8_0", 3, "rot8"),
        ("Q8_0", 9, "bf16"), ("F16", 1, "rot8"), ("BF16", 1, "rot8"), ("", 8, "rot8"), ("", 9, "bf16"), ("F32", 1, "fp32"),
        ("new", 1, "fp32"),
    ],
)  # fmt: skip
def test_the_floor_follows_the_weights_and_the_number_of_slow_hops(quantisation, hops, expected):
    assert chosen(1, floor=coarsest_format(weight_bits(quantisation, 8192), hops)) == expected


@pytest.mark.parametrize(("hidden_size", "uncompressed"), [(576, {"F32"}), (256, {"F32", "F16", "BF16", ""})])
def test_only_fp32_weights_and_narrow_unquantised_ones_allow_no_compression(hidden_size, uncompressed):
    assert {name for name in ("", *FILE_TYPES.values()) if not weight_bits(name, hidden_size)} == uncompressed


@pytest.mark.parametrize(("setting", "nbytes"), [("auto", 4352), ("", 4352), ("exact", 32768), ("fp32", 32768), ("rot8", 8448)])
def test_planning_respects_a_nodes_setting(setting, nbytes):
    assert link_row_bytes(8192, "Q4_K_M", 20 * MBIT, 0.05, 0.001, setting=setting) == nbytes
