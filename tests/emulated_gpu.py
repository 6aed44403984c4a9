"""A GPU made of CPU tensors, for tests where there is none.

Its tensors claim to be on `cuda:0`, and refuse what CUDA refuses: tensors of the CPU beside them, NumPy, generators of
the CPU. Collectives have NCCL's rules: `wait` returns before the GPU is done, a lost rank never shows, some types of
numbers are missing. Single messages between two ranks are refused, because their order could block both.

It knows nothing of speed, of CUDA's rounding, of the batching rules of `vmap`,
of Triton's kernels, or of copies that are still under way.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from operator import itemgetter
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils._device import _device_constructors
from torch.utils._pytree import tree_leaves, tree_map

from quorate.cli.commands import main
from quorate.core.prng import Rand
from quorate.runs.engines import processes
from quorate.tasks.models.frozen_weights import FrozenWeight
from tests.copies import copying

DEVICE = torch.device("cuda", 0)
CALLS: list[str] = []
"""The functions of `torch.cuda` that were called: a run on the CPU calls none."""
BACKWARD_PASSES: list[str] = []
"""An entry for each backward pass on the GPU since `install`."""

_FACTORIES = (
    "arange as_tensor empty empty_like eye full full_like linspace ones ones_like rand rand_like randint randn"
    " randn_like randperm scalar_tensor tensor zeros zeros_like"
)
_COLLECTIVES = "all_gather all_reduce all_to_all_single broadcast"
_BETWEEN_TWO = "isend irecv send recv"
_MOVES = ("copy_", "__set__", "_has_compatible_shallow_copy_type", "is_set_to", "backward")
_NO_SCALARS = ("cat", "stack", "equal", "matmul", "dot", "gather", "scatter_", "index_add_", "index_copy_")
_UNKNOWN_TO_NCCL = (torch.int16, torch.uint16, torch.uint32, torch.uint64)
_plain = torch._C.DisableTorchFunctionSubclass
_to, _module_to, _generator = Tensor.to, nn.Module.to, Rand.generator


class CudaGenerator(torch.Generator):
    """A random generator of the GPU."""


_default = CudaGenerator()
_switching = threading.RLock()  # two threads can deadlock in torch's `get_rng_state`


class CudaTensor(Tensor):
    """A tensor of the GPU."""

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs, name = dict(kwargs or {}), getattr(func, "__name__", "")
        if func in _PROPERTIES:
            return _PROPERTIES[func]
        if name in ("numpy", "__array__"):
            raise TypeError("can't convert cuda:0 device type tensor to numpy")
        _require_one_device(name, args, kwargs)
        if name in ("backward", "grad"):
            BACKWARD_PASSES.append(name)
        device = torch.device(kwargs.get("device") or DEVICE)
        if kwargs.get("device") is not None:
            kwargs["device"] = "cpu" if device.type == "cuda" else device
        with _plain(), _drawing(kwargs.get("generator")):
            if name == "__deepcopy__" and not isinstance(args[0], FrozenWeight):
                copy = args[1][id(args[0])] = _as_parameter(args[0].detach().clone(), args[0])
                return copy
            result = args[0].clone() if name == "cpu" else func(*args, **kwargs)
        return result if name == "cpu" or device.type != "cuda" else tree_map(on_gpu, result, is_leaf=_is_size)


_PROPERTIES = {
    Tensor.device.__get__: DEVICE,  # type: ignore[attr-defined]
    Tensor.is_cuda.__get__: True,  # type: ignore[attr-defined]
    Tensor.is_cpu.__get__: False,  # type: ignore[attr-defined]
}


class CudaFrozenWeight(CudaTensor, FrozenWeight):
    """A frozen weight of the GPU, whose encoded numbers stay where they are."""


def on_gpu(value: Any) -> Any:
    """Return a tensor as one of the GPU, without a copy; anything else as it is."""
    if type(value) is FrozenWeight:
        value.__class__ = CudaFrozenWeight
    return value.as_subclass(CudaTensor) if type(value) is Tensor else value


def _is_size(value: Any) -> bool:
    return isinstance(value, torch.Size)


def _as_parameter(tensor: Tensor, like: Tensor) -> Any:
    tensor.__class__, tensor._is_param = CudaTensor, getattr(like, "_is_param", False)  # type: ignore[attr-defined]
    return tensor.requires_grad_(like.requires_grad)


def _require_one_device(name: str, args: Any, kwargs: Any) -> None:
    """Refuse tensors on both devices, but for what CUDA takes: copies, single numbers, and indices on the CPU."""
    if name in _MOVES:
        return
    if name in ("__getitem__", "__setitem__"):
        on_gpu = isinstance(args[0], CudaTensor)  # its index may be on the CPU, but not what is written there
        given = [each for each in tree_leaves(args[2:] if on_gpu else args[1]) if isinstance(each, Tensor)]
        wrong = [each for each in given if isinstance(each, CudaTensor) != on_gpu]
    else:
        given = [each for each in tree_leaves((args, kwargs)) if isinstance(each, Tensor)]
        wrong = [each for each in given if not isinstance(each, CudaTensor) and each.device.type == "cpu"]
    if any(each.dim() or name in _NO_SCALARS for each in wrong):
        raise RuntimeError(f"Expected all tensors to be on the same device, but `{name}` got cuda:0 and cpu")


@contextmanager
def _drawing(generator: torch.Generator | None) -> Iterator[None]:
    """Draw random numbers from the GPU's own generator."""
    if generator is not None:
        _require_generator(generator, "cuda")
        yield
        return
    with _switching:
        before = torch.get_rng_state()
        torch.set_rng_state(_default.get_state())
    try:
        yield
    finally:
        with _switching:
            _default.set_state(torch.get_rng_state())
            torch.set_rng_state(before)


def _require_generator(generator: torch.Generator, device: str) -> None:
    if isinstance(generator, CudaGenerator) != (device == "cuda"):
        raise RuntimeError(f"Expected a '{device}' device type for generator")


def _moved(self: Tensor, *args: Any, **kwargs: Any) -> Tensor:
    """Stand in for `Tensor.to`."""
    if args and isinstance(args[0], Tensor):
        args = (args[0].device, args[0].dtype, *args[1:])
    copy, own = kwargs.pop("copy", False), self.device
    device, dtype, _, _ = torch._C._nn._parse_to(*args, **kwargs)  # type: ignore[attr-defined]
    device = device or own
    with _plain():
        if "cuda" not in (own.type, device.type):
            return _to(self, device, dtype or self.dtype, copy=copy)
        moves = own.type != device.type or copy
        if not moves and dtype in (None, self.dtype):
            return self
        if isinstance(self, FrozenWeight) and device.type != "meta":
            found = _to(self, "cpu", dtype or self.dtype, copy=True)
            return on_gpu(found) if device.type == "cuda" else found
        where = "cpu" if device.type == "cuda" else device
        found = _to(self, where, dtype or self.dtype, copy=True).as_subclass(Tensor)
    return on_gpu(found) if device.type == "cuda" else found


def _moved_module(self: nn.Module, *args: Any, **kwargs: Any) -> nn.Module:
    """Stand in for `Module.to`, which keeps the parameters' identity."""
    _module_to(self, *args, **kwargs)
    device = torch._C._nn._parse_to(*args, **kwargs)[0]  # type: ignore[attr-defined]
    for parameter in self.parameters() if device is not None else ():
        kinds = (CudaFrozenWeight, FrozenWeight) if isinstance(parameter, FrozenWeight) else (CudaTensor, nn.Parameter)
        parameter.__class__ = kinds[device.type != "cuda"]
        parameter._is_param = True  # type: ignore[attr-defined]
    return self


def _made(make: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that makes tensors on both devices."""

    def factory(*args: Any, **kwargs: Any) -> Any:
        device = torch.device(kwargs.get("device") or "cpu").type
        if kwargs.get("generator") is not None:
            _require_generator(kwargs["generator"], device)
        if device != "cuda":
            return make(*args, **kwargs)
        with _plain():
            return on_gpu(make(*args, **kwargs | {"device": "cpu"}).as_subclass(Tensor))

    return factory


def _mapped(function: Callable[..., Any], in_dims: Sequence[int | None], **settings: Any) -> Callable[..., Any]:
    """Stand in for `torch.vmap`, in which tensors would lose their device: on the GPU, it is a loop."""

    def loop(*args: Any) -> Any:
        if not any(isinstance(each, CudaTensor) for each in tree_leaves(args)):
            return torch.vmap(function, in_dims=tuple(in_dims), **settings)(*args)
        count = next(len(tree_leaves(each)[0]) for each, dim in zip(args, in_dims, strict=True) if dim == 0)
        rows = [
            function(
                *(
                    each if dim is None else tree_map(itemgetter(row), each)
                    for each, dim in zip(args, in_dims, strict=True)
                )
            )
            for row in range(count)
        ]
        return tree_map(lambda *parts: torch.stack(parts), *rows)

    return loop


def _differentiated(function: Callable[..., Any], has_aux: bool = False) -> Callable[..., Any]:
    """Stand in for `torch.func.grad` with `has_aux`, and else for `grad_and_value`; on the GPU, it is autograd."""

    def derivative(at: Any, *more: Any) -> Any:
        if not isinstance(tree_leaves(at)[0], CudaTensor):
            return (torch.func.grad if has_aux else torch.func.grad_and_value)(function, has_aux=has_aux)(at, *more)
        with torch.enable_grad():
            at = tree_map(lambda each: each.detach().requires_grad_(), at)
            value, other = function(at, *more) if has_aux else [function(at, *more)] * 2
            value.backward()
        return tree_map(lambda each: torch.zeros_like(each) if each.grad is None else each.grad, at), other.detach()

    return derivative


class _Event:
    """A point in the GPU's stream."""

    def __init__(self, enable_timing: bool = False) -> None:
        self._time = 0.0

    def record(self, _: Any = None) -> None:
        self._time = time.perf_counter()

    def synchronize(self) -> None:
        pass

    def elapsed_time(self, end: _Event) -> float:
        return 1000 * (end._time - self._time)


class _Work:
    """A collective of NCCL: the host has to ask whether it is complete."""

    def __init__(self, work: Any) -> None:
        self._work = work

    def is_completed(self) -> bool:
        if self._work.is_completed():
            with suppress(RuntimeError):  # gloo's connections break when a rank is lost; on GPUs, nothing happens
                self._work.wait()
                return True
        return False

    def wait(self, *_: Any) -> None:
        if not self.is_completed():
            raise AssertionError("NCCL's `wait` returns at once: the host would hang where it needs the result")


def _by_nccl(call: Callable[..., Any]) -> Callable[..., Any]:
    """Return a collective for tensors of both devices."""

    def collective(*args: Any, **kwargs: Any) -> Any:
        tensors = [each for each in tree_leaves((args, kwargs)) if isinstance(each, Tensor)]
        if not any(isinstance(each, CudaTensor) for each in tensors):
            return call(*args, **kwargs)
        _require_one_device("cat", args, {})
        if "nccl" not in dist.get_backend_config():
            raise RuntimeError("No backend type associated with device type cuda")
        unknown = next((each.dtype for each in tensors if each.dtype in _UNKNOWN_TO_NCCL), None)
        if unknown is not None:
            raise RuntimeError(f"Input tensor data type is not supported for NCCL process group: {unknown}")
        with _plain():
            work = call(*args, **kwargs)
        return work and _Work(work)

    return collective


def _between_two(call: Callable[..., Any]) -> Callable[..., Any]:
    def message(tensor: Tensor, *args: Any, **kwargs: Any) -> Any:
        if isinstance(tensor, CudaTensor):
            raise AssertionError("NCCL runs messages of two ranks one after the other, so that both may wait")
        return call(tensor, *args, **kwargs)

    return message


def _nccl(store: Any, rank: int, size: int, options: Any) -> Any:
    return dist.ProcessGroupGloo(store, rank, size, options._timeout)


def install(patch: pytest.MonkeyPatch, gpus: int = 1) -> None:
    """Give this process GPUs of its own until the patch is undone."""
    from quorate.exchange.encoding import kernels

    _device_constructors()  # cached: with the stand-ins in it, `torch.device("meta")` would have no effect any more
    BACKWARD_PASSES.clear()
    for module, derivative in (
        ("privacy.differential.example_level", "grad"),
        ("training.batched_gradients", "grad_and_value"),
    ):
        patch.setattr(f"quorate.{module}.vmap", _mapped)
        patch.setattr(f"quorate.{module}.{derivative}", _differentiated)
    patch.setattr(Tensor, "to", _moved)
    patch.setattr(nn.Module, "to", _moved_module)
    patch.setattr(Rand, "generator", _generator_of)
    patch.setattr(kernels, "usable", lambda *_, **__: False)
    for name in _FACTORIES.split():
        patch.setattr(torch, name, _made(getattr(torch, name)))
    for name in _COLLECTIVES.split():
        patch.setattr(dist, name, _by_nccl(getattr(dist, name)))
    for name in _BETWEEN_TWO.split():
        patch.setattr(dist, name, _between_two(getattr(dist, name)))
    begin, backends = dist.init_process_group, [""]

    def begin_with_gloo(backend: str, **settings: Any) -> None:
        backends[0] = backend
        begin("gloo", **settings)

    patch.setattr(dist, "init_process_group", begin_with_gloo)
    patch.setattr(dist, "get_backend_config", lambda: backends[0].replace("gloo", "cpu:gloo"))
    _nccl.Options = SimpleNamespace  # type: ignore[attr-defined]
    patch.setattr(dist, "ProcessGroupNCCL", _nccl, raising=False)
    current = [0]
    answers: dict[str, Callable[..., Any]] = {
        "is_available": lambda: True,
        "device_count": lambda: gpus,
        "current_device": lambda: current[0],
        "set_device": lambda device: current.__setitem__(0, torch.device(device).index or 0),
        "synchronize": lambda *_: None,
        "current_stream": lambda *_: SimpleNamespace(synchronize=lambda: None),
        "Event": _Event,
        "init": lambda: None,
        "get_rng_state": lambda *_: _default.get_state(),
        "set_rng_state": lambda state, *_: _default.set_state(state),
        "get_device_properties": lambda device: SimpleNamespace(
            uuid=f"GPU-{os.getpid()}-{device.index}", total_memory=1 << 34
        ),
        "mem_get_info": lambda *_: (1 << 33, 1 << 34),
    }
    patch.setattr(torch.cuda, "default_generators", (_default,) * gpus)
    for name, answer in answers.items():
        patch.setattr(torch.cuda, name, _recorded(name, answer))


def _recorded(name: str, answer: Callable[..., Any]) -> Callable[..., Any]:
    def call(*args: Any, **kwargs: Any) -> Any:
        CALLS.append(name)
        return answer(*args, **kwargs)

    return call


def _generator_of(self: Rand, device: torch.device | str = "cpu") -> torch.Generator:
    return CudaGenerator().manual_seed(self.seed) if torch.device(device).type == "cuda" else _generator(self)


@contextmanager
def workers_on_gpus(patch: pytest.MonkeyPatch) -> Iterator[None]:
    """Start the processes of runs with a GPU each."""
    start = processes.launch

    def launch(commands: Sequence[Sequence[str]], *settings: Any) -> None:
        start([[sys.executable, "-m", "tests.emulated_gpu", *words[3:]] for words in commands], *settings)

    with patch.context() as changed, copying("all"):
        changed.setattr(processes, "launch", launch)
        yield


if __name__ == "__main__":
    install(pytest.MonkeyPatch())
    main()
