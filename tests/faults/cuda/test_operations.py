"""The emulated card passes llama.cpp's `test-backend-ops` for every operation in the graphs of DSD's families.

That program has 24,000 cases, which would take days. So each kind of kernel gets a few of its small ones.
"""

import csv
import json
import math
import os
import re
import subprocess
from collections import defaultdict
from random import Random

import pytest

from dsd_engine.llama_cpp.native import library
from testbed.emulation.cuda.build import CACHE_TYPES
from testbed.emulation.cuda.translation import HEAD_SIZES, WEIGHT_TYPES
from tests.engine.weights.gguf.tiny_models import HEAD_SIZE_VARIABLE
from tests.faults.cuda.cuda_build import backend_tests
from tests.faults.gguf.source_build import compiled_library
from tests.faults.gguf.test_newer_release import python

VIEWS = {"NONE", "VIEW", "RESHAPE", "PERMUTE", "TRANSPOSE"}
BUILT_TYPES = {"F32", "F16", "BF16", "I32", "I64", *WEIGHT_TYPES}
PROJECTOR_HEAD_SIZE = 72
"""A projector has no KV cache to quantise."""
PARAMETER = re.compile(r"(\w+)=(\[[^\]]*\]|[^,]*)")
NO_SIZES = "n_ctx", "n_ctx_orig", "n_dims", "mode", "hsv", "per", "permute", "perm", "permute_src", "permute_dst"
CASES_PER_KIND, SMALL, FEW_ROWS = 3, 1 << 18, 8
"""A case is small if the product of its sizes is. Products and attention have other kernels for more than a few rows."""


@pytest.fixture(scope="module")
def operations(real_head_size, tmp_path_factory):
    """The operations come from the CPU's graphs, since CUDA lacks some fused operations at a tiny model's sizes."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(library.VARIABLE, str(compiled_library()))
        patch.delenv(HEAD_SIZE_VARIABLE)  # Some families take no other size.
        survey = python("-m", "tests.faults.gguf.pass_counts_process", "cpu", tmp_path_factory.mktemp("models"))
    families = json.loads(survey.stdout)
    return {operation for found in families.values() for operation in found["operations"]} - VIEWS


def run_program(backend, *arguments):
    """Return a row for each case that the card supports."""
    command = [backend_tests(), *arguments, "-b", "CUDA0", "--output", "csv"]
    environment = os.environ | {"LD_PRELOAD": str(backend), "OMP_THREAD_LIMIT": "1"}  # Further threads would only spin.
    done = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout[-1000:] + done.stderr[-2000:]
    return [row for row in csv.DictReader(done.stdout.splitlines()) if row["supported"] == "1"]


def types_of(parameters):
    return tuple(value.upper() for name, value in parameters.items() if name.startswith("type"))


def is_built(operation, parameters):
    types = types_of(parameters)
    if operation != "FLASH_ATTN_EXT":
        return BUILT_TYPES.issuperset(types)
    head_sizes = {int(value) for name, value in parameters.items() if name.startswith("hs")}
    cache_types = ["F16"] if head_sizes == {PROJECTOR_HEAD_SIZE} else CACHE_TYPES
    return head_sizes in [{size} for size in HEAD_SIZES] and set(types) in [{each} for each in cache_types]


def size_of(parameters):
    sizes = ",".join(value for name, value in parameters.items() if name not in NO_SIZES)
    return math.prod(max(1, int(number)) for number in re.findall(r"(?<![\w.])\d+(?![\w.])", sizes))


def choose_cases(listed, operations):
    """Return the names of some small cases for each operation, type, head size, and number of rows."""
    kinds, chosen = defaultdict(dict), []
    for row in listed:
        operation, parameters = row["op_name"], dict(PARAMETER.findall(row["op_params"]))
        has_reference = parameters.get("skip", "0") == "0"  # The CPU cannot skip experts.
        if operation in operations and has_reference and is_built(operation, parameters):
            has_few_rows = int(parameters.get("n", parameters.get("nb", 1))) <= FEW_ROWS
            kind = operation, types_of(parameters)[:1], parameters.get("hsk"), has_few_rows
            kinds[kind][f"{operation}({row['op_params']})"] = size_of(parameters)
    for sizes in kinds.values():
        small = [case for case, size in sizes.items() if size <= SMALL] or [min(sizes, key=sizes.get)]
        chosen += Random(0).sample(small, min(CASES_PER_KIND, len(small)))
    return chosen


def test_each_operation_of_the_families_agrees_with_the_cpu(backend, operations):
    cases = choose_cases(run_program(backend, "support"), operations)
    results = run_program(backend, "test", "-o", ",".join(cases))
    print(f"{len(results)} cases of {len(operations)} operations")
    assert [row for row in results if row["error_message"]] == []
    assert len(results) > 0.9 * len(cases), "the CPU, as the reference, lacks only a few cases"
    assert {row["op_name"] for row in results} == operations
    assert {"MUL_MAT", "MUL_MAT_ID", "FLASH_ATTN_EXT", "GATED_DELTA_NET"} < operations
