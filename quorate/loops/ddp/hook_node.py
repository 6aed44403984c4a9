"""What each communication hook for DDP needs: a node, the names of the parameters, and futures."""

from __future__ import annotations

import atexit
import contextlib
import itertools

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.distributed_c10d import PrefixStore

from quorate.core.torch_internals import get_default_store, get_default_timeout
from quorate.engines.processes.node import ProcessNode

_HOOKS = itertools.count()  # each hook has connections of its own


class HookNode:
    """The user's node, or one over the default process group that is made when it is first needed."""

    def __init__(self, node: ProcessNode | None) -> None:
        self._node = node
        self._is_own = node is None

    def get(self, device: torch.device) -> ProcessNode:
        """Return the node; the first call is a collective."""
        if self._node is None:
            store = PrefixStore(f"quorate-hook-{next(_HOOKS)}", get_default_store())
            self._node = ProcessNode(store=store, device=device, timeout=get_default_timeout(), survives_pauses=True)
            atexit.register(self.close)
        return self._node

    def close(self) -> None:
        """Close a node that is not the user's."""
        if self._node is not None and self._is_own:
            with contextlib.suppress(RuntimeError, dist.DistError):  # the store may have ended before
                self._node.close()


class ParameterNames:
    """Names the parameters by the model that was passed as the hook's state, or else by numbers."""

    def __init__(self) -> None:
        self._names: dict[int, tuple[str, Tensor]] = {}

    def find(self, state: object, parameter: Tensor) -> str:
        """Return a parameter's name."""
        if not self._names and isinstance(state, nn.Module):
            self._names = {id(each): (name.removeprefix("module."), each) for name, each in state.named_parameters()}
        number = f"parameter {len(self._names)}"
        return self._names.setdefault(id(parameter), (number, parameter))[0]


def make_future(device: torch.device) -> torch.futures.Future[Tensor]:
    """Return the future of a bucket on a device."""
    devices: list[int | str | torch.device] | None = None if device.type == "cpu" else [device]
    return torch.futures.Future(devices=devices)
