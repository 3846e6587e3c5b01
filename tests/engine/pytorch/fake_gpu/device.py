"""A PyTorch device named `fake`, which computes on the CPU but keeps a GPU's rules, and counts what a GPU would pay for.

It refuses mixed devices, `.numpy()` and, like MPS, float64. New memory holds NaN. It runs no CUDA or Metal kernel.
Importing this module registers the device for the whole process, so only `test_fake_gpu.py`'s child process does.
"""

from collections import Counter

import torch
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend

_setup_privateuseone_for_python_backend("fake")
DEVICE = torch.device("fake", 0)

counts = Counter()
"""The `operations` that the device has run, without views and allocations, and the `syncs` in which the host waited for it."""
hooks = []
"""Functions that get each operation's name and arguments before it runs. They may raise, or return a result in its place."""

TAKE_HOST_INDICES = {"index", "index_put_", "_index_put_impl_"}
SYNCS = {"_local_scalar_dense", "nonzero", "equal", "allclose", "masked_select", "_grouped_mm"}  # the last on GeForce cards
FREE = {"empty", "empty_like", "new_empty", "empty_strided", "_unsafe_view", "_local_scalar_dense"}


def map_tensors(function, value):
    if isinstance(value, list | tuple):
        return type(value)(map_tensors(function, part) for part in value)
    return function(value) if isinstance(value, torch.Tensor) else value


def on_host(value):
    return map_tensors(lambda tensor: getattr(tensor, "host", tensor), value)


class OnDevice(torch.Tensor):
    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, host):
        if host.dtype == torch.float64:
            raise TypeError("the device has no float64")
        with torch.inference_mode(False):
            layout = host.shape, host.stride(), host.storage_offset()
            self = cls._make_wrapper_subclass(cls, *layout, dtype=host.dtype, device=DEVICE)
        self.host = host
        return self

    def data_ptr(self):
        return self.host.data_ptr()

    def tolist(self):
        return self.cpu().tolist()

    @classmethod
    def __torch_dispatch__(cls, op, types, args=(), kwargs=None):
        name, kwargs, tensors = op.overloadpacket.__name__, dict(kwargs or {}), []
        composite = torch._C.DispatchKey.CompositeImplicitAutograd
        if name != "scaled_dot_product_attention" and torch._C._dispatch_has_kernel_for_dispatch_key(op.name(), composite):
            return op._op_dk(composite, *args, **kwargs)

        map_tensors(tensors.append, [args, *kwargs.values()])
        uploads = any(not isinstance(tensor, cls) and tensor.dim() for tensor in tensors)
        if uploads and not (name == "copy_" or (name in TAKE_HOST_INDICES and isinstance(args[0], cls))):
            raise RuntimeError(f"{name} expected all tensors to be on the same device")
        downloads = (kwargs.pop("device", None) or DEVICE).type == "cpu" or (name == "copy_" and not isinstance(args[0], cls))
        is_kernel = not (op.is_view or name in FREE)
        counts["syncs"] += downloads or name in SYNCS
        counts["operations"] += is_kernel and not (downloads or uploads)
        for hook in hooks if is_kernel else ():
            if (replaced := hook(name, on_host(args))) is not None:
                return cls(replaced)

        if name == "histc":  # CUDA's takes integers too.
            return cls(op(args[0].host.float(), *args[1:]).to(args[0].dtype))
        result = op(*on_host(args), **{key: on_host(value) for key, value in kwargs.items()})
        if op._schema.is_mutable:
            return kwargs.get("out", args[0])
        return result if downloads else map_tensors(cls, result)


def _factory(op):
    def make(*args, dtype=None, **_):
        host = op(*args, dtype=dtype)
        return OnDevice(host.fill_(torch.nan) if "empty" in op.name() and host.is_floating_point() else host)

    return make


_aten, _library = torch.ops.aten, torch.library.Library("aten", "IMPL")
_ARANGES = _aten.arange.default, _aten.arange.start, _aten.arange.start_step
for _op in (_aten.empty.memory_format, _aten.empty_strided.default, *_ARANGES):
    _library.impl(_op, _factory(_op), "PrivateUse1")
_dispatch = OnDevice.__torch_dispatch__
_library.impl("_copy_from", lambda old, new, *_: _dispatch(_aten.copy_.default, (), (new, old)), "PrivateUse1")
