"""The verifier's own measurement of how far rounding errors can move the end of a segment.

A tolerance has to admit the rare segment in which a rounding error switches a ReLU, or the choice of a codec. It is
therefore thousands of times larger than the distance of a typical honest segment, and a forger could use it in every
segment. So the verifier also repeats a distant segment from weights that it has perturbed in their last bits. These
probes show the effect of rounding on this very segment, whatever its length, model, optimizer and dtype.

Probes come in pairs with opposite perturbations: if the input of a ReLU is zero up to rounding, one of the two is
likely to switch it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator

import torch
from torch import Tensor

from quorate.core.errors import RunError
from quorate.core.prng import Rand
from quorate.proofs.state import WEIGHTS, State, dtypes_and_shapes

_PAIRS = 4  # of probes
_PERTURBATION = 8  # times the relative error of float32, for one step; errors of steps add up like a random walk
_MARGIN = 4  # times the largest effect of a probe
_GRADIENT_ERROR = 1e-5  # relative to the change in a segment; so small a distance needs no probe
_EPSILON = torch.finfo(torch.float32).eps
_INITIAL_ERROR = 1e-4  # relative to a tensor's norm; an orthogonal initialisation amplifies rounding errors


def is_rounded_copy(mine: State, other: State, error: float = _INITIAL_ERROR) -> bool:
    """Return whether two states differ only by rounding, as initial weights do between processors.

    Args:
        error: The largest distance of a tensor, relative to its norm; more if its dtype is less precise.
    """
    return dtypes_and_shapes(mine) == dtypes_and_shapes(other) and all(
        _distance(each, other[name]) <= max(error, 2 * _epsilon(each)) * _norm(each)
        if each.is_floating_point()
        else torch.equal(each, other[name])
        for name, each in mine.items()
    )


def measure_excess(
    before: State, mine: State, after: State, replay: Callable[[State], State], steps: int, rand: Rand
) -> float:
    """Return the distance between two results of a segment, as a multiple of the largest that rounding explains.

    Each tensor is compared on its own, so that one which is large, or sensitive to rounding, can't hide the forgery of
    another. Probes stop as soon as the result is at most 1.

    Args:
        before: The state at the start of the segment.
        mine: The verifier's own end of the segment.
        after: The worker's end of the segment, with the same tensors.
        replay: A function that computes the segment from a state.
        steps: The number of steps of the segment.
        rand: The random stream of the perturbations.
    """
    distances = {name: _distance(each, after[name]) for name, each in mine.items()}
    floors = {name: _rounding_floor(each, before.get(name), steps) for name, each in mine.items()}
    effects, probes = dict.fromkeys(floors, 0.0), run_probes(before, mine, replay, steps, rand)
    while True:
        excess = max(divide(distances[name], floors[name] + _MARGIN * effects[name]) for name in floors)
        if excess <= 1 or (found := next(probes, None)) is None:
            return excess
        effects = {name: max(each, found[name]) for name, each in effects.items()}


def divide(distance: float, length: float) -> float:
    """Return distance / length: 0 if the distance is 0, and infinite if the length is 0 or not finite."""
    if not distance:
        return 0.0
    return distance / length if 0 < length < math.inf else math.inf


def run_probes(
    before: State, mine: State, replay: Callable[[State], State], steps: int, rand: Rand
) -> Iterator[dict[str, float]]:
    """Replay a segment from slightly perturbed weights, and yield how far each such probe moves each result tensor."""
    for pair in range(_PAIRS):
        for sign in (1, -1):
            start = {
                name: _perturb(each, sign, steps, rand.fold("probe", pair)) if name.startswith(WEIGHTS) else each
                for name, each in before.items()
            }
            try:
                end, effects = replay(start), {}
            except RunError:  # workers that compare bits notice a perturbation in the middle of their period
                continue
            for name, each in mine.items():
                other = end[name] if name in end and end[name].shape == each.shape else each
                effects[name] = _distance(each, other)
                if name.startswith(WEIGHTS) and name in before:  # most of the perturbation itself is still there
                    moved = each.double() + (start[name].double() - before[name].double())
                    effects[name] = min(effects[name], _distance(moved, other))
            yield effects


def _perturb(tensor: Tensor, sign: int, steps: int, rand: Rand) -> Tensor:
    """Perturb a tensor's last bits at random; equal tensors, such as tied weights and replicas, stay equal."""
    if not tensor.is_floating_point():
        return tensor
    size = max(_PERTURBATION * math.sqrt(steps) * _EPSILON, _epsilon(tensor) / 2)
    noise = torch.randn(tensor.shape, generator=rand.generator(), dtype=torch.float64)
    return (tensor.double() * (1 + sign * size * noise)).to(tensor.dtype)


def _rounding_floor(end: Tensor, start: Tensor | None, steps: int) -> float:
    """Return the distance that is accepted without a probe: the error of rounding a tensor and its update each step."""
    if not end.is_floating_point():
        return 0.0
    change = _distance(end, start) if start is not None and start.shape == end.shape else _norm(end)
    return _epsilon(end) * math.sqrt(steps) * _norm(end) + _GRADIENT_ERROR * (change if change < math.inf else 0.0)


def _epsilon(tensor: Tensor) -> float:
    """Return the relative error of a tensor's dtype; at least that of float32, in which parts may be computed."""
    return max(torch.finfo(tensor.dtype).eps, _EPSILON)


def _distance(one: Tensor, other: Tensor) -> float:
    """Return the Euclidean distance; entries that are not finite must be equal, or it is infinite."""
    one, other = one.double(), other.double()
    is_equal = (one == other) | (one.isnan() & other.isnan())
    return float((one - other).masked_fill(is_equal, 0).nan_to_num(math.inf, math.inf, math.inf).norm())


def _norm(tensor: Tensor) -> float:
    """Return the Euclidean norm of the finite entries."""
    return float(tensor.double().nan_to_num(0, 0, 0).norm())
