"""Concatenate a model's outputs for several batches; an output is a tensor, or a tuple or object of tensors.

Models of `transformers` return objects that map names to tensors and to other values.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor


class Fields(dict[str, Any]):
    """A dict with attribute access, which holds the attributes of an output object that is not a mapping."""

    def __getattr__(self, name: str) -> Any:
        """Return the dict's item of this name, or raise `AttributeError`."""
        try:
            return self[name]
        except KeyError as error:
            raise AttributeError(name) from error


def on_cpu(output: Any, widened: torch.dtype | None = None) -> Any:
    """Move a nested output's tensors to the CPU; members without tensors, such as a cache, become None.

    Args:
        widened: A dtype whose tensors are converted to float32.
    """
    if isinstance(output, Tensor):
        if output.dtype == widened:
            return output.cpu().float()
        return output.cpu()
    if isinstance(output, Mapping):
        return _rebuild_container(output, {name: on_cpu(each, widened) for name, each in output.items()})
    if isinstance(output, tuple | list):
        return _rebuild_container(output, (on_cpu(each, widened) for each in output))
    held = getattr(output, "__dict__", {})
    if any(isinstance(each, Tensor) for each in held.values()):
        return on_cpu(Fields(held), widened)
    return None


def output_bytes(output: Any) -> int:
    """Return the total bytes of the tensors in a nested model output."""
    return sum(each.numel() * each.element_size() for each in _tensors(output))


def output_shapes(output: Any) -> tuple[torch.Size, ...]:
    """Return the shapes of the tensors in a nested model output, without the batch dimension."""
    return tuple(each.shape[1:] for each in _tensors(output))


def concatenate_outputs(outputs: Sequence[Any], samples: Sequence[float], padding: float | None = None) -> Any:
    """Concatenate the outputs of several batches; scalars, such as losses, become weighted means.

    Args:
        outputs: one or more outputs, all with the same structure.
        samples: the weight of each batch: its number of samples, or the normaliser of its loss.
        padding: the value that pads tensors which are shorter than those of other batches; None: all have the same
            shape.
    """
    first = outputs[0]
    if len(outputs) == 1:
        return first
    if isinstance(first, Tensor):
        if first.dim():
            shape = [max(sizes) for sizes in zip(*(each.shape[1:] for each in outputs), strict=True)]
            return torch.cat([each if padding is None else pad(each, shape, padding) for each in outputs])
        weighted = [each * count for each, count in zip(outputs, samples, strict=True) if count]
        return sum(weighted) / sum(samples) if weighted else first
    if isinstance(first, Mapping):
        return _rebuild_container(
            first, {name: concatenate_outputs([each[name] for each in outputs], samples, padding) for name in first}
        )
    if isinstance(first, tuple | list):
        return _rebuild_container(
            first, (concatenate_outputs(each, samples, padding) for each in zip(*outputs, strict=True))
        )
    return None


def pad(batch: Tensor, shape: Sequence[int], value: float) -> Tensor:
    """Pad the samples of a batch (n, ...) at their ends to the given shape."""
    if list(batch.shape[1:]) == list(shape):
        return batch
    found = batch.new_full((len(batch), *shape), value if batch.dtype.is_signed else max(0, value))
    found[tuple(slice(size) for size in batch.shape)] = batch
    return found


def take_rows(output: Any, rows: slice) -> Any:
    """Slice every tensor of a nested output along the batch dimension."""
    if isinstance(output, Tensor):
        return output[rows] if output.dim() else output
    if isinstance(output, Mapping):
        return _rebuild_container(output, {name: take_rows(each, rows) for name, each in output.items()})
    return (
        _rebuild_container(output, (take_rows(each, rows) for each in output))
        if isinstance(output, tuple | list)
        else None
    )


def _tensors(output: Any) -> list[Tensor]:
    """Return all tensors in a nested output of mappings, tuples and lists, as a flat list."""
    if isinstance(output, Tensor):
        return [output]
    parts = output.values() if isinstance(output, Mapping) else output if isinstance(output, tuple | list) else ()
    return [tensor for part in parts for tensor in _tensors(part)]


def _rebuild_container(output: Any, parts: Any) -> Any:
    """Build a container of the same type as `output` from the given members."""
    kind = type(output)
    if isinstance(output, Mapping):
        return parts if kind is dict else kind(**parts)
    return kind(*parts) if hasattr(output, "_fields") else kind(parts)
