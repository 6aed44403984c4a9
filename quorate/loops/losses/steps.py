"""Combines the backward passes of a step, so that its micro-batches count as parts of one batch."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from math import isclose
from typing import NamedTuple

from quorate.loops.losses.means import Mean

_ROUNDING = 1e-2  # of a denominator in bfloat16


class Pass(NamedTuple):
    """A backward pass.

    Args:
        loss: Is equal for the passes that compute the same loss, each on a micro-batch.
        means: Those of the loss; the first one decides the weight.
        scale: The factor by which its gradient was multiplied.
    """

    loss: Hashable
    means: Sequence[Mean]
    rows: int
    scale: float = 1.0


class StepLoss(NamedTuple):
    """The loss of a step.

    Args:
        density: Its denominator for each row of the batch; None if it has none, or several.
        correction: The factor that gives the accumulated gradients their usual size again.
    """

    density: float | None = None
    correction: float = 1.0


def are_close(first: float | None, second: float | None) -> bool:
    """Return whether two denominators are equal but for rounding."""
    return isclose(first or 0.0, second or 0.0, rel_tol=_ROUNDING)


def is_uneven(mean: Mean) -> bool:
    """Return whether a cross-entropy divides by class weights, or by the targets that it does not ignore."""
    if mean.total_weight is None or not are_close(mean.denominator, mean.total_weight):
        return False
    return not are_close(mean.total_weight, mean.positions)


def choose_scale(earlier: Sequence[Pass], new: Pass | None, per_row: bool = False) -> float:
    """Return the factor that lets a micro-batch count by its denominator, relative to the step's first one.

    A script that multiplies its micro-batches' losses by different factors has weighted them itself.

    Args:
        new: None for a pass without a mean, such as that of a penalty, whose size must survive the correction.
        per_row: Whether micro-batches of different sizes count equally, as they do in a single process.
    """
    if new is None:
        return 1 / summarize(list_parts(earlier)).correction
    mean = new.means[0]
    if not mean.denominator:
        return 0.0
    first = next((each for each in earlier if each.loss == new.loss and each.means[0].denominator), None)
    if first is None or not isclose(mean.factor, first.means[0].factor, rel_tol=1e-6):
        return 1.0
    scale = mean.denominator / (first.means[0].denominator or 1.0)
    return scale * first.rows / new.rows if per_row else scale


def _add_denominators(means: Sequence[Mean], rows: int) -> float:
    """Return the denominator of one mean over all micro-batches."""
    denominators = [each.denominator or 0.0 for each in means]
    if len(set(denominators)) == 1 and all(each.is_quotient and each.total_weight is not None for each in means):
        # Trainer divides each sum by the tokens of the whole step, which may include each text's first one.
        tokens = sum(each.total_weight or 0.0 for each in means)
        if tokens <= denominators[0] <= tokens + rows:
            return denominators[0]
    return sum(denominators)


def _find_correction(passes: Sequence[Pass]) -> float:
    """Return the factor that makes the scales of some micro-batches 1 on average."""
    # A script that weights its micro-batches itself has left out those with only padding.
    scales = [each.scale for each in passes if each.means[0].factor]
    return len(scales) / sum(scales) if any(scales) else 1.0


class Part(NamedTuple):
    """One mean of a step's loss, over all its micro-batches."""

    denominator: float
    rows: int
    is_cross_entropy: bool
    is_uneven: bool
    correction: float

    @property
    def density(self) -> float:
        """The denominator for each row."""
        return self.denominator / max(1, self.rows)


def list_parts(passes: Sequence[Pass]) -> list[Part]:
    """Return the means of a step, with the first cross-entropy in front."""
    parts = []
    for loss in dict.fromkeys(each.loss for each in passes):
        same = [each for each in passes if each.loss == loss]
        rows = sum(each.rows for each in same)
        correction = _find_correction(same)
        for means in zip(*(each.means for each in same), strict=True):
            is_cross_entropy = means[0].total_weight is not None
            denominator = _add_denominators(means, rows)
            parts.append(Part(denominator, rows, is_cross_entropy, any(map(is_uneven, means)), correction))
    return sorted(parts, key=lambda each: not each.is_cross_entropy)


def have_one_density(parts: Sequence[Part]) -> bool:
    """Return whether one weight is right for all means of a step."""
    return all(are_close(each.density, parts[0].density) for each in parts)


def summarize(parts: Sequence[Part]) -> StepLoss:
    """Return a step's loss. Among different means, a cross-entropy is taken for the main one."""
    if not parts:
        return StepLoss()
    if parts[0].is_cross_entropy or have_one_density(parts):
        return StepLoss(parts[0].density, parts[0].correction)
    return StepLoss(None, parts[0].correction)
