"""The dispatch mode that checks the devices of each operator's arguments, and marks its results."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import cache
from math import inf
from typing import Any

import pytest
import torch
from torch import Tensor
from torch._subclasses.fake_tensor import FakeTensor
from torch.utils._python_dispatch import TorchDispatchMode

from quorate.tasks.models.frozen_weights import FrozenWeight
from tests.emulated_gpu import costs, memory, streams
from tests.emulated_gpu.host_reads import is_read, note_operator
from tests.emulated_gpu.memory import CPU, THREAD, find_gpu, find_storage, locate, place

_UNCHECKED = {"is_set_to", "is_same_size", "_has_compatible_shallow_copy_type", "lift_fresh"}
_INDEXING = {"index", "index_put", "index_put_", "_index_put_impl_"}
_NO_SCALARS = {
    *("cat", "stack", "equal", "dot", "gather", "scatter_", "index_add_", "index_copy_", "index_select"),
    *("_amp_foreach_non_finite_check_and_unscale_", "_amp_update_scale_"),
}
"""Operators that refuse even a single number of the CPU."""
_LONG_LIST = 32  # tensors, whose checks take far longer than a real launch
_drawing = threading.RLock()


def list_tensors(values: Iterable[Any]) -> list[Tensor]:
    """Return the tensors in nested lists and tuples."""
    found = []
    for each in values:
        if isinstance(each, Tensor):
            found.append(each)
        elif isinstance(each, list | tuple):
            found += list_tensors(each)
    return found


def _find_common_device(name: str, tensors: list[Tensor]) -> torch.device | None:
    """Return the device on which an operator runs, None if it is undecided; raise if its tensors are on several."""
    storages = [find_storage(each) for each in tensors]
    devices = [locate(each) for each in storages]
    gpu = next((each for each in devices if each is not None and each != CPU), None)
    if gpu is None:
        return CPU if CPU in devices else None
    for tensor, storage, device in zip(tensors, storages, devices, strict=True):
        if device is None:
            place(storage, gpu)
        elif device != gpu and storage is not None:
            is_written = tensor is tensors[0] and name.endswith("_")
            if device != CPU or tensor.dim() or is_written or name in _NO_SCALARS:
                raise RuntimeError(
                    f"Expected all tensors to be on the same device, but `{name}` got {gpu} and {device}"
                )
    return gpu


def _choose_device(name: str, args: Any, kwargs: dict[str, Any]) -> torch.device | None:
    """Like `_find_common_device`, with CUDA's exceptions: copies, and indices on the CPU."""
    if name in ("copy_", "_foreach_copy_"):
        destination = locate(find_storage(args[0]))
        if destination is not None:
            return destination
    if name in _INDEXING:
        indices = [each for each in list_tensors(args[1]) if find_gpu(each)]
        args = (args[0], indices, *args[2:])
    return _find_common_device(name, list_tensors((*args, *kwargs.values())))


def _mark_results(results: list[Tensor], inputs: list[Tensor], device: torch.device | None) -> None:
    """Put new storages on a device, and count those again that the operator may have resized."""
    known = {id(find_storage(each)) for each in inputs}
    for result in results:
        storage = find_storage(result)
        if storage is None:
            continue
        if result.is_sparse:  # operators in place give it new storages, too
            place(storage, device)
            place(result._indices().untyped_storage(), device)
        elif id(storage) in known or hasattr(storage, "allocation"):
            place(storage, locate(storage))
        else:
            place(storage, device)


def _run_foreach(func: Any, name: str, args: Any, kwargs: dict[str, Any]) -> Any:
    """Run an operator on lists, of which each position may have another device."""
    if name == "_foreach_copy_" and args[0][0].is_cuda and len({each.dtype for each in args[0]}) > 1:
        raise AssertionError("some releases of torch write all targets with the dtype of the first one")
    rows = [[each[row] if isinstance(each, list) else each for each in args] for row in range(len(args[0]))]
    devices = [_choose_device(name, row, kwargs) for row in rows]
    results = func(*args, **kwargs)
    for result, device in zip(results or (), devices, strict=False):
        _mark_results([result], [], device)
    if name == "_foreach_copy_":
        for row in rows:
            note_operator("copy_", row, None)
    _queue(name, args, kwargs, results)
    return results


def _queue(name: str, args: Any, kwargs: dict[str, Any], result: Any) -> None:
    """Give an operator that has run its place in the stream, and make the host wait if CUDA would."""
    tensors = list_tensors((*args, *kwargs.values(), *([] if name.endswith("_") else [result])))
    gpu = costs.find_any_gpu(tensors)
    if gpu is None:
        return
    streams.count("operators", name)
    if name in costs.ALLOCATIONS or (result is not None and args and result is args[0] and not name.endswith("_")):
        return
    pairs = {"copy_": [args[:2]], "_to_copy": [(result, *args[:1])], "to": [(result, *args[:1])]}.get(name, [])
    if name == "_foreach_copy_":
        pairs = list(zip(*args[:2], strict=True))
        pairs = pairs if bool(find_gpu(pairs[0][0])) != bool(find_gpu(pairs[0][1])) else []
    pairs = [pair for pair in pairs if isinstance(pair[1], Tensor) and sum(each.is_cpu for each in pair) == 1]
    for target, source in pairs:
        non_blocking = kwargs.get("non_blocking") or (name == "copy_" and len(args) > 2 and args[2])
        on_host = target if target.is_cpu else source
        is_queued = costs.queue_transfer(gpu, source, on_host, bool(non_blocking), name)
        if is_queued and on_host is target and not costs.is_large([target]):
            costs.hide_until_waited(target, gpu)
    if not pairs:
        costs.queue(name, gpu, args, tensors)
        if args and isinstance(args[0], Tensor) and is_read(name, args, result):
            streams.get_current(gpu).synchronize(name)


def _only_time(func: Any, name: str, args: Any, kwargs: dict[str, Any], gpu: torch.device) -> Any:
    """Queue a large operator without its arithmetic or any check."""
    result = name == "equal" or costs.skip(func, args, kwargs)
    for each in () if func._schema.is_mutable else list_tensors([result]):
        place(each.untyped_storage(), THREAD.target or gpu)
    if name == "copy_" and args[0].is_cpu:
        args[0].zero_()
    _queue(name, args, kwargs, result)
    note_operator(name, args, result)
    return result


def _allocate_zeros(func: Any, name: str, args: Any, kwargs: dict[str, Any], device: torch.device) -> Tensor:
    """Allocate a tensor that an operator which is only timed may leave as it is."""
    result = func(*args, **kwargs)
    if device == CPU or find_storage(result) is None:
        return result
    result = costs.make_zeros(result) if costs.is_large([result]) else result.zero_()
    place(result.untyped_storage(), device)
    _queue(name, args, kwargs, result)
    return result


@contextmanager
def _use_generator(device: torch.device, given: torch.Generator | None) -> Iterator[None]:
    """Draw from the default generator of a device, or check that a given one belongs to it."""
    if given is not None and (given._cdata in memory.GENERATORS) != (device != CPU):
        raise RuntimeError(f"Expected a '{device.type}' device type for generator")
    with _drawing:
        if given is not None or device == CPU:
            yield
            return
        own = memory.get_gpu(device).generator
        before = torch.get_rng_state()
        torch.set_rng_state(own.get_state())
        try:
            yield
        finally:
            own.set_state(torch.get_rng_state())
            torch.set_rng_state(before)


@cache
def _is_composite(func: Any) -> bool:
    """Return whether an operator, like `to` or `reshape`, may copy. It arrives in inference mode or from a subclass."""
    return func.has_kernel_for_dispatch_key(torch._C.DispatchKey.CompositeImplicitAutograd)


def _run(func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    name = func.overloadpacket.__name__
    if name in _UNCHECKED or func.namespace in ("c10d", "profiler"):
        return func(*args, **kwargs)
    if func.is_view and not _is_composite(func):
        if streams.is_recording() and costs.find_any_gpu(list_tensors(args[:1])):
            streams.count("operators", name)
        return func(*args, **kwargs)
    if streams.SPEEDS.largest < inf and not _is_composite(func):
        tensors = list_tensors(args)
        if THREAD.target in (None, CPU) and tensors and not any(map(find_gpu, tensors)):
            return func(*args, **kwargs)  # the host's own work keeps nearly its real speed
        target = None if THREAD.target in (None, CPU) else THREAD.target
        if name in costs.ALLOCATIONS:
            return _allocate_zeros(func, name, args, kwargs, THREAD.target or costs.find_any_gpu(tensors) or CPU)
        is_long_list = len(tensors) > _LONG_LIST
        if (is_long_list or costs.is_large(tensors)) and (gpu := costs.find_any_gpu(tensors) or target):
            return _only_time(func, name, args, kwargs, gpu)
    if name.startswith("_foreach_"):
        return _run_foreach(func, name, args, kwargs)
    device = _choose_device(name, args, kwargs)
    device = THREAD.target or device
    if name == "set_":  # the tensor takes the device of the storage
        return func(*args, **kwargs)
    if device is not None and torch.Tag.nondeterministic_seeded in func.tags:
        with _use_generator(device, kwargs.get("generator")):
            result = func(*args, **kwargs)
    else:
        result = func(*args, **kwargs)
    if device != CPU:
        _mark_results(list_tensors([result]), list_tensors((*args, *kwargs.values())), device)
    note_operator(name, args, result)
    _queue(name, args, kwargs, result)
    return result


class _DeviceMode(TorchDispatchMode):
    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # torch would wrap each call, which is slow

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if not memory.GPUS:  # in a thread that outlives the emulation
            return func(*args, **kwargs)
        if FakeTensor in types:
            return func(*args, **kwargs)
        if func is torch.ops.aten._to_copy.default and isinstance(args[0], FrozenWeight):
            if kwargs.get("device") in (None, CPU):
                kwargs["device"] = THREAD.target or args[0].device
            with self, memory.placing_on(None):
                return FrozenWeight.__torch_dispatch__(func, types, args, kwargs)
        if any(each.__torch_dispatch__ is not Tensor.__torch_dispatch__ for each in types):
            return NotImplemented  # the subclass runs first, and calls operators on plain tensors
        with torch._C.DisableTorchFunction():
            device = kwargs.get("device")
            if device is None or device.type != "cuda":
                return _run(func, args, kwargs)
            with memory.placing_on(memory.resolve(device)):
                return _run(func, args, kwargs | {"device": CPU})


class _Switch:
    """Enters and leaves the mode when `is_on` is set, which a `MonkeyPatch` can undo."""

    @property
    def is_on(self) -> bool:
        return False

    @is_on.setter
    def is_on(self, is_on: bool) -> None:
        if is_on:
            torch._C._push_on_torch_dispatch_stack(_DeviceMode())
        else:
            torch._C._pop_torch_dispatch_stack(None)


def install(patch: pytest.MonkeyPatch) -> None:
    """Enter the mode in this thread, and in those that start from now on."""
    start = threading.Thread.start

    def start_in_mode(thread: threading.Thread) -> None:
        run = thread.run

        def run_in_mode() -> None:
            with pytest.MonkeyPatch.context() as own:
                own.setattr(_Switch(), "is_on", True)
                run()

        thread.run = run_in_mode
        start(thread)

    if streams.SPEEDS.largest == inf:  # otherwise the threads that work in host memory keep their real speed
        patch.setattr(threading.Thread, "start", start_in_mode)
    patch.setattr(_Switch(), "is_on", True)
