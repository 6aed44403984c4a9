"""Writes and reads `model.json`; a party of vertical training has its own `model-RANK.json`."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from quorate.core.errors import RunError
from quorate.core.files import write_json
from quorate.core.prng import Rand
from quorate.core.torch_internals import tree_leaves
from quorate.tasks import Data
from quorate.tasks.common.signature import PRETRAINED, RANGES, Signature, TensorType
from quorate.training.prepared import PreparedTask
from quorate.training.training import Training

NAME = "model.json"
_SAMPLED = 32  # samples of a data set whose shapes are compared


def save_signature(folder: Path, training: PreparedTask, privacy: Any, rank: int = 0) -> None:
    """Write what a run's model needs besides its tensors and its recipe.

    Args:
        privacy: The run's settings. With noise, no bounds of the data are stored, since they would have none.
    """
    task = training.task
    signature = Signature()
    has_noise = privacy.noise_multiplier > 0 or privacy.example_noise_multiplier > 0
    if not task.test.of_parties:
        signature = _describe_samples(task.test if len(task.test) else task.train)
    if isinstance(training, Training):
        signature.fitted = dict(training.task._fitted())
        if has_noise:
            signature.fitted.pop(RANGES, None)
        elif not task.test.of_parties:
            signature.largest = _measure_inputs(training.task.train, signature.columns is not None)
        _describe_shapes(signature, [training.task.train, training.task.test], may_read=not has_noise)
        model = training.gradient.objective.model
        if training.task.weights is not None:
            from quorate.tasks.models.adapters import _has_excluded_entries

            signature.continues_adapters = _has_excluded_entries(model)
        save_sources = getattr(model, "_save_sources", None)
        if save_sources is not None:
            save_sources(folder / PRETRAINED)
    name = f"model-{rank:05d}.json" if rank else NAME
    write_json(folder / name, signature.model_dump(mode="json", exclude_defaults=True), indent=None)


def read_signature(run: Path) -> Signature | None:
    """Return a run's signature, with the encodings of the parties in its folder; None if it has none.

    Raises:
        RunError: If a file is damaged.
    """
    if not (run / NAME).exists():
        return None
    signature = _read_file(run / NAME)
    for path in sorted(run.glob("model-?????.json")):
        for key, own in _read_file(path).fitted.items():
            signature.fitted[key] = own | signature.fitted.get(key, {})
    return signature


def _read_file(path: Path) -> Signature:
    try:
        return Signature.model_validate_json(path.read_bytes())
    except (OSError, ValueError) as error:
        raise RunError(f"`{path}` can't be read", "copy it again: it may be truncated") from error


def _describe_samples(data: Any) -> Signature:
    """Return the types of the inputs and targets; none if they are not tensors, so that the task needs its data."""
    try:
        x, y = (data.x, data.y) if type(data) is Data else next(iter(data.batches(2)))
    except Exception:  # of the user's data set; the evaluation has reported it
        return Signature()
    signature = Signature(columns=data.columns)
    named = {"": x}
    if isinstance(x, Mapping):
        signature.form = "mapping"
        named = dict(x)
    elif isinstance(x, tuple):
        signature.form = "tuple"
        named = {str(place): each for place, each in enumerate(x)}
    if not all(map(_is_dense_batch, (y, *named.values()))):
        return Signature()
    signature.inputs = [TensorType.describe(each, name) for name, each in named.items()]
    signature.target = TensorType.describe(y)
    for labels in ((0, 1), (-1, 1)):
        if not data.absent and bool(((y == labels[0]) | (y == 1)).all()):
            signature.binary_labels = labels
            break
    return signature


def _describe_shapes(signature: Signature, parts: list[Data], may_read: bool) -> None:
    """Add to a signature whether, and how, the shapes of samples differ."""
    if not signature.inputs:
        return
    parts = [each for each in parts if len(each)]
    shapes = set[tuple[tuple[int, ...], ...]]()
    if all(type(each) is Data for each in parts):
        shapes = {(tuple(each.x.shape[1:]),) for each in parts if isinstance(each.x, Tensor)}
        signature.has_fixed_shapes = len(shapes) < 2
    elif may_read:
        shapes = {each for part in parts for each in _sample_shapes(part, signature)}
    ranks = [len(each.shape) for each in signature.inputs]
    ordered = sorted(each for each in shapes if list(map(len, each)) == ranks)
    if len(ordered) > 1:
        ordered.sort(key=lambda sample: sum(map(math.prod, sample)))
        for place, each in enumerate(signature.inputs):
            each.extremes = [ordered[0][place], ordered[-1][place]]


def _sample_shapes(data: Data, signature: Signature) -> Iterator[tuple[tuple[int, ...], ...]]:
    """Yield the inputs' shapes for some samples, each collated alone, so that none is padded to another's length."""
    for index in torch.randint(len(data), (_SAMPLED,), generator=Rand(0).generator()).unique().split(1):
        with suppress(Exception):  # of the user's data set, which may not collate a single sample
            x, _ = data.take(index, Rand(0), ("evaluation",))
            tensors = [x[each.name] for each in signature.inputs] if isinstance(x, Mapping) else tree_leaves(x)
            yield tuple(tuple(each.shape[1:]) for each in tensors)


def _is_dense_batch(value: Any) -> bool:
    return isinstance(value, Tensor) and value.layout == torch.strided and not value.is_nested and value.dim() > 0


def _measure_inputs(data: Data, by_column: bool) -> list[float]:
    """Return powers of two that bound the inputs; see `Signature.largest`."""
    if type(data) is not Data or not _is_dense_batch(data.x) or not data.x.numel() or data.x.is_complex():
        return []
    x = data.x.nan_to_num() if by_column else data.x
    bounds = torch.stack(x.aminmax(dim=0) if by_column else x.aminmax()).double().abs().amax(0).reshape(-1)
    return bounds.log2().ceil().exp2().tolist() if bool(bounds.isfinite().all()) else []
