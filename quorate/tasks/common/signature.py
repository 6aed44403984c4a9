"""What a run stores besides its tensors, so that its task can build the model without any data."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import Any, Literal, NamedTuple

import torch
from pydantic import BaseModel, NonNegativeInt, field_validator
from torch import Tensor

from quorate.core.prng import Rand

ENCODING = "encoding"
"""The entry of `Signature.fitted` that gives inputs and outputs their meaning, so that a continued run must have it."""
RANGES = "ranges"
"""The entry of a task's fitted values that depends on single rows, so that a run with privacy noise omits it."""
PRETRAINED = "pretrained"
"""The subfolder of a run with the configuration of its classifier, and the tokenizer or image processor."""


class TensorType(BaseModel):
    """The name, the dtype and the shape of one sample's tensor.

    Args:
        extremes: Its shapes in a small and a large sample, if samples are known to differ.
    """

    name: str = ""
    shape: tuple[NonNegativeInt, ...]
    dtype: str
    extremes: list[tuple[NonNegativeInt, ...]] = []

    @field_validator("dtype")
    @classmethod
    def _require_dtype(cls, name: str) -> str:
        if not isinstance(vars(torch).get(name), torch.dtype):
            raise ValueError("it is no dtype of torch")
        return name

    @classmethod
    def describe(cls, batch: Tensor, name: str = "") -> TensorType:
        """Return the type of the samples in a batch (n, ...)."""
        return cls(name=name, shape=tuple(batch.shape[1:]), dtype=str(batch.dtype).removeprefix("torch."))

    def make_batch(self, integer: int = 0) -> Tensor:
        """Return two made-up samples: floats between 0 and 1, or the given integer."""
        dtype = getattr(torch, self.dtype)
        if dtype.is_floating_point:
            return torch.rand(2, *self.shape, generator=Rand(0).generator()).to(dtype)
        return torch.full((2, *self.shape), integer, dtype=dtype)


class Signature(BaseModel):
    """The content of `model.json`. It holds no sample.

    Args:
        inputs: The model's arguments; empty if they are unknown, or no tensors.
        binary_labels: The two labels, if the targets are 0 and 1, or -1 and 1.
        columns: The names of a data frame's columns.
        largest: A power of two that bounds the inputs, or one for each of `columns`; empty if it is unknown.
        fitted: What the task has derived from its data, beyond the settings in the run's recipe.
        continues_adapters: Whether the run began with the adapters of another one.
        has_fixed_shapes: Whether all samples are known to have the shapes of `inputs`.
    """

    form: Literal["tensor", "tuple", "mapping"] = "tensor"
    inputs: list[TensorType] = []
    target: TensorType | None = None
    binary_labels: tuple[int, int] | None = None
    columns: list[str] | None = None
    largest: list[float] = []
    fitted: dict[str, Any] = {}
    continues_adapters: bool = False
    has_fixed_shapes: bool = False

    def make_batch(self) -> tuple[Any, Tensor]:
        """Return made-up inputs and targets of two samples."""
        assert self.target is not None
        y = self.target.make_batch()
        if self.binary_labels is not None:
            y[0], y[1] = self.binary_labels
        if self.form == "tensor":
            return self.inputs[0].make_batch(), y
        tensors = {each.name: each.make_batch(1) for each in self.inputs}  # some may be masks or lengths
        if self.form == "tuple":
            return tuple(tensors.values()), y
        return tensors, y


class StoredModel(NamedTuple):
    """The finished run for which a task is being loaded."""

    run: Path
    signature: Signature
    reads_data: bool


_stored = ContextVar[StoredModel | None]("stored", default=None)


@contextmanager
def use_stored_model(stored: StoredModel | None) -> Iterator[None]:
    """Within the context, tasks take from a run what they would otherwise derive from their data."""
    token = _stored.set(stored)
    try:
        yield
    finally:
        _stored.reset(token)


def get_stored_model() -> StoredModel | None:
    """Return the run of `use_stored_model`."""
    return _stored.get()


def get_fitted() -> dict[str, Any]:
    """Return what the stored run has derived from its data; {} while a task is loaded for training."""
    stored = _stored.get()
    return {} if stored is None else stored.signature.fitted
