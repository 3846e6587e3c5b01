"""Imports among the hub client, the model interface and the backends. Lazy and type-only imports count."""

from graphlib import TopologicalSorter

from tests.test_layers import imported, modules, packages_of

TORCH_BACKEND = {"dsd_core.model.source", "dsd_core.model.stored_model"}
INDEPENDENT = [
    "model.hub", "model.repository", "model.download", "model.checksums", "model.names", "model.nearest", "model.weight_header",
    "model.tokenizer", "model.interface", "model.drafter", "model.token_classes", "gguf.hub", "gguf.source",
]  # fmt: skip


def test_there_is_no_cycle_and_the_hub_client_needs_no_torch_backend():
    paths = [path for package in ("model", "gguf", "llama") for path in modules(f"dsd_core/{package}")]
    by_name = {f"{packages_of(path)}.{path.stem}": path for path in paths}
    graph = {}
    for module, path in by_name.items():
        names = set(imported(path.read_text("utf-8"), packages_of(path)))
        graph[module] = (names | {name.rpartition(".")[0] for name in names}) & by_name.keys()
    reached = {}
    for module in TopologicalSorter(graph).static_order():  # raises CycleError
        reached[module] = graph[module].union(*(reached[other] for other in graph[module]))
    assert reached["dsd_core.model.find"] >= TORCH_BACKEND
    assert [name for name in INDEPENDENT if reached[f"dsd_core.{name}"] & TORCH_BACKEND] == []
