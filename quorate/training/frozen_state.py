"""Detect frozen parameters that a forward pass changes, like the teacher of BYOL or MoCo; they count as buffers.

A frozen model may be large, so it is never copied to find them. A trial pass observes which tensors are written to, and
each step compares a few entries of the remaining tensors.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from quorate.core.torch_internals import get_storage_id
from quorate.training.call_mode import CallMode, find_tensors

_COMPARED = 64  # entries of a tensor
_OPERATORS = ("setitem", "iadd", "isub", "imul", "itruediv", "idiv", "ifloordiv", "imod", "ipow", "iand", "ior", "ixor")
_WRITING = frozenset(f"__{name}__" for name in _OPERATORS)
_NOT_WRITING = frozenset(["requires_grad_", "detach_", "share_memory_"])


def frozen_parameters(module: nn.Module, without: Collection[str] = ()) -> dict[str, Tensor]:
    """Return the parameters of a module that need no gradient, by name."""
    return {name: each for name, each in module.named_parameters() if not each.requires_grad and name not in without}


def _is_plain(tensor: Tensor) -> bool:
    """Return whether a tensor is an ordinary dense tensor or parameter: not a subclass, sparse or nested."""
    return type(tensor) in (Tensor, nn.Parameter) and tensor.layout == torch.strided and not tensor.is_nested


class UndoneWrites(CallMode):
    """A context that detects in-place writes to the given tensors, also through `.data`, and undoes them on exit.

    Args:
        tensors: The tensors, by name.
    """

    def __init__(self, tensors: Mapping[str, Tensor]) -> None:
        """Index the watched tensors by storage, so that in-place writes can be detected and later undone."""
        super().__init__()
        self._tensors = {name: (each, each.data) for name, each in tensors.items() if _is_plain(each)}
        self._by_storage = dict[int, list[str]]()
        for name, (_, data) in self._tensors.items():
            self._by_storage.setdefault(get_storage_id(data), []).append(name)
        self._before = dict[str, Tensor]()
        self.written = set[str]()
        """The names of the tensors that were written to; complete after the context exits."""

    def call(self, function: Callable[..., Any], args: Sequence[Any], named: Mapping[str, Any]) -> Any:
        """Run a torch function, first saving a copy of any watched tensor that it is about to modify."""
        name = getattr(function, "__name__", "")
        writes = name in _WRITING or (name.endswith("_") and not name.endswith("__") and name not in _NOT_WRITING)
        target = (args[0] if args else named.get("tensor")) if writes else named.get("out")
        for tensor in find_tensors(target):
            for each in self._overlapping(tensor) if _is_plain(tensor) else ():
                if each not in self._before:
                    self._before[each] = self._tensors[each][1].clone()
        return function(*args, **named)

    def _overlapping(self, tensor: Tensor) -> list[str]:
        """Return the names of the watched tensors within which a view starts; several may share one storage."""
        try:
            names = self._by_storage.get(get_storage_id(tensor), [])
        except (NotImplementedError, RuntimeError):  # it has no storage, as within `torch.vmap`
            return []
        held = {name: self._tensors[name][1] for name in names}
        return [
            name for name, each in held.items() if 0 <= tensor.storage_offset() - each.storage_offset() < each.numel()
        ]

    def __exit__(self, *details: object) -> None:
        """Restore the tensors."""
        super().__exit__(*details)
        self.written = set(self._before)
        for name, (tensor, data) in self._tensors.items():
            if get_storage_id(tensor) != get_storage_id(data):
                self.written.add(name)
                tensor.data = data
            if name in self._before:
                data.copy_(self._before[name])


class FrozenSamples:
    """Detects changes of frozen tensors cheaply, by comparing a few sampled entries of each.

    Args:
        tensors: The tensors, by name.
    """

    def __init__(self, tensors: Mapping[str, Tensor]) -> None:
        """Select the plain, contiguous frozen tensors whose entries are sampled to detect changes."""
        self._tensors = {name: each for name, each in tensors.items() if _is_plain(each) and each.is_contiguous()}

    def read(self) -> list[Tensor]:
        """Return a copy of the sampled entries of each tensor, as bytes."""
        spread = (each.data.reshape(-1)[:: each.numel() // _COMPARED | 1] for each in self._tensors.values())
        return [each.clone(memory_format=torch.contiguous_format).view(torch.uint8) for each in spread]

    def find_changed(self, before: Sequence[Tensor]) -> str | None:
        """Return the name of a tensor whose sampled entries have changed since `read`; None if there is none."""
        after = self.read()
        if len({each.device for each in after}) == 1 and torch.equal(torch.cat(list(before)), torch.cat(after)):
            return None  # one comparison, for which a GPU is waited for once
        pairs = zip(self._tensors, before, after, strict=True)
        return next((name for name, old, new in pairs if not torch.equal(old, new)), None)
