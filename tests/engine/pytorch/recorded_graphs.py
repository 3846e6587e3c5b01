"""A stand-in for CUDA graphs on the CPU. It records a capture's operators, and replays them on the same tensors.

Like CUDA, it keeps the arguments that Python gave, and refuses a capture that reads a value back or uploads one, which
then cannot be ended either. Like PyTorch, it frees a stream's workspace with any of its graphs.
"""

from collections import Counter
from contextlib import contextmanager
from itertools import cycle

import torch
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes, _get_current_dispatch_mode
from torch.utils._pytree import tree_leaves

from dsd_engine.pytorch import decoder, fast_paths, graph_plan

NEEDS_THE_HOST = {"_local_scalar_dense", "item", "is_nonzero", "nonzero", "equal", "masked_select", "_grouped_mm", "lift_fresh"}
CALLS = Counter()
POOL_STREAMS = 8


def tensors_of(value):
    return [leaf for leaf in tree_leaves(value) if isinstance(leaf, torch.Tensor)]


def memory_of(tensor):
    return tensor.untyped_storage().data_ptr()


class Stream:
    current = None

    def __init__(self):
        self.workspace = 0
        """The number changes whenever the workspace is freed."""

    def wait_stream(self, other):
        pass

    @contextmanager
    def entered(self):
        Stream.current = self
        yield


class RecordedGraph(TorchDispatchMode):
    """Has the methods of `torch.cuda.CUDAGraph`."""

    def __init__(self):
        super().__init__()
        self.steps, self.is_invalid = [], False
        self.stream, self.workspace = Stream.current, Stream.current.workspace

    def __del__(self):
        self.stream.workspace += 1

    def capture_begin(self, pool, capture_error_mode):
        self.__enter__()

    def capture_end(self):
        if _get_current_dispatch_mode() is not self:
            raise RuntimeError("CUDA error: the stream is not capturing")
        self.__exit__(None, None, None)
        if self.is_invalid:
            raise RuntimeError("CUDA error: operation failed due to a previous error during capture")

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        if operator.overloadpacket.__name__ in NEEDS_THE_HOST:
            self.is_invalid = True
            raise RuntimeError(f"CUDA error: operation not permitted when stream is capturing ({operator})")
        result = operator(*args, **kwargs)
        given = set(map(memory_of, tensors_of((args, kwargs))))
        if operator._schema.is_mutable or any(memory_of(each) not in given for each in tensors_of(result)):
            self.steps.append((operator, args, kwargs, [] if operator._schema.is_mutable else tensors_of(result)))
        return result

    def replay(self):
        assert self.workspace == self.stream.workspace, "the graph reads freed memory"
        CALLS["replay"] += 1
        with _disable_current_modes():
            for operator, args, kwargs, results in self.steps:
                for kept, new in zip(results, tensors_of(operator(*args, **kwargs)), strict=False):
                    kept.copy_(new)

    def poison(self):
        """Fill the floats that the graph computes with NaN, as another graph of its pool or another session may leave them."""
        for *_, results in self.steps:
            for each in results:
                if each.is_floating_point():
                    each.fill_(torch.nan)


def is_capturing():
    return isinstance(_get_current_dispatch_mode(), RecordedGraph)


def install(monkeypatch):
    """Make spans on the CPU load as on CUDA: with graphs, fused norms, and a GPU's kernels for experts."""
    streams = cycle([Stream() for _ in range(POOL_STREAMS)])
    monkeypatch.setattr(graph_plan, "has_graphs", lambda device: True)
    monkeypatch.setattr(fast_paths, "has_fused_norm", lambda device: True)
    monkeypatch.setattr(decoder, "experts_implementation", lambda device: decoder.experts.register())
    monkeypatch.setattr(torch.cuda, "CUDAGraph", RecordedGraph)
    monkeypatch.setattr(torch.cuda, "Stream", lambda device: next(streams))
    monkeypatch.setattr(torch.cuda, "current_stream", lambda device: None)
    monkeypatch.setattr(torch.cuda, "stream", Stream.entered)
    monkeypatch.setattr(torch.cuda, "memory_snapshot", list)
    monkeypatch.setattr(torch.cuda, "graph_pool_handle", object)


class _CountedCalls(TorchDispatchMode):
    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        result = operator(*args, **kwargs or {})
        given = set(map(memory_of, tensors_of((args, kwargs))))
        is_view = tensors_of(result) and not operator._schema.is_mutable and given >= set(map(memory_of, tensors_of(result)))
        CALLS["view" if is_view else operator.overloadpacket.__name__] += 1
        return result


@contextmanager
def counted_calls():
    """Count the calls from Python by name: operators, all views as `view`, and each replay as one `replay`."""
    CALLS.clear()
    with _CountedCalls():
        yield CALLS
