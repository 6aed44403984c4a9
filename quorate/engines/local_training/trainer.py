"""Trains many clients at once, with the fastest strategy that their model allows.

The strategy depends only on the model, the optimizer and the shapes, so that equal runs are bit-identical. Clients with
an MLP are trained side by side: in low-rank form if they take few steps (`low_rank_mlp`), otherwise with fused updates
(`fused_mlp`). Up to rounding, the results equal those of sequential training (`one_by_one`), which is used for all
other models.
"""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Literal

import torch

from quorate.core import processors
from quorate.core.errors import QuorateError
from quorate.engines.local_training.compiled_model import CompiledModel
from quorate.engines.local_training.layers import as_mlp, parameter_slices
from quorate.engines.local_training.losses import BatchedLoss
from quorate.engines.local_training.one_by_one import OneByOne
from quorate.engines.local_training.steps import UpdateRule, group_key, why_not_plain
from quorate.federated.lazy_updates import LazyUpdate, materialize_tensor
from quorate.federated.local import LocalWork, Trained, find_gpu
from quorate.training.gradient import Gradient
from quorate.training.trial_pass import Rollback

if TYPE_CHECKING:
    from quorate.engines.local_training.process_pool import ProcessPool

_PAYS = 5.0  # CPU seconds of local training after which the rest is assumed to be long enough for a second process
_LARGEST = 1 << 26  # elements of the largest model that "auto" copies to a second process


@dataclass
class CohortTrainer:
    """Trains the cohort of a round; it is a `quorate.federated.local.Train`.

    Args:
        gradient: the task's gradient function.
        exact: train one client after another, bit-identical to real clients.
        processes: number of processes that share the work, this one included; "auto" adds a second if a core is idle
            and there is enough work. The others start in the background, and get work when they are ready; the results
            are bit-identical.
    """

    gradient: Gradient
    exact: bool = False
    processes: int | Literal["auto"] = 1
    reasons: dict[str, None] = field(default_factory=dict)
    """The reasons why training fell back to one client after another; for the run's record."""

    def __post_init__(self) -> None:
        """Set up the sequential fallback trainer; the compiled model and process pool are created later."""
        self._model: CompiledModel | None = None
        self._one_by_one = OneByOne(self.gradient)
        self._rollback = Rollback(self.gradient.objective.loss)  # the hand-written passes call no layer
        self._is_compiled = False
        self._pool: ProcessPool | None = None
        self._spent = 0.0

    @torch.no_grad()
    def __call__(self, works: Sequence[LocalWork]) -> list[Trained | QuorateError]:
        """Train clients, and return the result of each, in order."""
        works = [
            replace(work, start=materialize_tensor(work.start)) if isinstance(work.start, LazyUpdate) else work
            for work in works
        ]
        results: list[Trained | QuorateError | None] = [None] * len(works)
        groups: dict[tuple[object, ...], list[int]] = {}
        for place, work in enumerate(works):
            groups.setdefault(group_key(work), []).append(place)
        for places in groups.values():
            group = [works[place] for place in places]
            trained = self.train_side_by_side(group)
            for place, result in zip(places, trained or self._train_one_by_one(group), strict=True):
                results[place] = result
        return [result for result in results if result is not None]

    def _train_one_by_one(self, works: Sequence[LocalWork]) -> list[Trained | QuorateError]:
        """Train each client separately with autograd, and return each client's result or error."""
        results = self._train_chunks(self._one_by_one, [[work] for work in works])
        return [
            each
            for work, result in zip(works, results, strict=True)
            for each in self._one_by_one.results([work], result)
        ]

    def train_side_by_side(self, works: Sequence[LocalWork]) -> list[Trained | QuorateError] | None:
        """Train clients with the same `group_key` as a batch; return None if they must be trained sequentially."""
        if self.exact or works[0].accumulates:
            return None
        first = next((work for work in works if work.sizes), None)
        if first is None:
            return [Trained(work.start.clone(), 0.0, 0) for work in works]
        reason = why_not_plain(first.optimizer) or self._compile(first)
        if reason is None:
            rule = UpdateRule.from_works(works[:1], self.gradient.objective.l2)
            if any(rule.trains_partly(parameter) for parameter in parameter_slices(self.gradient.layout).values()):
                reason = "a parameter of the model is trained only partly"
        if reason is None:
            try:
                with self._rollback.attempt():
                    return self._train_in_chunks(works)
            except Exception as error:  # whatever it is, the task raises it again one by one if it is the task's own
                reason = (
                    f"the hand-written backward pass failed: {(str(error) or type(error).__name__).splitlines()[0]}"
                )
        self.reasons[reason] = None
        return None

    def _compile(self, work: LocalWork) -> str | None:
        """Prepare the model for the hand-written backward pass; return the reason if that is impossible, else None."""
        gradient = self.gradient
        if gradient.sequential is not None:
            return gradient.sequential
        if not self._is_compiled:
            try:
                with torch.enable_grad():
                    gradient.probe(work.start, next(work.batches))
            except QuorateError:
                return "the task failed"
            objective, layout = gradient.objective, gradient.layout
            model = as_mlp(objective, layout, gradient.data.x[0])
            if model is not None:
                loss = BatchedLoss(objective.loss, gradient.data.y)
                self._model = CompiledModel(model, objective.l2, layout.numel, gradient.data, loss)
            self._is_compiled = True
        return gradient.sequential or (None if self._model is not None else "the model is not a plain MLP")

    def _train_in_chunks(self, works: Sequence[LocalWork]) -> list[Trained | QuorateError]:
        """Train groups of clients with similar work on the compiled model; return results in input order."""
        model = self._model
        assert model is not None
        sizes = [work.sizes for work in works]
        results: list[Trained | QuorateError] = [
            Trained(work.start if each else work.start.clone(), 0.0, 0) for work, each in zip(works, sizes, strict=True)
        ]
        order = sorted(
            (place for place, each in enumerate(sizes) if each), key=lambda place: _work_sort_key(sizes[place])
        )
        pool, chunks = self._get_or_start_pool(model), list[list[int]]()
        processes = pool.ready if pool else 1
        while order:
            count = -(-len(order) // model.chunk_size(sizes[order[0]]))
            if not chunks and model.can_split(sizes[order[0]]):
                count = max(count, min(processes, len(order)))
            size = -(-len(order) // count)
            chunks.append(order[:size])
            order = order[size:]
        given = [[works[place] for place in chunk] for chunk in chunks]
        for chunk, group, result in zip(chunks, given, self._train_chunks(model, given), strict=True):
            for place, each in zip(chunk, model.results(group, result), strict=True):
                results[place] = each
        return results

    def _train_chunks(self, model: CompiledModel | OneByOne, chunks: Sequence[Sequence[LocalWork]]) -> list[Any]:
        """Train chunks of clients, on several processes if that is worthwhile."""
        began, accumulates = time.process_time(), chunks[0][0].accumulates
        pool = None if accumulates else self._get_or_start_pool(model)
        trained = pool.train(chunks) if pool and pool.ready > 1 else [model.train(chunk) for chunk in chunks]
        self._spent += time.process_time() - began
        return trained

    def _get_or_start_pool(self, model: CompiledModel | OneByOne) -> ProcessPool | None:
        """Return the process pool for this model, starting it first if that is worthwhile; None if there is none."""
        if self._pool is None and self._should_use_pool():
            from quorate.engines.local_training.process_pool import ProcessPool

            self._pool = ProcessPool(model, 2 if self.processes == "auto" else self.processes)
        return self._pool if self._pool is not None and self._pool.model is model else None

    def _should_use_pool(self) -> bool:
        """Return whether extra processes are worthwhile; with "auto", never if each would have to read files itself."""
        if find_gpu(self.gradient) is not None:  # each would need the model on the GPU
            return False
        if self.processes != "auto":
            return self.processes > 1
        is_small = self.gradient.data.in_memory and self.gradient.layout.numel <= _LARGEST
        return self._spent >= _PAYS and is_small and _has_idle_core()

    @property
    def lost(self) -> list[str]:
        """The reasons why worker processes could not be started, or were lost; for the run's record."""
        return [] if self._pool is None else self._pool.lost

    def wait(self, seconds: float) -> bool:
        """Wait up to `seconds` for all worker processes to be ready; return whether they are."""
        return self._pool is not None and self._pool.wait(seconds)

    def close(self) -> None:
        """Terminate the worker processes; the trainer continues without them."""
        if self._pool is not None:
            self._pool.close()


def _has_idle_core() -> bool:
    """Return whether this process may use a core that no other process is busy on."""
    cores = processors.available()
    return cores > 1 and os.getloadavg()[0] <= cores - 0.5


def _work_sort_key(sizes: Sequence[int]) -> tuple[int, int]:
    """Return a sorting key by which clients with the most, and the largest, steps come first."""
    return -len(sizes), -max(sizes)
