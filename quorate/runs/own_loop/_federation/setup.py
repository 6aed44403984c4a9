"""What the server and all workers must agree on: the settings, and the shape of the model."""

from __future__ import annotations

import itertools
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any, Literal

import torch
from pydantic import BaseModel, ConfigDict, Field, ValidationError
from torch import Tensor

from quorate.core import registry
from quorate.core.errors import RecipeError, suggestion
from quorate.core.layout import Layout
from quorate.core.prng import Rand, StepContext
from quorate.engines.own_loop.overlap import bucket_layout
from quorate.exchange.aggregators import Aggregator, configured_f, is_robust, max_byzantine, trusted_argument
from quorate.exchange.exchange import Exchange
from quorate.network.frames import Count
from quorate.runs.own_loop.settings import _build_codec, _build_part, _is_table, _to_table, _to_tables
from quorate.runs.recipe import builders
from quorate.training.outer_optimizers import OuterOptimizer

_Positive = Annotated[int, Field(ge=1, lt=1 << 53, strict=True)]
_Table = str | dict[str, Any]
_Shapes = tuple[tuple[str, tuple[Count, ...]], ...]
_COMPONENTS = ("codec", "downlink", "outer_optimizer", "aggregator", "pre_aggregator")
_MOST_WORKERS = 4096


class Settings(BaseModel):
    """The arguments of `quorate.distributed` in a federation; `docs/rented-machines.md` describes them."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    steps: _Positive | None = None
    period: _Positive = 50
    workers: _Positive = 1
    overlap: Count | None = None
    codec: _Table | list[_Table] = "int8"
    downlink: _Table | list[_Table] | None = None
    outer_optimizer: _Table = "momentum"
    aggregator: _Table = "mean"
    pre_aggregator: _Table | list[_Table] = []
    seed: Count = 0

    @classmethod
    def from_arguments(cls, program: Any, codec: Any, given: Mapping[str, Any]) -> Settings:
        """Read the arguments of `quorate.distributed`, or raise a `RecipeError`."""
        values = dict(given)
        if isinstance(program, Mapping):
            values = {**program, **values}
            program = values.pop("name", None)
        if program != "diloco":
            raise RecipeError(
                f'the loops of a federation train by "diloco", not by {program!r}',
                'name "diloco" as the program; with `outer_optimizer="sgd"`, it averages as "local_sgd" does',
            )
        if codec is not None:
            values["codec"] = codec
        for name, value in values.items():
            if name not in cls.model_fields:
                raise RecipeError(f"a loop in a federation has no setting `{name}`", suggestion(name, cls.model_fields))
            if name in _COMPONENTS and value is not None and not _is_table(value):
                raise RecipeError(f"`{name}` is an object, which the server can't build", "give its name or its table")
        try:
            settings = cls(**values)
        except ValidationError as error:
            first = error.errors()[0]
            raise RecipeError(f"`{first['loc'][0]}` is {first['input']!r}", first["msg"].lower()) from None
        settings.require_valid()
        return settings

    def require_valid(self) -> None:
        """Raise a `RecipeError` unless all components are built in, and work with a server."""
        for kind in _COMPONENTS:
            for table in _to_tables(getattr(self, kind) or []):
                if any(":" in str(each) for each in table.values()):
                    raise RecipeError(
                        f"`{kind}` names a file, but the server runs no user's code", "use a built-in one"
                    )
        if self.overlap is not None and self.overlap >= self.period:
            raise RecipeError(f"`overlap` is {self.overlap}, but must be below `period`, {self.period}", "leave it out")
        for exchange in self.build_exchanges(None):
            if exchange.runs_own_collective:
                raise RecipeError(f"{exchange.codec} needs connections between all workers", 'codec="int4"')
        if trusted_argument(self.build_aggregator(1)) is not None:
            raise RecipeError("this aggregator trusts one worker, which may leave", 'aggregator="multi_krum"')
        self.build_outer_optimizer()
        self.count_needed_updates()

    def build_exchanges(self, layout: Layout | None) -> tuple[Exchange, Exchange]:
        """Return the exchanges that encode the workers' updates, and the server's changes."""
        uplink = Exchange(_build_codec("codec", self.codec))
        downlink = replace(uplink, codec=_build_codec("codec", self.downlink or self.codec))
        return uplink.laid_out(layout), downlink.laid_out(layout)

    def build_outer_optimizer(self) -> OuterOptimizer:
        """Return the server's optimizer."""
        table = {"name": "momentum"} | _to_table(self.outer_optimizer)
        optimizer: OuterOptimizer = _build_part("outer_optimizer", table)
        return optimizer

    def build_aggregator(self, updates: int) -> Aggregator:
        """Return the aggregator; a robust one without `f` withstands as many of the updates as it can, at least one."""
        table = _to_table(self.aggregator)
        function = registry.find("aggregator", table.get("name"))
        if is_robust(function) and "f" in registry.settings(function) and not self.pre_aggregator:
            table.setdefault("f", max(1, max_byzantine(function, updates)))
        tables = {"aggregator": table, "pre_aggregator": _to_tables(self.pre_aggregator)}
        return builders.build_aggregator(tables, Path.cwd())

    def count_needed_updates(self) -> int:
        """Return the fewest updates with which the aggregator keeps its promise."""
        aggregator = self.build_aggregator(1)
        for count in range(1, _MOST_WORKERS):
            if max_byzantine(aggregator, count) >= configured_f(aggregator):
                return count
        raise RecipeError(f"the aggregator would need over {_MOST_WORKERS} workers", "a smaller `f`")

    def find_next_boundary(self, step: int) -> int:
        """Return the step at which the round ends that begins after `step`."""
        boundary = (step // self.period + 1) * self.period
        return min(boundary, self.steps or boundary)

    def make_context(self, version: int, worker: int | None = None) -> StepContext:
        """Return the context in which a worker, or else the server, encodes its change of a version of the model."""
        rank = 0 if worker is None else worker + 1
        return StepContext(version, rank, rank + 1, Rand(self.seed))


class Setup(BaseModel):
    """A worker's description of its training.

    Args:
        parameters: The names and shapes of the trained parameters.
        statistics: Those of the running statistics.
        buffer_bytes: The size of all other buffers of the model's `state_dict`.
        frozen: A checksum of the parameters that are not trained, which are never sent.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    settings: Settings
    dtype: Literal["float32", "float64"]
    parameters: Annotated[_Shapes, Field(min_length=1)]
    statistics: _Shapes
    buffer_bytes: Count
    frozen: int

    def make_layout(self, part: str = "parameters") -> Layout:
        """Return the layout of the "parameters" or the "statistics"."""
        shapes = [(name, torch.Size(shape)) for name, shape in getattr(self, part)]
        return bucket_layout(shapes, getattr(torch, self.dtype))

    def make_templates(self) -> dict[str, Tensor]:
        """Return tensors like the three flat parts of the model, which take no memory."""
        one = torch.zeros(1, dtype=getattr(torch, self.dtype), device="cpu")
        templates = {part: one.expand(self.make_layout(part).numel) for part in ("parameters", "statistics")}
        return templates | {"buffers": one.to(torch.uint8).expand(self.buffer_bytes)}

    def split_by_name(self, model: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return the trained parameters and the running statistics of a flat model, as in a `state_dict`."""
        parameters = self.make_layout().views(model["parameters"])
        return {**parameters, **self.make_layout("statistics").views(model["statistics"])}

    def describe_difference(self, other: Setup) -> str | None:
        """Return how a worker's setup differs from this one, which is the run's; None if it does not."""
        for part in ("parameters", "statistics"):
            for ours, theirs in itertools.zip_longest(getattr(self, part), getattr(other, part)):
                if ours != theirs:
                    return f"it has another model: {_describe(theirs)}, where the run has {_describe(ours)}"
        if other.dtype != self.dtype:
            return f"it has another model: its parameters are sent as {other.dtype}, the run's as {self.dtype}"
        if other.buffer_bytes != self.buffer_bytes:
            return f"it has another model: its buffers have {other.buffer_bytes} bytes, not {self.buffer_bytes}"
        if other.frozen != self.frozen:
            return "it has another model: its frozen parameters, which are never sent, have other values"
        for (name, ours), (_, theirs) in zip(self.settings, other.settings, strict=True):
            if ours != theirs:
                return f"its `{name}` is {theirs!r}, but the run's is {ours!r}"
        return None


def _describe(tensor: tuple[str, tuple[int, ...]] | None) -> str:
    if tensor is None:
        return "no further tensor"
    return f"`{tensor[0]}` of shape {list(tensor[1])}"
