"""A torch device that is not the CPU, in Python. It computes on the CPU, and refuses what a GPU refuses.

Its tensors cannot be mixed with the host's in an operator, nor be read as numpy arrays. Importing this registers the
device for the whole process, and autograd and `torch.accelerator` then count on it: import it in a process of its own.
"""

import torch
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend

_setup_privateuseone_for_python_backend("other")
DEVICE = torch.device("other:0")
aten = torch.ops.aten
#: Operators that take tensors of the host beside the device's, as on CUDA: copies, and indexing.
COPIES = (aten.copy_.default, aten._to_copy.default, aten.to.other)
INDEXING = (aten.index.Tensor, aten.index_put_.default, aten.index_put.default)
FACTORIES = (
    "empty.memory_format", "empty_strided", "arange", "arange.start", "arange.start_step", "zeros", "ones", "full",
    "eye", "scalar_tensor",
)  # fmt: skip


def tree_map(function, tree):
    """Like torch's own for operators' arguments, in a fraction of its time."""
    if isinstance(tree, list | tuple):
        return type(tree)([tree_map(function, each) for each in tree])
    if isinstance(tree, dict):
        return {name: tree_map(function, each) for name, each in tree.items()}
    return function(tree)


def tree_leaves(tree):
    leaves = []
    tree_map(leaves.append, tree)
    return leaves


class DeviceTensor(torch.Tensor):
    """Its numbers are in `host`."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    @staticmethod
    def __new__(cls, host):
        with torch.inference_mode(host.is_inference()):  # a view of a weight is no tensor of inference mode
            layout = {"strides": host.stride(), "storage_offset": host.storage_offset(), "dtype": host.dtype}
            tensor = torch.Tensor._make_wrapper_subclass(cls, host.shape, device=DEVICE, **layout)
        tensor.host = host
        return tensor

    def __repr__(self):
        return f"DeviceTensor({self.host})"

    def untyped_storage(self):
        return self.host.untyped_storage()

    def tolist(self):
        return self.host.tolist()

    @classmethod
    def __torch_dispatch__(cls, func, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        if func.has_kernel_for_dispatch_key(torch._C.DispatchKey.CompositeImplicitAutograd):
            return func._op_dk(torch._C.DispatchKey.CompositeImplicitAutograd, *args, **kwargs)
        checked = () if func in COPIES else (args[0], args[2:]) if func in INDEXING else (args, kwargs)
        if any(
            type(each) is not cls and isinstance(each, torch.Tensor) and each.dim() for each in tree_leaves(checked)
        ):
            raise RuntimeError(f"Expected all tensors to be on the same device, but {func} found {DEVICE} and cpu")
        return computed(func, args, kwargs)


def computed(func, args, kwargs):
    """The operator's result, on the device unless it was asked for on the CPU."""
    given = {id(each.host): each for each in tree_leaves((args, kwargs)) if isinstance(each, DeviceTensor)}
    stays = torch.device(kwargs.get("device") or DEVICE).type == DEVICE.type
    if "device" in kwargs:
        kwargs = {**kwargs, "device": "cpu"}
    hosts, options = tree_map(lambda each: each.host if isinstance(each, DeviceTensor) else each, (args, kwargs))
    found = func(*hosts, **options)
    if not stays or (func is aten.copy_.default and not isinstance(args[0], DeviceTensor)):
        return found

    def wrapped(each):
        if not isinstance(each, torch.Tensor):
            return each
        return given[id(each)] if id(each) in given and func._schema.is_mutable else DeviceTensor(each)

    return tree_map(wrapped, found)


def _copy_from(source, into, non_blocking=False):
    getattr(into, "host", into).copy_(getattr(source, "host", source))
    return into


_library = torch.library.Library("aten", "IMPL")
_library.impl("_copy_from", _copy_from, "PrivateUse1")
for _name in FACTORIES:
    _packet, _, _overload = _name.partition(".")
    _func = getattr(getattr(aten, _packet), _overload or "default")
    _library.impl(_name, lambda *args, _func=_func, **kwargs: computed(_func, args, kwargs), "PrivateUse1")
