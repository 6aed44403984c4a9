"""Gives each simulated worker its own tensors, as a process has them, for programs that may write in place."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from typing import Any

from torch import Tensor

from quorate.core.errors import QuorateWarning
from quorate.core.messages import Message
from quorate.core.trees import Tree, leaves
from quorate.engines.simulator.aliasing_checks import AliasingChecker, _clones
from quorate.engines.simulator.event_loop import Future


class Isolation(AliasingChecker):
    """Copies states and messages where the checker does, but allows writes to the copies."""

    def __init__(self) -> None:
        super().__init__()
        self._sums: dict[tuple[int, str], float] = {}
        self._has_warned = False

    def copies(self, tree: Any) -> Any:
        if isinstance(tree, Mapping):
            return {name: self.copies(value) for name, value in tree.items()}
        return tree.clone() if isinstance(tree, Tensor) else tree

    def track_received(self, rank: int, source: str, message: Message) -> Message:
        return _clones(message)

    def track_inputs(self, rank: int, future: Future[Any], given: Any) -> None:
        """Watch nothing."""

    def copy_for_collective(self, rank: int, future: Future[Any], given: Any) -> Any:
        return given

    def copy_result(self, rank: int, future: Future[Any], result: Any) -> Any:
        return result

    def _compare_shared(self, step: int, shared: Tree) -> None:
        for name, tensor in leaves(shared):
            if not tensor.is_floating_point():
                continue
            total = float(tensor.detach().abs().sum())
            first = self._sums.setdefault((step, name), total)
            if abs(total - first) > 1e-6 * first and not self._has_warned:
                self._has_warned = True
                text = (
                    f"the program commits `{name}` as shared, but it differs between workers in step {step}. A resumed"
                    " run gives all of them the value of rank 0. Commit and restore it as the worker's own state"
                )
                warnings.warn(QuorateWarning(text), stacklevel=2)
