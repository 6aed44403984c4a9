"""Compute the loss and the metrics of a whole test set, also if the model's outputs come in separate chunks.

Outputs come in chunks if batches have different lengths, or don't fit into memory together. Accuracy is counted across
chunks, and a loss is weighted by its normaliser. Every other metric gets all chunks at once, padded as transformers'
`Trainer` does.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import chain, islice
from typing import Any

from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.core.model_draws import seed_evaluation
from quorate.core.normalizer import IGNORED, compute_normalizer, is_sum, unwrap_loss
from quorate.core.warning_kinds import DataLimit, issue_warning
from quorate.tasks import Data, accuracy, accuracy_of_probabilities, count_correct, own_loss
from quorate.training.gradient import describe_exception
from quorate.training.losses.loss_calls import LossCalls
from quorate.training.metrics.accuracy import Accuracy
from quorate.training.metrics.evaluation import fits_in_memory
from quorate.training.metrics.joined_outputs import concatenate_outputs, output_bytes, take_rows

LOSS = "test_loss"
"""The key of the loss among the metrics."""
Measure = Callable[[Any, Any], Any]
Measured = tuple[dict[str, float], dict[str, str]]
"""Metric values by name, and the reason why each failed metric is missing, by name."""

_TOO_LARGE = (
    "it needs the outputs for all test data at once, which take over 1 GiB; use fewer test samples or, if it is a mean"
    " over samples, declare that: `{name}.normalizer = len`"
)
_UNKNOWN_DENOMINATOR = (
    "the mean of its values on batches may differ from the loss of the whole set; if the loss"
    " function is a mean, declare"
    " its denominator: `loss.normalizer = len`, or `loss.normalizer = lambda y: (y != PAD).sum()`"
)
_NOT_EXACT = DataLimit(  # of a loss that the model computes, or in a run of version 0.9
    "the test loss is a mean over batches, as in transformers' Trainer, since the test data don't fit into one"
)


def measure_whole(measures: Mapping[str, Measure], output: Any, y: Tensor) -> Measured:
    """Apply each metric to a model's output and the targets; return the values and the reasons for any failures."""
    values, problems = dict[str, float](), dict[str, str]()
    output = output.cpu() if isinstance(output, Tensor) else output  # where the targets are
    for name, measure in measures.items():
        try:
            with seed_evaluation("metric"):
                found = measure(output, y)
        except (Exception, SystemExit) as error:
            problems[name] = _describe_error(error)
            continue
        try:
            values[name] = float(found.detach() if isinstance(found, Tensor) else found)
        except (TypeError, ValueError, RuntimeError):
            what = f"a tensor of shape {tuple(found.shape)}" if isinstance(found, Tensor) else repr(found)[:40]
            problems[name] = f"it must return one number, but returned {what}"
    return values, problems


def measure_pieces(
    measures: Mapping[str, Measure], pieces: Iterable[tuple[Any, Tensor]], data: Data, *, exact: bool
) -> Measured:
    """Compute the loss and the metrics over all chunks of a model's outputs together.

    Args:
        measures: the loss under the key `LOSS`, and the metrics.
        pieces: outputs and targets, as `outputs_on` yields them.
        data: The data set that the batches come from; its collator knows the padding of targets.
        exact: Whether a loss function counts as failed if only the mean of its values on the chunks is known.
    """
    rest = iter(pieces)
    first = list(islice(rest, 2))
    if len(first) < 2:
        return measure_whole(measures, *first[0]) if first else ({}, {})
    of_probabilities = Accuracy(0.5, ignored=IGNORED)
    measures = {
        name: of_probabilities if each is accuracy_of_probabilities else each for name, each in measures.items()
    }
    means = {name: _Mean(each, name == LOSS) for name, each in measures.items() if name == LOSS or _is_mean(each)}
    others = {name: each for name, each in measures.items() if name not in means}
    held: list[tuple[Any, Tensor]] | None = []
    samples, largest = 0, 0.0
    for piece in chain(first, rest):
        for mean in means.values():
            with seed_evaluation("metric", samples):
                mean.add(piece)
        samples, largest = samples + len(piece[1]), max(largest, output_bytes(piece[0]) / len(piece[1]))
        is_needed = others or (LOSS in means and means[LOSS].may_be_padded)
        if held is not None and is_needed and fits_in_memory(samples * largest):
            held.append(piece)
        else:
            held = None
    values = {name: mean.value for name, mean in means.items() if mean.problem is None}
    problems = {name: mean.problem for name, mean in means.items() if mean.problem is not None}
    padding = None if held is None else data.find_padding()
    if LOSS in values:
        whole = (
            None
            if held is None or not means[LOSS].may_be_padded
            else _compute_padded_loss(measures[LOSS], held, padding)
        )
        if whole is not None:
            values[LOSS] = whole
        elif exact and means[LOSS].may_be_padded and not means[LOSS].is_exact:
            del values[LOSS]
            problems[LOSS] = _UNKNOWN_DENOMINATOR
        elif not means[LOSS].is_exact:
            issue_warning(_NOT_EXACT)
    if held is None:
        problems |= {name: _TOO_LARGE.format(name=name) for name in others}
    elif others:
        padding = IGNORED if padding is None else padding
        of_outputs = padding if held[0][1].is_floating_point() else IGNORED
        found, reasons = measure_whole(others, *_concatenate_pieces(held, of_outputs, padding))
        values, problems = values | found, problems | reasons
    return {name: values[name] for name in measures if name in values}, problems


def _is_mean(metric: Measure) -> bool:
    """Return whether a metric is a weighted mean, so that it can be accumulated chunk by chunk."""
    return metric is accuracy or isinstance(metric, Accuracy) or hasattr(metric, "normalizer")


class _Mean:
    """Accumulates a loss or metric as a weighted mean of its values on chunks of outputs."""

    def __init__(self, measure: Measure, is_loss: bool) -> None:
        """Begin an empty running mean of a loss or metric, and detect whether the loss is a sum or a custom one."""
        self._measure, self._sum, self._weight = measure, 0.0, 0.0
        self._adds_up = is_loss and is_sum(measure)
        self.may_be_padded = is_loss and not (measure is own_loss or unwrap_loss(measure) or _is_mean(measure))
        """Whether this is a custom loss, which is better applied to all chunks at once."""
        self._factor: float | None = None
        self.is_exact = True
        self.problem: str | None = None

    @property
    def value(self) -> float:
        """The mean over all chunks (the sum for a summed loss); nan if the total weight is 0."""
        return self._sum if self._adds_up else self._sum / self._weight if self._weight else math.nan

    def add(self, piece: tuple[Any, Tensor]) -> None:
        """Add a model's output and its targets."""
        if self.problem is None:
            try:
                total, weight = self._weigh(piece)
                self._sum, self._weight = self._sum + total, self._weight + weight
            except (Exception, SystemExit) as error:
                self.problem = _describe_error(error)

    def _weigh(self, piece: tuple[Any, Tensor]) -> tuple[float, float]:
        """Return the numerator and the denominator that one chunk of outputs contributes to the mean."""
        measure, (output, y) = self._measure, piece
        if measure is accuracy or isinstance(measure, Accuracy):
            return measure.count(output, y) if isinstance(measure, Accuracy) else count_correct(output, y)
        with LossCalls() as recorded:
            value = float(measure(output, y))
        if self._adds_up:
            return value, 1.0
        known = (getattr(piece, "normalizer", None), compute_normalizer(measure, y))
        weight = next((each for each in known if each is not None), None)
        if weight is None and (weight := recorded.compute_normalizer()):
            # Only a multiple of torch's losses is a mean, too; their root is not.
            terms = sum(float(call.result) for call in recorded.calls)
            if terms:
                self._factor = value / terms if self._factor is None else self._factor
                self.is_exact &= math.isclose(value / terms, self._factor, rel_tol=1e-5)
        if weight is None:
            weight, self.is_exact = len(y), False
        return (value * weight if weight else 0.0), weight


def _concatenate_pieces(
    pieces: Sequence[tuple[Any, Tensor]], of_outputs: float, of_targets: float
) -> tuple[Any, Tensor]:
    """Concatenate the chunks' outputs and targets, padded with the values `of_outputs` and `of_targets`."""
    outputs, targets = zip(*pieces, strict=True)
    normalizers = [getattr(each, "normalizer", None) for each in pieces]
    weights = [len(y) if each is None else each for y, each in zip(targets, normalizers, strict=True)]
    return concatenate_outputs(outputs, weights, of_outputs), concatenate_outputs(targets, weights, of_targets)


def _compute_padded_loss(loss: Measure, pieces: Sequence[tuple[Any, Tensor]], padding: float | None) -> float | None:
    """Compute the loss on all chunks padded into one batch; None if padding changes the shortest chunk's loss."""
    try:
        output, y = _concatenate_pieces(pieces, 0.0, IGNORED if padding is None else padding)
        place = min(range(len(pieces)), key=lambda each: pieces[each][1][0].numel())
        start = sum(len(each) for _, each in pieces[:place])
        rows = slice(start, start + len(pieces[place][1]))
        alone, padded = float(loss(*pieces[place])), float(loss(take_rows(output, rows), y[rows]))
        is_same = math.isclose(alone, padded, rel_tol=1e-5) or (math.isnan(alone) and math.isnan(padded))
        return float(loss(output, y)) if is_same else None
    except Exception:  # it does not take the padding
        return None


def _describe_error(error: BaseException) -> str:
    """Return a Quorate error's problem without its hint, or a description of any other exception."""
    return error.problem if isinstance(error, QuorateError) else describe_exception(error)
