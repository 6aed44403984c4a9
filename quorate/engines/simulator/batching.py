"""Runs many computations as one batch: equal updates once, and gradients in one vectorised pass.

An update has the same bits either way. A vectorised gradient equals the one of its worker up to rounding only, so it is
used only where that is allowed.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.core.memory import scale_size
from quorate.core.trees import Tree, leaves, map_tree
from quorate.training.gradient import Batch, Gradient
from quorate.training.optimizer import Update, is_flat

_CACHED = 1 << 22  # parameter elements in one pass; roughly what fits in the CPU caches
_MOST_PARAMETERS = 60_000  # above, one pass for many replicas is slower than one by one, on two cores


class Request(NamedTuple):
    """A computation: the arguments of `Node.compute`."""

    function: Callable[..., Any]
    args: tuple[Any, ...]
    donate: bool


@dataclass
class Batching:
    """Runs the computations of simulated workers in batches, where that is allowed.

    Args:
        exact: whether every result must be bit-identical to that of a separate computation.
    """

    exact: bool
    reasons: dict[str, None] = field(default_factory=dict)
    """The reasons why gradients fell back to being computed one by one; for the run's record."""
    owners: int | None = None
    """The number of ranks, if nothing else holds their parameters and optimizer's state: an update that all of them
    request with the same tensors then works in place. None: each update works on copies."""

    def run(self, requests: Sequence[Request]) -> list[Any]:
        """Return one result per request, in order; a `QuorateError` instead where the task failed."""
        results: list[Any] = [None] * len(requests)
        groups: dict[tuple[Any, ...], list[int]] = {}
        equal: dict[tuple[Any, ...], Any] = {}
        for position, request in enumerate(requests):
            group = self._batch_key(request)
            if group is not None:
                groups.setdefault(group, []).append(position)
            elif not request.donate:
                results[position] = _run(request)
            else:
                results[position] = _run_once(request, equal)
        for (kind, *_), positions in groups.items():
            members = [requests[position] for position in positions]
            for position, result in zip(positions, self._run_group(kind, members), strict=True):
                results[position] = result
        return results

    def _batch_key(self, request: Request) -> tuple[Any, ...] | None:
        """Return a key that is equal for requests that can be batched; None if the request runs alone.

        The key starts with the request's kind.
        """
        function, args = request.function, request.args
        if isinstance(function, Update) and request.donate:
            return ("update", id(function.layout), id(function.optimizer), args[0].shape, args[3:])
        if isinstance(function, Gradient) and not self.exact:
            return ("gradient", id(function), args[1].size, args[1].is_trial)
        return None

    def _run_group(self, kind: str, requests: list[Request]) -> list[Any]:
        """Run requests of one kind ("update" or "gradient") as a batch, and return their results in order."""
        if kind == "update":
            update, first = cast(Update, requests[0].function), requests[0].args
            if len(requests) == self.owners and all(_are_same(first, each.args) for each in requests[1:]):
                return [update(*first)] * len(requests)
            return _run_updates(update, [request.args[:3] for request in requests], *first[3:])
        if kind == "gradient" and len(requests) > 1:
            try:
                return self._compute_gradients(
                    cast(Gradient, requests[0].function), [request.args for request in requests]
                )
            except QuorateError as error:
                return [error] * len(requests)
        return [_run(request) for request in requests]

    def _compute_gradients(self, gradient: Gradient, requests: list[tuple[Tensor, Batch]]) -> list[Any]:
        """Compute several workers' gradients in one vectorised pass, or one by one if that is not possible."""
        from quorate.training.batched_gradients import compute_vectorised

        gradient.probe(*requests[0])
        reason = gradient.sequential
        if reason is None and any(batch.normalizers is not None for _, batch in requests):
            reason = "the loss is not a mean over the samples"
        if reason is None and gradient.layout.numel > _MOST_PARAMETERS:
            reason = f"the model has more than {_MOST_PARAMETERS:,} parameters"
        if reason is None:
            try:
                if not gradient.objective.training:
                    gradient.objective.resume_training()
                with gradient.rollback.attempt() as undo:
                    results = compute_vectorised(gradient, requests)
                    if requests[0][1].is_trial:
                        undo()
                return results
            except Exception as error:  # whatever it is, the task raises it again one by one if it is the task's own
                reason = (
                    f"torch.vmap does not support the model: {(str(error) or type(error).__name__).splitlines()[0]}"
                )
        self.reasons[reason] = None
        return [_run(Request(gradient, args, donate=False)) for args in requests]


def _are_same(first: tuple[Any, ...], second: tuple[Any, ...]) -> bool:
    """Return whether two updates have the same parameters, gradient and state."""
    if first[0] is not second[0] or first[1] is not second[1]:
        return False
    return first[2] is second[2] or _tensor_ids(first[2:3]) == _tensor_ids(second[2:3])


def _run_once(request: Request, known: dict[tuple[Any, ...], Any]) -> Any:
    """Run a request with donated arguments, or reuse the result in `known` of an identical request."""
    identity = _tensor_ids(request.args) if isinstance(request.function, Hashable) else None
    if identity is None:
        return _run(request)
    key = request.function, identity
    if key not in known:
        known[key] = _run(request)
    return known[key]


def _run(request: Request) -> Any:
    """Run one request, on copies of its arguments if they are donated.

    A `QuorateError` is returned instead of raised.
    """
    args = [_copy(arg) for arg in request.args] if request.donate else request.args
    try:
        return request.function(*args)
    except QuorateError as error:
        return error


def _copy(value: Any) -> Any:
    """Clone a tensor, or the tensors in a nested mapping; return any other value unchanged."""
    if isinstance(value, Tensor):
        return value.clone()
    return map_tree(Tensor.clone, value) if isinstance(value, Mapping) else value


def _tensor_ids(args: tuple[Any, ...]) -> tuple[int, ...] | None:
    """Return the ids of all tensors in the arguments, as a key; None if an argument is neither a tensor nor a tree."""
    if not all(isinstance(arg, Tensor | Mapping) for arg in args):
        return None
    return tuple(id(tensor) for arg in args for _, tensor in leaves({"": arg}))


def _run_updates(update: Update, requests: list[Any], *factors: float) -> list[Any]:
    """Step each distinct (parameters, gradient, state) once; elementwise optimizers step them all as one tensor."""
    distinct: dict[tuple[int, ...], list[int]] = {}
    last: tuple[Tensor, Tensor, Tree] | None = None
    members: list[int] = []
    for position, (parameters, gradient, state) in enumerate(requests):
        if last is not None and parameters is last[0] and gradient is last[1] and state is last[2]:
            members.append(position)
            continue
        last = requests[position]
        identity = (id(parameters), id(gradient), *(id(tensor) for _, tensor in leaves(state)))
        members = distinct.setdefault(identity, [])
        members.append(position)
    results: list[Any] = [None] * len(requests)
    stacks: dict[tuple[Any, ...], list[list[int]]] = {}
    for positions in distinct.values():
        state = requests[positions[0]][2]
        scalars = tuple((name, tensor.item() if tensor.dim() == 0 else None) for name, tensor in leaves(state))
        # In 16 bits, torch rounds the last entries of a tensor differently from the others.
        is_wide = requests[positions[0]][0].element_size() > 2
        own_stack = None if is_wide and update.elementwise and is_flat(state) else positions[0]
        stacks.setdefault((scalars, own_stack), []).append(positions)
    for groups in stacks.values():
        at_once = max(1, int(_CACHED // max(1, scale_size(requests[0][0].numel()))))
        for first in range(0, len(groups), at_once):
            chunk = groups[first : first + at_once]
            stepped = _step_stacked(update, [requests[positions[0]] for positions in chunk], factors)
            for positions, result in zip(chunk, stepped, strict=True):
                for position in positions:
                    results[position] = result
    return results


def _step_stacked(
    update: Update, requests: list[tuple[Tensor, Tensor, Tree]], factors: tuple[float, ...]
) -> list[tuple[Tensor, Tree]]:
    """Apply the optimizer to copies of several (parameters, gradient, state) triples, stacked into one call."""
    if len(requests) == 1:
        parameters, gradient, state = requests[0]
        return [update(parameters.clone(), gradient, map_tree(Tensor.clone, state), *factors)]
    stacked = torch.stack([parameters for parameters, _, _ in requests])
    gradients = torch.stack([gradient for _, gradient, _ in requests])
    if update.skips_some(gradients):
        return [result for request in requests for result in _step_stacked(update, [request], factors)]
    states = {
        name: tensor.clone()
        if tensor.dim() == 0
        else torch.stack([dict(leaves(state))[name] for _, _, state in requests])
        for name, tensor in leaves(requests[0][2])
    }
    stacked, after = update(stacked, gradients, states, *factors)
    rows = {name: tensor if tensor.dim() == 0 else tensor.unbind() for name, tensor in leaves(after)}
    return [
        (row, {name: each if isinstance(each, Tensor) else each[position] for name, each in rows.items()})
        for position, row in enumerate(stacked.unbind())
    ]
