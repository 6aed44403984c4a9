"""Detects state that a program commits as shared, although it differs between workers.

A checkpoint holds shared state once. So each worker also stores a fingerprint of its own copy, and compares it with the
state that it is given back. This needs no messages. Unlike a hash, a fingerprint allows for different rounding.
"""

from __future__ import annotations

import json
import math
import os
from collections.abc import Iterable, Mapping
from functools import cache
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.core.files import write_atomically
from quorate.core.trees import Tree, leaves
from quorate.core.warning_kinds import Expense, issue_warning

Fingerprint = Mapping[str, list[float]]
"""For each finite tensor, the tolerated distance followed by a few random projections."""

_OVERRIDE = "QUORATE_ACCEPT_SHARED_STATE"
_BLOCK = 1 << 14  # entries that are projected at a time
_PROJECTIONS = 4
_TOLERANCE = 1e-5  # of a tensor's norm
_KEPT_STEPS = 8


def compute_fingerprint(shared: Tree) -> Fingerprint:
    """Return the fingerprint of a state."""
    found = {name: _project(tensor) for name, tensor in leaves(shared)}
    return {name: numbers for name, numbers in found.items() if all(map(math.isfinite, numbers))}


@cache
def _draw_directions() -> Tensor:
    """Return (projections, block) directions that roughly preserve distances; NumPy keeps this generator stable."""
    return torch.from_numpy(np.random.RandomState(0).randn(_PROJECTIONS, _BLOCK) / math.sqrt(_PROJECTIONS))


def _project(tensor: Tensor) -> list[float]:
    """Return the tolerated distance and the projections of a tensor."""
    if tensor.is_complex():
        tensor = torch.view_as_real(tensor)
    tolerance = 1e-12  # the rounding of the projections
    if tensor.is_floating_point():
        tolerance = max(_TOLERANCE, torch.finfo(tensor.dtype).eps)
    squares = 0.0
    projections = np.zeros(_PROJECTIONS)
    for number, block in enumerate(tensor.detach().reshape(-1).split(_BLOCK)):
        values = block.cpu().double()
        squares += float(values @ values)
        if not math.isfinite(squares):
            break
        weight = 1 + math.sin(number) / 2  # so that the order of blocks matters
        projections += weight * (_draw_directions()[:, : len(values)] @ values).numpy()
    return [tolerance * math.sqrt(squares), *projections.tolist()]


def _describe_difference(first: Fingerprint, second: Fingerprint) -> str | None:
    """Name the first tensor that differs by more than rounding; None if there is none."""
    for name, (tolerated, *projections) in first.items():
        if name in second and math.dist(projections, second[name][1:]) > tolerated:
            return f"the program commits `{name}` as shared, but it differs between workers"
    return None


def warn_if_different(fingerprints: Mapping[str, Fingerprint]) -> None:
    """Warn if the ranks have committed different shared states."""
    first, *others = fingerprints.values()
    for other in others:
        difference = _describe_difference(first, other)
        if difference is not None:
            text = f"{difference}, so the run can't be resumed. Commit and restore it as the worker's own state"
            issue_warning(Expense(text), stacklevel=2)
            return


def require_same(committed: Iterable[Fingerprint | None], restored: Tree, step: int) -> None:
    """Raise `QuorateError` if one of some ranks would continue with another shared state than it has committed."""
    known = [each for each in committed if each is not None]
    if not known or os.environ.get(_OVERRIDE) == "1":
        return
    found = compute_fingerprint(restored)
    for fingerprint in known:
        difference = _describe_difference(fingerprint, found)
        if difference is None:
            continue
        raise QuorateError(
            f"{difference}, and only the first worker's value of step {step} was kept",
            f"commit and restore it as the worker's own state, in a new run; or set {_OVERRIDE}=1 to give all workers"
            " the value that was kept",
        )


class FingerprintFile:
    """The last fingerprints of a rank that may write no checkpoints of its own."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / "shared_fingerprints.json"

    def add(self, step: int, shared: Tree) -> None:
        """Store the fingerprint of a step's shared state."""
        earlier = [(at, each) for at, each in self._read().items() if int(at) < step]
        kept = dict(earlier[-_KEPT_STEPS:])
        kept[str(step)] = compute_fingerprint(shared)
        write_atomically(self._path, json.dumps(kept).encode())

    def check(self, step: int, restored: Tree) -> None:
        """Compare a restored state with the step's fingerprint, if there is one; see `require_same`."""
        require_same([self._read().get(str(step))], restored, step)

    def _read(self) -> dict[str, Fingerprint]:
        try:
            return dict(json.loads(self._path.read_bytes()))
        except FileNotFoundError:
            return {}
        except (TypeError, ValueError) as error:
            raise QuorateError(f"{self._path} is damaged: {error}", "remove this file") from error
