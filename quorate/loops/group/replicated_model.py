"""Synchronises the copies of a model on all workers, permanently or temporarily."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import cached_property, partial
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from quorate.core.errors import QuorateError
from quorate.engines.processes.node import ProcessNode
from quorate.engines.processes.same_on_all import require_same_model
from quorate.loops.group.outside_state import OPEN_LOOPS, OutsideState
from quorate.loops.node.replicas import Replicas
from quorate.loops.script.meshes import find_replicas, require_fully_sharded
from quorate.loops.script.sharding import get_local, is_sharded, reshard
from quorate.loops.script.shown_model import ShownModel
from quorate.loops.script.slots import is_statistic
from quorate.loops.script.wrappers import _require_own_optimizers
from quorate.training.miniature import list_parameters


def require_disjoint(model: nn.Module, optimizers: Sequence[Optimizer]) -> None:
    """Raise if optimizers share a parameter, or if none of them has a parameter of the model.

    Raises:
        QuorateError: With the name of the first shared parameter.
    """
    _require_own_optimizers(model, optimizers)
    held = [{id(each) for each in list_parameters(optimizer)} for optimizer in optimizers]
    counts = {name: sum(id(parameter) in each for each in held) for name, parameter in model.named_parameters()}
    if shared := [name for name, count in counts.items() if count > 1]:
        raise QuorateError(
            f"several optimizers have the parameter `{shared[0]}`", "give each parameter to one optimizer"
        )


def assign_statistics(model: nn.Module, optimizers: Sequence[Optimizer]) -> list[list[str]]:
    """Return for each optimizer the names of the running statistics that are exchanged with its parameters.

    A statistic is assigned to the optimizer of the innermost enclosing module that has optimized parameters.
    """
    owners = {id(each): number for number, optimizer in enumerate(optimizers) for each in list_parameters(optimizer)}
    assigned: list[list[str]] = [[] for _ in optimizers]
    modules = dict(model.named_modules())  # TorchScript has no `get_submodule`
    for name, buffer in model.named_buffers():
        path = name.split(".")
        if is_statistic(name, buffer):
            around = (modules[".".join(path[:length])] for length in reversed(range(len(path))))
            found = (owners[id(each)] for module in around for each in module.parameters() if id(each) in owners)
            assigned[next(found, 0)].append(name)
    return assigned


class ReplicatedModel:
    """A model of which each worker has a copy; all processes must create this, and call its methods.

    Raises:
        QuorateError: If the copies differ in more than their values.
    """

    def __init__(
        self, module: nn.Module, optimizers: Sequence[Optimizer], node: ProcessNode, shown: ShownModel | None = None
    ) -> None:
        """Check that all processes have the same model, and find those that hold the same parameters or shards."""
        require_same_model(module, node)
        self.module = module
        self._optimizers = optimizers
        ranks = find_replicas(module, node)
        self.is_sharded = len(ranks) < node.size
        self.everyone = Replicas(node, node.device)
        self.replicas = Replicas(node.among(ranks), node.device) if self.is_sharded else self.everyone
        """The processes that hold the same parameters, or the same shards of them."""
        self.outside = OutsideState(module, self.everyone, self.replicas)
        self._shown = shown or ShownModel(module)
        self.site = require_fully_sharded(module) or [node.rank]
        """The ranks that together hold this copy of the model."""
        self.shard = self.site.index(node.rank)
        """The number of this process's shard; 0 for a whole model."""

    @cached_property
    def _shards(self) -> Replicas:
        node = self.everyone.node
        return Replicas(node.among(self.site), node.device)

    def gather_shards(self, value: Any) -> list[Any]:
        """Return a JSON value of each process that has a part of this copy of the model."""
        if len(self.site) == 1:
            return [value]
        with self.everyone.node._count_calls_as(0):  # the length of a value decides on their number
            return self._shards.gather_json(value)

    @property
    def shows_average(self) -> bool:
        """Whether the model temporarily holds the workers' average or their last common model."""
        return self._shown.is_active

    def find_buffers(self) -> dict[str, Tensor]:
        """Return the buffers that are averaged: the running statistics."""
        return {name: each for name, each in self.module.named_buffers() if is_statistic(name, each)}

    def _group_by_holders(self, tensors: Sequence[Tensor]) -> list[tuple[Replicas, list[Tensor]]]:
        """Return the tensors' local parts, grouped by the processes that hold copies: sharded ones, then the others."""
        unique = {id(each): each for each in tensors}.values()
        return [
            (self.replicas, [get_local(each) for each in unique if is_sharded(each)]),
            (self.everyone, [get_local(each) for each in unique if not is_sharded(each)]),
        ]

    def _list_optimized(self) -> list[Tensor]:
        """Return the parameters of all optimizers."""
        return [each for optimizer in self._optimizers for each in list_parameters(optimizer)]

    def broadcast(self) -> None:
        """Give all workers the parameters and buffers of rank 0."""
        reshard(self.module)
        tensors = [*self.module.parameters(), *self.module.buffers(), *self._list_optimized()]
        local = {id(slot.tensor) for slot in self.outside.find_local_buffers().values()}
        shared = [each for each in tensors if not each.is_sparse and id(each) not in local]
        for holders, parts in self._group_by_holders(shared):
            holders.broadcast(parts)

    def average(self, weight: float | None, own_values: list[tuple[Tensor, Tensor]] | None = None) -> None:
        """Give all workers the average of their trained parameters and running statistics.

        Args:
            weight: This worker's weight; None: equal weights.
            own_values: Receives each tensor that changes, with a copy of its values before.
        """
        reshard(self.module)
        trained = {id(each) for loop in OPEN_LOOPS for each in loop.trained.values()}
        trained.update(id(each) for each in self._list_optimized() if each.requires_grad)
        parameters = [each for each in (*self._list_optimized(), *self.module.parameters()) if id(each) in trained]
        for holders, parts in self._group_by_holders([*parameters, *self.find_buffers().values()]):
            different = holders.find_different(parts)
            if own_values is not None:
                own_values += [(each, each.to("cpu", copy=True)) for each in different]
            share = 1 / holders.node.size if weight is None else weight * self.replicas.node.size / holders.node.size
            holders.average(different, share)

    @contextmanager
    def show_average(self, weight: float | None) -> Iterator[None]:
        """Load the workers' average into the model within this context, and restore the local values afterwards."""
        with self._shown.show(partial(self.average, weight)), self.outside.show_unified(self._shown.undo):
            try:
                yield
            finally:
                reshard(self.module)

    def show_values(self, values: Sequence[tuple[Tensor, Tensor]]) -> AbstractContextManager[None]:
        """Return a context in which local parts of the model's tensors have other values; it needs no communication."""
        return self._shown.show_values(values)

    def expect_load(self, tensor: Tensor) -> None:
        """Keep the end of `show_average` from undoing a load into a tensor, which is about to happen."""
        self._shown.expect_load(tensor)

    def get_own_value(self, tensor: Tensor) -> Tensor:
        """Return this process's local, unaveraged part of a tensor, even within `show_average`."""
        return self._shown.get_own_value(tensor)

    def is_set_aside(self, tensor: Tensor) -> bool:
        """Return whether a result of `get_own_value` is a copy, which training does not change."""
        return self._shown.is_set_aside(tensor)
