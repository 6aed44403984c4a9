"""Stand-ins for the functions of torch that take or return a device. Its C++ code only ever sees the CPU."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any

import pytest
import torch
from torch import Tensor, UntypedStorage
from torch.utils._device import _device_constructors

from tests.emulated_gpu import streams
from tests.emulated_gpu.host_reads import note_read
from tests.emulated_gpu.memory import CPU, find_gpu, find_storage, locate, place, placing_on, resolve
from tests.emulated_gpu.operators import list_tensors

BACKWARD_PASSES: list[str] = []
"""An entry for each backward pass on a GPU since `install`."""

_FACTORIES = (
    "arange empty empty_strided eye full linspace logspace ones rand randint randn randperm scalar_tensor tril_indices"
    " triu_indices zeros"
)
_FROM_TENSOR = "empty_like full_like ones_like rand_like randint_like randn_like zeros_like sparse_coo_tensor"
_METHODS = "new_empty new_empty_strided new_full new_ones new_zeros"
_Base = torch._C.TensorBase
_parse = torch._C._nn._parse_to
_make_wrapper = Tensor._make_wrapper_subclass


def _make_property(get: Callable[[Tensor], Any]) -> property:
    """Return a property that a subclass's `__torch_function__` may answer, as those of torch."""

    def answer(self: Tensor) -> Any:
        if type(self) is not Tensor and torch.overrides.has_torch_function_unary(self):
            return torch.overrides.handle_torch_function(made.__get__, (self,), self)
        with torch._C.DisableTorchFunction():
            return get(self)

    made = property(answer)
    return made


def _after_overrides(function: Callable[..., Any]) -> Callable[..., Any]:
    """Let a subclass's `__torch_function__` see the call first, and with its own arguments, as it does in torch."""

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        if args and isinstance(args[0], Tensor) and torch.overrides.has_torch_function_unary(args[0]):
            return torch.overrides.handle_torch_function(call, args[:1], *args, **kwargs)
        return function(*args, **kwargs)

    return call


def _parse_to(*args: Any, **kwargs: Any) -> Any:
    """Parse the arguments of `to`, in which a number is a GPU."""
    if args and isinstance(args[0], Tensor):
        args = (args[0].device, args[0].dtype, *args[1:])
    if args and type(args[0]) is int:
        args = (resolve(args[0]), *args[1:])
    if type(kwargs.get("device")) is int:
        kwargs["device"] = resolve(kwargs["device"])
    return _parse(*args, **kwargs)


@_after_overrides
def _move(self: Tensor, *args: Any, copy: bool = False, **kwargs: Any) -> Tensor:
    """Stand in for `Tensor.to`."""
    device, dtype, non_blocking, memory_format = _parse_to(*args, **kwargs)
    settings = {"dtype": dtype or self.dtype}
    if memory_format is not None:
        settings["memory_format"] = memory_format
    source = self.device
    target = resolve(device or source)
    if target == source:
        return _Base.to(self, copy=copy, **settings)
    if target.type not in ("cpu", "cuda"):
        return _Base.to(self, target, **settings)
    if source.type == "meta":
        raise NotImplementedError("Cannot copy out of meta tensor; no data!")
    with placing_on(target):
        moved = _Base.to(self, copy=True, non_blocking=non_blocking, **settings)
    if moved.grad_fn is not None:
        moved.grad_fn.register_hook(lambda gradients, _: tuple(_move_gradient(each, source) for each in gradients))
    return moved


def _move_gradient(gradient: Tensor | None, device: torch.device) -> Tensor | None:
    return None if gradient is None else gradient.to(device)


def _wrap_factory(make: Callable[..., Tensor], default: torch.device | None) -> Callable[..., Tensor]:
    """Let a function make tensors on GPUs. Without a device, it uses `default`, or for None that of its argument."""

    @wraps(make)
    def factory(*args: Any, **kwargs: Any) -> Tensor:
        is_pinned = kwargs.pop("pin_memory", False)
        target = default
        if kwargs.get("device") is not None:
            target = resolve(kwargs["device"])
            if target.type not in ("cpu", "cuda"):
                return make(*args, **kwargs)
            kwargs["device"] = CPU
        elif kwargs.get("out") is not None or target is None:
            return make(*args, **kwargs)
        with placing_on(target):
            made = make(*args, **kwargs)
        if is_pinned:
            find_storage(made).is_page_locked = True
        return made

    return _after_overrides(factory)


def _wrap_conversion(convert: Callable[..., Tensor]) -> Callable[..., Tensor]:
    """Let a function such as `torch.tensor` put data on GPUs."""

    @wraps(convert)
    def conversion(data: Any, *args: Any, device: Any = None, **kwargs: Any) -> Tensor:
        if device is None:
            return convert(data, *args, **kwargs)
        requires_grad = kwargs.pop("requires_grad", False)
        if not isinstance(data, Tensor):
            kwargs["device"] = CPU
        made = convert(data, *args, **kwargs).to(device)
        return made.requires_grad_() if requires_grad else made

    return conversion


def _new_tensor(self: Tensor, data: Any, dtype: Any = None, device: Any = None, **kwargs: Any) -> Tensor:
    return torch.tensor(data, dtype=dtype or self.dtype, device=device or self.device, **kwargs)


def _make_wrapper_subclass(*args: Any, **kwargs: Any) -> Tensor:
    """Make a wrapper such as a `DTensor`, which has the device of the tensor within."""
    if torch.device(kwargs.get("device") or CPU).type == "cuda":
        kwargs["device"] = CPU
    return _make_wrapper(*args, **kwargs)


def _pin(self: Tensor, device: Any = None) -> Tensor:
    if self.is_cuda:
        raise RuntimeError("cannot pin a CUDA tensor: only dense CPU tensors can be pinned")
    if self.is_pinned():
        return self
    pinned = self.clone()
    find_storage(pinned).is_page_locked = True
    return pinned


def _to_numpy(self: Tensor, *, force: bool = False) -> Any:
    if self.is_cuda and not force:
        raise TypeError(f"can't convert {self.device} device type tensor to numpy")
    return _Base.numpy(self.cpu(), force=force)


@_after_overrides
def _to_list(self: Tensor) -> Any:
    if self.is_cuda:
        note_read("tolist")
        streams.get_current(self.device).synchronize("tolist")
    return _Base.tolist(self)


def _clone_storage(self: UntypedStorage) -> UntypedStorage:
    """Copy a storage on its device, for `copy.deepcopy`."""
    return _copy_storage(self, locate(self))


def _copy_storage(storage: UntypedStorage, device: torch.device | None) -> UntypedStorage:
    copied = UntypedStorage(storage.nbytes(), device=storage.device)
    place(copied, device)
    return copied.copy_(storage)


def _tag_storage(storage: UntypedStorage) -> str | None:
    """Return the GPU that `torch.save` records, and to which `torch.load` returns the storage."""
    device = locate(storage)
    return None if device in (None, CPU) else str(device)


def _restore_storage(storage: UntypedStorage, location: str) -> UntypedStorage | None:
    return _copy_storage(storage, resolve(location)) if location.startswith("cuda") else None


def _set_gradient(self: Tensor, gradient: Tensor | None) -> None:
    if gradient is not None and find_gpu(gradient) != find_gpu(self):
        raise RuntimeError(f"attempting to assign a gradient on {gradient.device} to a tensor on {self.device}")
    _Base.grad.__set__(self, gradient)


def _group_by_device_and_dtype(lists: list[list[Any]], with_indices: bool = False) -> dict[Any, Any]:
    """Group the arguments of `foreach` operators by the device and dtype of the first list."""
    rows: dict[Any, list[int]] = {}
    for row, tensor in enumerate(lists[0]):
        rows.setdefault((tensor.device, tensor.dtype), []).append(row)
    groups = {}
    for key, chosen in rows.items():
        parts = [[each[row] for row in chosen if each] for each in lists]
        groups[key] = (parts, chosen if with_indices else [])
    return groups


def _count_backward(run: Callable[..., Any]) -> Callable[..., Any]:
    def run_backward(outputs: Any, *args: Any, **kwargs: Any) -> Any:
        if any(each.is_cuda for each in list_tensors(outputs)):
            BACKWARD_PASSES.append("backward")
        return run(outputs, *args, **kwargs)

    return run_backward


def install(patch: pytest.MonkeyPatch) -> None:
    _device_constructors()  # cached: with the stand-ins in it, `torch.device("meta")` would have no effect any more
    for name in _FACTORIES.split():
        patch.setattr(torch, name, _wrap_factory(getattr(torch, name), CPU))
    for name in _FROM_TENSOR.split():
        patch.setattr(torch, name, _wrap_factory(getattr(torch, name), None))
    for name in _METHODS.split():
        patch.setattr(Tensor, name, _wrap_factory(getattr(Tensor, name), None))
    for name in ("tensor", "as_tensor", "asarray"):
        patch.setattr(torch, name, _wrap_conversion(getattr(torch, name)))
    members = {
        "device": _make_property(lambda self: find_gpu(self) or _Base.device.__get__(self)),
        "is_cuda": _make_property(lambda self: find_gpu(self) is not None),
        "is_cpu": _make_property(lambda self: self.device.type == "cpu"),
        "grad": property(_Base.grad.__get__, _set_gradient, _Base.grad.__delete__),
        "get_device": lambda self: getattr(find_gpu(self), "index", -1),
        "to": _move,
        "cpu": lambda self, **kwargs: self.to(CPU, **kwargs),
        "cuda": lambda self, device=None, non_blocking=False: self.to(resolve(device)),
        "type_as": lambda self, other: self.to(other),
        "new_tensor": _new_tensor,
        "numpy": _to_numpy,
        "tolist": _to_list,
        "pin_memory": _pin,
        "is_pinned": lambda self: hasattr(find_storage(self), "is_page_locked"),
        "record_stream": lambda self, stream: None,
        "_make_wrapper_subclass": staticmethod(_make_wrapper_subclass),
    }
    for name, member in members.items():
        patch.setattr(Tensor, name, member)
    patch.setattr(UntypedStorage, "clone", _clone_storage)
    patch.setattr(torch._C._nn, "_parse_to", _parse_to)
    patch.setattr(torch._C, "_group_tensors_by_device_and_dtype", _group_by_device_and_dtype)
    patch.setattr(torch.autograd, "_engine_run_backward", _count_backward(torch.autograd._engine_run_backward))
    locations = [(0, _tag_storage, _restore_storage), *torch.serialization._package_registry]
    patch.setattr(torch.serialization, "_package_registry", locations)
