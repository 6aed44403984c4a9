"""Weights with which the losses of the parts of a batch add up to the loss of the whole batch.

Parts, micro-batches and workers are averaged by their numbers of samples. A term that is divided by something else, as
by its labels that are not ignored, is therefore multiplied by

    (its normaliser in the part / samples of the part) / (its normaliser in the batch / samples of the batch).

A sum is multiplied by (samples of the batch / samples of the part). Where the normaliser is proportional to the number
of samples, nothing is counted, multiplied or sent.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from copy import copy
from functools import cached_property
from math import isclose
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor
from torch.autograd.graph import saved_tensors_hooks

from quorate.core.prng import Rand
from quorate.core.warning_kinds import DataLimit, issue_warning
from quorate.tasks import Data
from quorate.training.call_mode import find_tensors
from quorate.training.losses.loss_terms import Term, Trial, known_terms, observed_terms
from quorate.training.losses.reductions import Reduction, ReductionMode, attached_zero

_TRIALS = ((0.0, 0.5), (0.25, 0.75, 0.999))  # places in the data of the samples of the two trial batches
_ATTEMPTS, _SHIFT = 8, 0.382  # for each of them, and the distance between their places
_SMALL = 1 << 10  # entries of the tensors that a trial keeps for its backward pass, which covers only scalars
_FEWEST_READ, _MOST_READ, _READ_ENTRIES = 16, 1 << 10, 1 << 21  # of samples that are not in memory


class Normalizers(NamedTuple):
    """The loss denominators of a whole batch, which each of its parts needs to weight its loss.

    Args:
        per_sample: the normaliser of each term, divided by the number of samples.
        samples: The number of samples of the whole batch.
        assumed: whether the values were assumed rather than counted, because all sampled examples had the same.
    """

    per_sample: tuple[float, ...]
    samples: int
    assumed: bool = False


def combine_counts(
    counts: Sequence[Sequence[float]], sizes: Sequence[int], weights: Sequence[float] | None = None
) -> Normalizers:
    """Return the normalisers of a batch from the counts of its parts.

    Args:
        counts: The normaliser of each term, for each part.
        sizes: The number of samples of each part.
        weights: The weights of the parts in the average of their gradients; None: their fractions of the samples.
    """
    shares = [size / sum(sizes) for size in sizes] if weights is None else weights
    per_sample = tuple(
        sum(share * count / size for share, count, size in zip(shares, of_term, sizes, strict=True) if size)
        for of_term in zip(*counts, strict=True)
    )
    return Normalizers(per_sample, sum(sizes))


class Observer(Protocol):
    """A context around the computation of a loss, which then passes through `finish`."""

    def __enter__(self) -> object:
        """Begin the forward pass."""

    def __exit__(self, *details: object) -> None:
        """End the forward pass."""

    def finish(self, loss: Any, output: Any) -> Any:
        """Return the loss to continue with, given the model's output."""


Forward = Callable[[Any, Any, Observer | None], Any]
"""Computes the loss of inputs and targets under an observer."""


class Weighting(ReductionMode):
    """An observer that weights the terms of the loss of one part of a batch.

    Args:
        y: the part's targets.
        samples: The number of samples of the part.
        whole: The normalisers of the batch; None: the terms are only counted.
    """

    def __init__(self, terms: Sequence[Term], y: Any, samples: int, whole: Normalizers | None) -> None:
        """Compute the normaliser of each loss term from the targets `y` of one part of a batch, where possible."""
        super().__init__()
        self._terms, self._samples, self._whole = terms, samples, whole
        self._numbers = {term.site: number for number, term in enumerate(terms)}
        self.counts = [0.0 if term.count is None else term.count(y) or 0.0 for term in terms]
        """The normaliser of each term; some are known only after the forward pass."""
        self.is_neutral = True
        """Whether all weights so far are 1."""

    @property
    def intercepts_calls(self) -> bool:
        """Whether terms are weighted within the forward pass, and not the loss as a whole."""
        return None not in self._numbers

    def __enter__(self) -> Any:
        """Observe the forward pass, unless the loss is weighted as a whole."""
        self._calls.clear()
        return self if None in self._numbers else super().__enter__()

    def __exit__(self, *details: object) -> None:
        """End the forward pass."""
        if None not in self._numbers:
            super().__exit__(*details)

    def on_reduction(self, reduction: Reduction, value: Tensor) -> Tensor:
        """If a reduction is a term of the loss, record its count and return its weighted value."""
        number = self._numbers.get(reduction.site)
        if number is None:
            return value
        self.counts[number] = reduction.count
        return self._weigh(number, value)

    def finish(self, loss: Any, output: Any) -> Any:
        """Weight the loss if it is a single term; otherwise return it unchanged."""
        if None not in self._numbers or not isinstance(loss, Tensor) or loss.dim():
            return loss
        if not self._terms[0].is_sum and not self.counts[0]:  # the loss is NaN
            zeros = [attached_zero(each) for each in find_tensors(output) if each.requires_grad and each.dim()]
            loss = sum(zeros[1:], zeros[0]) if zeros else torch.zeros_like(loss, requires_grad=True)
        return self._weigh(0, loss)

    def _weigh(self, number: int, value: Tensor) -> Tensor:
        """Multiply a term's value by the weight that makes the parts' losses add up to the whole batch's loss."""
        if self._whole is None:
            return value
        if self._terms[number].is_sum:
            weight = self._whole.samples / self._samples
        else:
            per_sample = self._whole.per_sample[number]
            weight = self.counts[number] / self._samples / per_sample if per_sample else 0.0
        if isclose(weight, 1.0, rel_tol=1e-12):
            return value
        self.is_neutral = False
        return value * weight


class LossWeights:
    """The terms of a task's loss that need reweighting when a batch is split; they are found on first use.

    All workers find the same ones, since each has the same data and model.

    Args:
        forward: a function that computes the loss without changing the model or torch's random state.
    """

    def __init__(self, loss: Callable[..., Any], forward: Forward, data: Data) -> None:
        self._loss, self._forward, self._data = loss, forward, data
        self._warnings = set[str]()

    def fork(self) -> LossWeights:
        """Return a copy with its own record of warnings.

        This keeps a trial from suppressing the run's one-time warnings.
        """
        forked = copy(self)
        forked.terms, forked.assumed, forked._warnings = self.terms, self.assumed, set()
        return forked

    @cached_property
    def terms(self) -> Sequence[Term]:
        """The terms whose normaliser may not be proportional to the number of samples."""
        found = known_terms(self._loss)
        if found is None:
            found = self._observe()
        elif found and found[0].ignored is not None and found[0].varies and self._has_probabilities():
            found = [Term(None, count=found[0].count)]  # their class weights are not in the normaliser
        if self._data.in_memory:
            return [each for each in found if each.is_sum or each.varies or self._has_label(each.ignored)]
        return [
            each
            for each in found
            if each.is_sum or each.varies or each.count is not None or self._differs(_shapes) or self._ignores(each)
        ]

    @cached_property
    def assumed(self) -> Normalizers | None:
        """The normalisers assumed for every batch of data that is not in memory.

        The value is None for data in memory, or if the sampled examples don't all agree. The gradient of a step
        checks the assumption.
        """
        terms = self.terms
        if self._data.in_memory or not terms or not self._read or any(e.varies or e.count is None for e in terms):
            return None

        def count(_: Any, y: Any) -> tuple[float, ...]:
            """Return the normaliser of each loss term, computed from the targets `y`."""
            return tuple(Weighting(terms, y, 1, None).counts)

        first = count(*self._read[0])
        return None if self._differs(count) or not all(first) else Normalizers(first, 0, assumed=True)

    @property
    def vary(self) -> bool:
        """Whether the normalisers vary, so that they must be counted for each part of a batch."""
        return bool(self.terms) and self.assumed is None

    @property
    def need_forward(self) -> bool:
        """Whether counting takes a forward pass."""
        return any(each.count is None and not each.is_sum for each in self.terms)

    def count(self, x: Any, y: Any, samples: int, forward: Forward | None = None) -> list[float]:
        """Return the normaliser of each term for some samples.

        Args:
            forward: A forward pass to use instead of the one given to the constructor.
        """
        weighting = Weighting(self.terms, y, samples, None)
        if self.need_forward:
            with torch.enable_grad():  # a term is recognised by its gradient
                (forward or self._forward)(x, y, weighting)
        return weighting.counts

    def are_empty(self, whole: Normalizers) -> list[bool]:
        """Return for each term whether it is a mean over zero labels in a batch."""
        return [not (term.is_sum or each) for term, each in zip(self.terms, whole.per_sample, strict=True)]

    def warn(self, whole: Normalizers) -> None:
        """Warn once about a batch without any label."""
        text = "all labels of a batch are ignored: its loss and gradient count as 0, where PyTorch's loss is NaN"
        if all(self.are_empty(whole)) and text not in self._warnings:
            self._warnings.add(text)
            issue_warning(DataLimit(text), stacklevel=2)

    def _observe(self) -> list[Term]:
        """Find the loss's terms from two trial batches.

        If the trials fail, the result is [], since the first gradient reports the error.
        """
        for saves_memory in (True, False):  # a model may compute gradients in its forward pass
            try:
                return observed_terms(*(self._try_with_labels(places, saves_memory) for places in _TRIALS))
            except Exception:
                continue
        return []

    def _try_with_labels(self, places: Sequence[float], saves_memory: bool) -> Trial:
        """Try several batches and return the trial with the most terms, since a loss may skip terms without labels."""
        best, may_branch = None, False
        for indices in self._list_attempts(places):
            trial = self._run_trial(indices, saves_memory)
            if best is None or not _count_slopes(best) or _count_slopes(trial) > _count_slopes(best):
                best = trial
            may_branch |= trial.may_branch
            if _count_slopes(best) and not may_branch:
                break
        assert best is not None
        return best

    def _list_attempts(self, places: Sequence[float]) -> Iterator[list[int]]:
        """Yield the sample indices of each trial batch; the last includes the extreme targets, which may be rare."""
        for attempt in range(_ATTEMPTS):
            indices = [int((place + attempt * _SHIFT) % 1 * len(self._data)) for place in places]
            yield indices
        if self._data.in_memory and not (y := self._data.y).is_complex():
            sums = y.reshape(len(y), -1).nansum(dim=1)
            yield [int(sums.argmin()), int(sums.argmax()), *indices[2:]]

    def _run_trial(self, indices: Sequence[int], saves_memory: bool) -> Trial:
        """Run the loss on the given samples under a `Trial`; with `saves_memory`, drop large saved tensors."""
        x, y = self._data.take(torch.tensor(indices), Rand(0), ("trial",))
        trial = Trial(x, y, len(indices))
        with torch.enable_grad(), saved_tensors_hooks(_keep_small, _restore) if saves_memory else nullcontext():
            self._forward(x, y, trial)
        return trial

    def _has_probabilities(self) -> bool:
        """Return whether the targets are floating-point, i.e. class probabilities rather than indices."""
        y = self._data.y if self._data.in_memory else [each for _, each in self._read]
        return all(each.is_floating_point() for each in find_tensors(y))

    def _has_label(self, label: int | None) -> bool:
        """Return whether the in-memory targets contain a label value."""
        return label is not None and _contains_label(self._data.y, label)

    def _ignores(self, term: Term) -> bool:
        """Return whether the label that a term ignores occurs in the sampled targets."""
        return term.ignored is not None and any(_contains_label(y, term.ignored) for _, y in self._read)

    def _differs(self, measure: Callable[[Any, Any], object]) -> bool:
        """Return whether a function of (input shapes, targets) gives different values for the sampled examples."""
        return len({measure(*each) for each in self._read}) != 1

    @cached_property
    def _read(self) -> list[tuple[Any, Any]]:
        """The input shapes and targets of a random sample of the training data, or of all of a small data set."""
        order = torch.randperm(len(self._data), generator=Rand(0).fold("normalizers").generator())[:_MOST_READ]
        found, entries = list[tuple[Any, Any]](), 0
        for indices in order.split(1):
            try:
                x, y = self._data.take(indices, Rand(0), ("trial",))
            except Exception:  # the step that needs this sample reports it
                continue
            found.append((tuple(each.shape for each in find_tensors(x)), y))
            entries += sum(each.numel() for each in find_tensors((x, y)))
            if entries > _READ_ENTRIES and len(found) >= _FEWEST_READ:
                break
        return found


def _count_slopes(trial: Trial) -> int:
    """Count the reductions in a trial for which the loss has a non-zero derivative."""
    return sum(map(bool, trial.slopes.values()))


def _shapes(of_inputs: Any, y: Any) -> object:
    """Return a sample's input shapes together with the shapes of its targets."""
    return of_inputs, tuple(each.shape for each in find_tensors(y))


def _contains_label(y: Any, label: int) -> bool:
    """Return whether targets contain a label value; 8-bit targets are widened first, to avoid overflow."""
    return any(
        bool((each.long() == label).any() if each.itemsize < 2 else (each == label).any()) for each in find_tensors(y)
    )


def _keep_small(tensor: Tensor) -> Any:
    """Autograd pack hook: keep a saved tensor only if it is small."""
    return tensor.detach() if tensor.numel() <= _SMALL else None


def _restore(kept: Tensor | None) -> Tensor:
    """Autograd unpack hook: return a kept tensor, or raise if `_keep_small` has dropped it."""
    if kept is None:
        raise LookupError("a trial has not kept this tensor")
    return kept
