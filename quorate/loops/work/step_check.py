"""Checks by value that dividing a step gives one machine's gradient.

In the step of a check, the first worker computes all micro-batches, and only its gradient counts. The others compute
their parts as they would in a divided step, with the same random numbers for each batch. Then all compare what each
micro-batch has added to the gradient. That step is one machine's, whatever the comparison shows.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from math import dist, isclose, isfinite
from typing import Any

import torch
from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.loops.step.marks import _peek
from quorate.loops.work.common_draws import draw_in_common
from quorate.loops.work.contents import describe_item

_FOLDED, _SKETCHED = 1021, 8  # the entries to which a gradient is summed up, and their random projections
# Relative to the whole gradient, by the bytes of a weight. The kernels of different GPUs round as coarsely as 16 bits.
_TOLERANCES = {2: 3e-2, 4: 1e-3, 8: 1e-7}
OUTSIDE = -1
"""In place of a position, for the code around an inner loop."""
_DIFFERS = "a micro-batch has given another gradient than in a step that one worker has computed whole"
UNSTEADY = "the loss of one batch changes from one iteration to the next"
NOT_COMPARABLE = f"{UNSTEADY}, and no seed decides the workers' batches, so their gradients can't be compared"
_SAME_BATCHES = "the workers' own loaders give them the same batches"
_NO_COUNT = "the script divides its gradients by a number that is no count over the micro-batches"
_OTHER_STEPS = (
    "the script's batches decide when it steps, so the workers, which see different ones, have stepped at different"
    " iterations",
    "pass `reuse_outputs=False` to `quorate.distributed`, which gives each worker all batches",
)

Record = Mapping[str, Any]


class StepCheck:
    """This process's record of one step.

    Args:
        seed: One that is equal on all workers; None if there is no comparison with them.
    """

    def __init__(self, parameters: Sequence[Tensor], seed: int | None) -> None:
        self._parameters = parameters
        self._seed = seed
        self._stack = ExitStack()
        self._reseed = None if seed is None else self._stack.enter_context(draw_in_common())
        self._key = OUTSIDE  # the position of the present iteration, if it is real
        self._items: dict[int, int] = {}  # all of these are checksums, by the position
        self._inputs: dict[int, int] = {}
        self._sketches: dict[int, Tensor] = {}
        self._size = 0.0
        self._batch: int | None = None
        self._is_real = True
        self._precision = min(each.dtype.to_real().itemsize if each.is_cpu else 2 for each in parameters)

    @property
    def is_compared(self) -> bool:
        """Whether the workers compare their records."""
        return self._seed is not None

    def seed_generators(self, source: int) -> None:
        """Give the global generators the numbers that all workers have for the batch at a position."""
        if self._reseed is not None and self._seed is not None:
            self._reseed(self._seed + source)

    def close(self) -> None:
        """Give the process its own random numbers back."""
        self._reseed = None
        self._stack.close()

    def begin_iteration(self, position: int, item: Any, is_real: bool) -> None:
        """Note an iteration."""
        self._is_real = is_real
        if is_real:
            self._key = position
        if is_real and self.is_compared and not isinstance(item, int | None):
            self._items[position] = describe_item(item)

    def note_call(self, arguments: Any) -> None:
        """Note the arguments of a module. Only an iteration's first call counts, since later ones have roundings."""
        if torch.is_autocast_enabled("cpu"):
            self._precision = 2
        if self._is_real and self.is_compared and torch.is_grad_enabled() and self._key not in self._inputs:
            self._inputs[self._key] = describe_item(arguments)

    def note_batch(self, batch: Any) -> None:
        """Note a batch that the script has taken from a loader by itself."""
        if self._batch is None and self.is_compared:
            self._batch = describe_item(batch)

    @contextmanager
    def measure(self) -> Iterator[None]:
        """Note what a backward pass within this context adds to the gradients."""
        before = self._fold()
        yield
        after = self._fold()
        self._size = max(self._size, float(after.norm()))
        directions = torch.randn(_SKETCHED, _FOLDED, generator=torch.Generator().manual_seed(0), device="cpu").to(after)
        sketch = directions @ (after - before) / _SKETCHED**0.5
        self._sketches[self._key] = self._sketches.get(self._key, 0) + sketch

    @torch.no_grad()
    def _fold(self) -> Tensor:
        """Return a linear function (_FOLDED,) of the gradients that depends on all their entries."""
        first = self._parameters[0]
        folded = torch.zeros(
            _FOLDED, dtype=torch.promote_types(first.dtype.to_real(), torch.float32), device=first.device
        )
        for parameter in self._parameters if self.is_compared else ():
            folded = folded.roll(1)
            if parameter.grad is not None:
                flat = _peek(parameter.grad).to_dense().real.flatten()
                rest = len(flat) % _FOLDED
                folded += flat[rest:].view(-1, _FOLDED).sum(0, dtype=folded.dtype).to(folded.device)
                folded[:rest] += flat[:rest].to(folded)
        return folded.cpu()

    def describe(self, divisors: Mapping[int, float], parts: int) -> dict[str, Any]:
        """Return the record as a JSON value."""
        return {
            "gradients": {str(key): each.tolist() for key, each in self._sketches.items()},
            "inputs": {str(key): each for key, each in self._inputs.items()},
            "items": {str(key): each for key, each in self._items.items()},
            "tolerance": self._size * _TOLERANCES[max(2, self._precision)],
            "batch": self._batch,
            "divisors": list(divisors.values()),
            "parts": parts,
        }


def _compare(whole: Record, own: Record, holds_batches: bool) -> str:
    if holds_batches and own["batch"] is not None and own["batch"] == whole["batch"]:
        return _SAME_BATCHES
    for key, sketch in own["gradients"].items():
        if dist(sketch, whole["gradients"].get(key, [0.0] * _SKETCHED)) <= whole["tolerance"]:
            continue
        has_same_item = own["items"].get(key) == whole["items"].get(key)
        if has_same_item and own["inputs"].get(key) == whole["inputs"].get(key):
            return _DIFFERS
        if has_same_item and key in own["items"] and own["has_repeated"] and not holds_batches:
            return _DIFFERS  # the repeats of an earlier check have changed a state of the script
        if not own["is_steady"]:
            return UNSTEADY if has_same_item else NOT_COMPARABLE
    for divisor, right in zip(own["divisors"] if holds_batches else (), whole["divisors"], strict=False):
        count = divisor / own["parts"]
        if not isclose(divisor, right, rel_tol=1e-6) and not isclose(count, round(count), rel_tol=1e-6):
            return _NO_COUNT
    return ""


def find_problem(records: Sequence[Record], holds_batches: bool) -> str | None:
    """Return what is wrong with a division; "" if nothing is, and None if the step can't tell.

    Args:
        records: Those of all processes, each with its "shard", the "end" of its step, and whether that
            "is_complete" and "is_steady".

    Raises:
        QuorateError: If the workers' steps have come apart.
    """
    if any(each["end"] != records[0]["end"] for each in records):
        if holds_batches and all(each["is_complete"] for each in records):
            raise QuorateError(*_OTHER_STEPS)
        return None
    if not all(isfinite(sum(sketch)) for each in records for sketch in each["gradients"].values()):
        return None
    wholes = {each["shard"]: each for each in reversed(records)}
    return max(_compare(wholes[each["shard"]], each, holds_batches) for each in records if each not in wholes.values())
