"""Converts findings to JSON records: statistics, and recovered samples as images or table rows."""

from __future__ import annotations

import base64
import math
from collections.abc import Sequence
from statistics import fmean, mode, stdev
from typing import Any

import torch
from torch import Tensor

from quorate.privacy.leakage import Finding
from quorate.privacy.leakage.comparison import is_exact
from quorate.privacy.leakage.image_quality import HIGHEST
from quorate.privacy.leakage.joined_inputs import join_inputs
from quorate.tasks import Task

PAIRS = 8
"""The maximum number of recovered samples shown for each attack."""
_SIDE = 8  # pixels from which a row that fills a square counts as an image, as in `Prior.picture`
_PUBLIC = 500  # samples that show what is frequent
_COLUMNS = 12  # that are shown of a row without a description

Record = dict[str, Any]


def findings_to_records(findings: Sequence[Finding], task: Task) -> list[Record]:
    """Return a record for each attack on a target: the mean over its trials, and up to `PAIRS` of the best samples.

    Returns:
        Records with the fields of `Finding`, the number of `trials`, the number of trials with an `exact` recovery, and
        whether the attack `leaks`: whether its mean is significantly better than guessing, or it recovers more samples
        exactly than guessing does. An exact recovery harms that person even if other samples stay hidden.
    """
    groups: dict[tuple[str, str, str, str], list[Finding]] = {}
    for each in findings:
        groups.setdefault((each.party, each.target, each.measure, each.attack), []).append(each)
    return [_summarize_trials(group, task) for group in groups.values()]


def _summarize_trials(group: Sequence[Finding], task: Task) -> Record:
    """Summarize the trials of one attack as a record: mean, confidence interval, `leaks` flag and best samples."""
    first, values, chances = group[0], [each.value for each in group], [each.chance for each in group]
    value, low, high = fmean(values), first.low, first.high
    if len(group) > 1:
        half, (least, most) = _half_width(values), _metric_range(first.measure)
        low, high = max(least, value - half), min(most, value + half)
        gains = [each.value - each.chance for each in group]  # in pairs, as some targets are easier to guess
        leaks = fmean(gains) > _half_width(gains)
    else:
        leaks = first.chance < (value if low is None else low)
    exact = [(is_exact(each.value, each.measure), is_exact(each.chance, each.measure)) for each in group]
    leaks = leaks or exact.count((True, False)) > exact.count((False, True))
    found: Record = {name: getattr(first, name) for name in ("party", "target", "measure", "attack")}
    found |= {"value": value, "low": low, "high": high, "chance": fmean(chances), "trials": len(group), "leaks": leaks}
    found["exact"] = sum(recovered for recovered, _ in exact)
    if pairs := _best_pairs(group):
        recovered, true = (torch.stack(each) for each in zip(*pairs, strict=True))
        found["samples"] = _serialize_samples(recovered, true, task)
    return found


def _best_pairs(group: Sequence[Finding]) -> list[tuple[Tensor, Tensor]]:
    """Return up to `PAIRS` (recovered, true) sample pairs, taken from the trials in turn, without duplicates."""
    shown = [each.samples for each in sorted(group, key=lambda each: -each.value) if each.samples is not None]
    found = list[tuple[Tensor, Tensor]]()
    for place in range(PAIRS):
        for recovered, true in shown:
            if (
                place < len(true)
                and len(found) < PAIRS
                and not any(torch.equal(true[place], each) for _, each in found)
            ):
                found.append((recovered[place].cpu(), true[place].cpu()))
    return found


def _metric_range(measure: str) -> tuple[float, float]:
    """Return the smallest and the largest possible value of a metric."""
    return (0.0, HIGHEST) if measure.endswith("dB") else (0.0, 100.0) if measure.endswith("%") else (0.0, 1.0)


def _half_width(values: Sequence[float]) -> float:
    """Return half the width of the 95 % confidence interval of the mean, by Student's t-distribution."""
    from scipy.special import stdtrit

    return float(stdtrit(len(values) - 1, 0.975)) * stdev(values) / math.sqrt(len(values))


def _serialize_samples(recovered: Tensor, true: Tensor, task: Task) -> Record:
    """Serialize recovered and true samples for JSON, as base64 images or as table rows."""
    shape = _image_shape(true.shape[1:]) if true.is_floating_point() else None
    if shape is None or task.describe is not None:
        rows = [[_format_sample_row(each, task) for each in pair] for pair in zip(true, recovered, strict=True)]
        return {"rows": rows, "frequent": _most_frequent_values(task)}
    public = _read_public_inputs(task)
    low, high = float(public.min()), float(public.max())
    pixels = [_encode_images(each.reshape(-1, *shape), low, high) for each in (true, recovered)]
    return {"shape": list(shape), "true": pixels[0], "recovered": pixels[1]}


def _read_public_inputs(task: Task) -> Tensor:
    """Return the test inputs, or their first batch if they are not in memory."""
    if task.test.in_memory:
        return task.test.x
    return join_inputs(next(task.test.batches(_PUBLIC))[0])


def _image_shape(shape: Sequence[int]) -> tuple[int, int, int] | None:
    """Return channels, height and width of inputs that are images; None for others."""
    if len(shape) == 3 and shape[0] in (1, 3):
        return shape[0], shape[1], shape[2]
    if len(shape) == 1 and (side := math.isqrt(shape[0])) >= _SIDE and side**2 == shape[0]:
        return 1, side, side
    return None


def _encode_images(images: Tensor, low: float, high: float) -> list[str]:
    """Scale images from [`low`, `high`] to 8 bits, and return each one's raw bytes in base64."""
    scaled = (images.double() - low) / max(high - low, 1e-12)
    whole = (scaled.nan_to_num(0.0).clamp(0, 1) * 255).round().to(torch.uint8)
    return [base64.b64encode(each.contiguous().numpy().tobytes()).decode() for each in whole]


def _most_frequent_values(task: Task) -> dict[str, str]:
    """Return each column's most frequent value in the test data, which can be guessed without any attack."""
    public = [_format_sample_row(each, task) for each in _read_public_inputs(task)[:_PUBLIC]]
    return {name: mode([each[name] for each in public]) for name in (public[0] if public else ())}


def _format_sample_row(sample: Tensor, task: Task) -> dict[str, str]:
    """Return a sample's inputs as text, by column."""
    if task.describe is not None:
        return dict(task.describe(sample))
    return {str(place): f"{value:.3g}" for place, value in enumerate(sample.reshape(-1)[:_COLUMNS].tolist(), 1)}
