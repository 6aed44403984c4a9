"""What the server and all workers must agree on: the settings, and the shape of the model."""

from __future__ import annotations

import itertools
from collections.abc import Mapping
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Annotated, Any, Literal

import torch
from pydantic import BaseModel, ConfigDict, Field, ValidationError
from torch import Tensor

from quorate.core import registry
from quorate.core.errors import RecipeError, nearest, suggestion
from quorate.core.layout import Layout
from quorate.core.prng import Rand
from quorate.core.settings import AuditorSettings
from quorate.core.terminal import escape_line
from quorate.core.trees import Tree, leaf
from quorate.exchange.aggregators import Aggregator, is_robust, max_byzantine, trusted_argument
from quorate.exchange.exchange import Exchange
from quorate.exchange.named_buckets import bucket_layout
from quorate.loops.bits_setting import read_bits
from quorate.loops.federation.naming import Naming
from quorate.loops.federation.optimizers import LONGEST_TEXT, MOST_SETTINGS, compare_optimizers, drop_rates, is_adam
from quorate.loops.federation.trust_settings import (
    EXAMPLES,
    FEWEST_SUMMED,
    UNMASKED,
    choose_trust_defaults,
    require_valid_trust,
)
from quorate.loops.parties.party import read_own_data
from quorate.loops.privacy.guarantee import Guarantee, read_privacy
from quorate.loops.protection_hints import suggest_protection
from quorate.loops.settings import _build_codec, _build_part, _is_table, _to_table, _to_tables
from quorate.network.frames import Count
from quorate.programs.common.status import describe_work, is_verbose
from quorate.programs.local_steps.change_buckets import require_suitable_codec
from quorate.programs.local_steps.merges import MergeName
from quorate.programs.rounds.messages import Bits
from quorate.programs.rounds.method import (
    RULES,
    Method,
    Weighting,
    build_method,
    choose_streamed_codec,
    complete_settings,
    count_needed_updates,
    make_pace,
)
from quorate.runs.recipe import builders
from quorate.training.architecture.description import PERSONAL, Architecture, compare_architectures, name_some
from quorate.training.outer_optimizers import OuterOptimizer
from quorate.training.rate_tolerance import Tolerance

_Positive = Annotated[int, Field(ge=1, lt=1 << 53, strict=True)]
_Text = Annotated[str, Field(max_length=LONGEST_TEXT)]
_Table = str | dict[str, Any]
_Shapes = tuple[tuple[str, tuple[Count, ...]], ...]
_COMPONENTS = ("codec", "downlink", "outer_optimizer", "aggregator", "pre_aggregator")
_DERIVED = ("program", "has_default_codec", "own_data")
_OWN_STEPS = "; with `samples`, it counts the steps over all parties' data, so leave it out if a loader gives it"
_WITHOUT_MASKS = f"it masks its updates, but the run was begun without masks; to go on unmasked, pass {UNMASKED}"
_WITH_MASKS = "it does not mask its updates, but the run has masks; pass secure_aggregation=True"
_PROGRAMS = (*RULES, "synchronous_sgd")
_OF_RULES = {name for settings in RULES.values() for name in settings}


class Settings(BaseModel):
    """The arguments of `quorate.distributed` in a federation; `docs/details/loop-server.md` describes them."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    program: Literal["auto", "synchronous_sgd", "streaming_sgd", "local_sgd", "diloco"] = "diloco"
    steps: _Positive | None = None
    period: _Positive = 50
    fragments: _Positive = 1
    interval: _Positive = 1
    lookahead: Annotated[float, Field(ge=0)] = 0.0
    adaptive_rate: Annotated[bool, Field(strict=True)] = False
    merge: MergeName = "keep_progress"
    keep: Annotated[float, Field(ge=0, le=1)] = 0.5
    weighting: Weighting = "samples"
    workers: _Positive = 1
    overlap: Count | None = None
    codec: _Table | list[_Table] = "int8"
    downlink: _Table | list[_Table] | None = None
    outer_optimizer: _Table = "momentum"
    aggregator: _Table = "mean"
    pre_aggregator: _Table | list[_Table] = []
    outlier_ratio: Annotated[float, Field(gt=1, allow_inf_nan=False)] | None = None
    seed: Count = 0
    has_default_codec: bool = False
    secure_aggregation: Annotated[bool, Field(strict=True)] = False
    members: tuple[Annotated[str, Field(pattern="^[0-9a-f]{64}$")], ...] | None = None
    audits: Annotated[float, Field(ge=0, le=1)] = 0.0
    auditor: AuditorSettings | None = None
    tolerance: Annotated[float, Field(ge=0, le=0.5)] = 0.0
    max_gain: Annotated[float, Field(ge=1, allow_inf_nan=False, strict=True)] | None = None
    own_data: bool = False
    privacy: Guarantee | None = None
    bits: Bits | None = None

    @classmethod
    def from_arguments(cls, program: Any, codec: Any, given: Mapping[str, Any]) -> Settings:
        """Read the arguments of `quorate.distributed`, or raise a `RecipeError`."""
        values = dict(given)
        if isinstance(program, Mapping):
            values = {**program, **values}
            program = values.pop("name", None)
        if not isinstance(program, str) or program not in _PROGRAMS:
            if isinstance(program, str) and (close := nearest(program, _PROGRAMS)):
                raise RecipeError(f"a federation has no program {program!r}", f'did you mean "{close}"?')
            names = ", ".join(f'"{each}"' for each in _PROGRAMS)
            raise RecipeError(
                f"the workers of a federation talk only to their server, so they can't run {program!r}",
                f'name one of {names} as the program, as in `quorate.distributed(model, optimizer, "auto", ...)`',
            )
        if program == "diloco" and not values.pop("finish_rounds", True):
            raise RecipeError("a server always finishes its rounds", "leave out `finish_rounds`")
        own_data = read_own_data(values.pop("samples", None), values.get("weighting", "samples")) is not None
        read_bits(values.get("bits"), averages=program == "synchronous_sgd")
        if codec is not None:
            values["codec"] = codec
        if (privacy := read_privacy(values.pop("privacy", None))) is not None:
            # The parties continue from the server's model after each round, so its changes must be precise.
            values = {
                "secure_aggregation": True,
                "codec": "int8",
                "max_gain": 1,
                **values,
                "privacy": privacy._settings,
            }
        if program == "synchronous_sgd":
            values.setdefault("codec", "identity")
            if foreign := _OF_RULES & values.keys():
                raise RecipeError(f'"{program}" has no setting `{min(foreign)}`', "leave it out")
        for name, value in values.items():
            known = [each for each in (*cls.model_fields, "samples") if each not in _DERIVED]
            if name not in known:
                hint = suggest_protection(name) or suggestion(name, known)
                raise RecipeError(f"a loop in a federation has no setting `{name}`", hint)
            if name in _COMPONENTS and value is not None and not _is_table(value):
                raise RecipeError(f"`{name}` is an object, which the server can't build", "give its name or its table")
        if "outer_optimizer" in values and program != "diloco":
            raise RecipeError(f'"{program}" has no setting `outer_optimizer`', 'leave it out, or use "diloco"')
        try:
            settings = cls.model_validate({**values, "program": program, "own_data": own_data})
        except ValidationError as error:
            first = error.errors()[0]
            name = str(first["loc"][0])
            raise RecipeError(f"`{name}` is {first['input']!r}", EXAMPLES.get(name, first["msg"].lower())) from None
        own = complete_settings(settings.rule, {name: getattr(settings, name) for name in _OF_RULES & values.keys()})
        settings = settings.model_copy(update=own)
        settings = settings.model_copy(update=choose_trust_defaults(settings, values))
        if settings.streams and "codec" not in values:
            settings._require_built_in()
            default = choose_streamed_codec(settings.build_aggregator(1))
            settings = settings.model_copy(update={"codec": default, "has_default_codec": program == "auto"})
        settings.require_valid()
        if own_data and "workers" not in values and not settings.secure_aggregation:
            raise RecipeError(
                "`samples` needs `workers`; otherwise the first party would begin alone, and without masks",
                "add the number of parties, as in workers=3",
            )
        return settings

    @property
    def always_shares(self) -> bool:
        """Whether the workers average their gradients in every step."""
        return self.program == "synchronous_sgd"

    @property
    def stands_for_ddp(self) -> bool:
        """Whether they do that without having said that their data differ."""
        return self.always_shares and not self.own_data

    @property
    def rule(self) -> str:
        """The one of `RULES` by which the server gets the model."""
        return "auto" if self.always_shares else self.program

    @property
    def may_share(self) -> bool:
        """Whether the workers share their gradients in some steps, or in all."""
        return self.rule == "auto"

    @property
    def may_divide(self) -> bool:
        """Whether the server chooses one machine's steps for a script that accumulates."""
        return self.program == "auto" and not self.own_data and not self.describe_obstacle_to_sharing()

    def describe_obstacle_to_sharing(self) -> str:
        """Return why the workers can't share their gradients; "" if they can."""
        if self.audits or is_robust(self.build_aggregator(1)):
            who = "an audit" if self.audits else "a robust aggregator"
            return f"{who} judges each worker's own steps, which shared gradients don't have"
        return ""

    def share_always(self) -> Settings:
        """Return the settings of "synchronous_sgd" that are nearest to these."""
        defaults = {name: Settings.model_fields[name].default for name in (*_OF_RULES, "outer_optimizer")}
        settings = self.model_copy(update={**defaults, "program": "synchronous_sgd"})
        settings.require_valid()
        return settings

    @property
    def streams(self) -> bool:
        """Whether the rule is that of `streaming_sgd`."""
        return "period" not in RULES[self.rule]

    @property
    def word_bits(self) -> int:
        """The least length of a masked word; an audited period has no residual, and so needs more.

        So do parties whose words are weighted by their rows; "auto" takes local steps only if these are nearly equal.
        With `privacy`, a party keeps no residual either, and its changes have any number of steps.
        """
        if self.codec == "identity" or self.privacy is not None:
            return 32
        return 16 if self.audits or (self.own_data and not self.may_share) else 8

    @property
    def pinned(self) -> frozenset[bytes] | None:
        """The public keys of `members`."""
        return None if self.members is None else frozenset(map(bytes.fromhex, self.members))

    def describe(self) -> str:
        """Return the program and the settings that it uses, in words."""
        own = [f"{name} {getattr(self, name)}" for name in ("period", "fragments") if name in RULES[self.rule]]
        named = {"program", "period", "fragments", "codec", "has_default_codec", "members", "auditor", "own_data"}
        named.add("privacy")
        others = self.model_dump(exclude=named, exclude_defaults=True)
        own += [f"{name} {value}" for name, value in {"codec": self.codec, **others}.items()]
        return ", ".join([self.program, *own])

    def describe_training(self) -> str:
        """Return what the workers do, and for how long; the settings follow on request."""
        if self.always_shares or (self.own_data and self.may_share):
            exchange = "share their gradients through the server"
        elif self.streams:
            changes = "weight changes" if self.codec == "identity" else "compressed weight changes"
            exchange = f"exchange {changes} through the server while they compute"
        else:
            exchange = f"combine their weights through the server every {self.period} steps"
        who = "the parties train on their own data" if self.own_data else "the workers train on different batches"
        text = f"{who}, and {exchange}"
        if self.steps is not None:
            text += f", until they have done {describe_work(self.steps)}"
        if is_verbose():
            text += f"; settings: {self.describe()}"
        return text

    def require_valid(self) -> None:
        """Raise a `RecipeError` unless all components are built in, and work with a server."""
        self._require_built_in()
        make_pace(self.rule, dict(self))
        for exchange in self.build_exchanges():
            if exchange.runs_own_collective:
                raise RecipeError(f"{exchange.codec} needs connections between all workers", 'codec="int4"')
            if self.streams:
                require_suitable_codec(exchange)
        aggregator = self.build_aggregator(1)
        if trusted_argument(aggregator) is not None:
            raise RecipeError("this aggregator trusts one worker, which may leave", 'aggregator="multi_krum"')
        if is_robust(aggregator) and self.weighting != "samples":
            raise RecipeError("a robust aggregator takes no weights, since workers could lie", "leave out `weighting`")
        if self.own_data and (is_robust(aggregator) or self.audits):
            raise RecipeError(
                "a robust aggregator and `audits` believe no worker, but `samples` weights each by its own word",
                "leave out `samples`, so that each worker counts equally, and passes over its own data",
            )
        if self.always_shares and (obstacle := self.describe_obstacle_to_sharing()):
            raise RecipeError(obstacle, 'use "diloco" in place of "synchronous_sgd"')
        self._require_valid_bits()
        require_valid_trust(self)
        self.build_outer_optimizer()
        count_needed_updates(aggregator)

    def _require_valid_bits(self) -> None:
        read_bits(self.bits, self.always_shares)
        if self.bits is not None and (self.own_data or self.secure_aggregation):
            other = "samples" if self.own_data else "secure_aggregation"
            raise RecipeError(f"with `{other}`, gradients have a code of their own", "leave out `bits`")

    def _require_built_in(self) -> None:
        for kind in _COMPONENTS:
            for table in _to_tables(getattr(self, kind) or []):
                if any(":" in str(each) for each in table.values()):
                    raise RecipeError(
                        f"`{kind}` names a file, but the server runs no user's code", "use a built-in one"
                    )

    def build_exchanges(self) -> tuple[Exchange, Exchange]:
        """Return the exchanges that encode the workers' updates, and the server's changes."""
        uplink = Exchange(_build_codec("codec", self.codec))
        downlink = replace(uplink, codec=_build_codec("codec", self.downlink or self.codec))
        if self.secure_aggregation:  # the server adds a sum as it is
            uplink = Exchange()
        return uplink, downlink

    def build_outer_optimizer(self) -> OuterOptimizer | None:
        """Return the server's optimizer; None for the rule of `streaming_sgd`."""
        if self.streams:
            return None
        table = {"name": "momentum"} | _to_table(self.outer_optimizer if self.program == "diloco" else "sgd")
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


class Setup(BaseModel):
    """A worker's description of its training.

    Args:
        parameters: The names and shapes of the trained parameters.
        statistics: Those of the running statistics.
        buffer_bytes: The size of all other buffers of the model's `state_dict`.
        frozen: A checksum of the parameters that are not trained, which are never sent.
        is_adaptive: For "auto", whether the optimizers divide by the size of past gradients, as Adam does.
        lookahead: For "auto", the setting of `streaming_sgd` that suits the optimizers; likewise `adaptive_rate`.
        has_fixed_length: Whether the steps of an optimizer are equally long for all gradients.
        rate_changes: The positions of the parameters at which streamed changes are divided; see `Layout`.
        naming: What else the model's `state_dict` has; it is not compared.
        optimizers: The result of `describe_optimizers`; a worker with other ones is admitted, and told so.
        arithmetic: For audits, what the bits of a step depend on.
        architecture: What the model computes; empty in a run that 0.8 or an earlier version has stored.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    settings: Settings
    dtype: Literal["float32", "float64"]
    parameters: Annotated[_Shapes, Field(min_length=1)]
    statistics: _Shapes
    buffer_bytes: Count
    frozen: int
    is_adaptive: bool = False
    lookahead: Annotated[float, Field(ge=0, le=1)] = 0.0
    adaptive_rate: bool = False
    has_fixed_length: bool = False
    rate_changes: tuple[Count, ...] = ()
    naming: Naming = Naming()
    optimizers: Annotated[dict[_Text, _Text], Field(max_length=MOST_SETTINGS)] = {}
    arithmetic: Annotated[str, Field(max_length=200)] = ""
    architecture: Architecture = Architecture()

    def make_method(self) -> Method:
        """Return the rule for the rounds, with its components."""
        settings = self.settings
        layout = self.make_layout()
        offsets = (offset for position, (_, _, offset) in enumerate(layout.places) if position in self.rate_changes)
        method = build_method(
            settings.rule,
            dict(settings),
            layout=replace(layout, rate_changes=tuple(offsets)),
            templates=self.make_templates(),
            exchanges=settings.build_exchanges(),
            build_aggregator=cache(settings.build_aggregator),
            outer_optimizer=settings.build_outer_optimizer(),
            rand=Rand(settings.seed),
            tolerance=Tolerance(self.adaptive_rate, self.lookahead, self.has_fixed_length),
            is_adaptive=self.is_adaptive,
        )
        has_bounded_steps = self.is_adaptive or is_adam(self.optimizers)
        method = replace(method, has_bounded_steps=has_bounded_steps, max_gain=settings.max_gain)
        method = replace(method, own_data=settings.own_data)
        if settings.secure_aggregation:
            return replace(method, summed=FEWEST_SUMMED, may_coarsen=False)
        return method

    def count_bytes(self) -> int:
        """Return the size of the whole model."""
        return sum(each.nbytes for each in self.make_templates().values())

    def count_packet_bytes(self) -> int:
        """Return the size by which packets are limited; an audit's has two states of the optimizer, too."""
        return self.count_bytes() * (4 if self.settings.audits or self.settings.secure_aggregation else 1)

    def make_layout(self, part: str = "parameters") -> Layout:
        """Return the layout of the "parameters" or the "statistics"."""
        shapes = [(name, torch.Size(shape)) for name, shape in getattr(self, part)]
        return bucket_layout(shapes, getattr(torch, self.dtype))

    def make_templates(self) -> dict[str, Tensor]:
        """Return tensors like the three flat parts of the model, which take no memory."""
        one = torch.zeros(1, dtype=getattr(torch, self.dtype), device="cpu")
        templates = {part: one.expand(self.make_layout(part).numel) for part in ("parameters", "statistics")}
        return templates | {"buffers": one.to(torch.uint8).expand(self.buffer_bytes)}

    def make_state_dict(self, model: Tree) -> dict[str, Tensor]:
        """Return the tensors of a flat model by the names that they have in the script."""
        tensors: dict[str, Tensor] = {}
        for part in ("parameters", "statistics"):
            tensors |= self.make_layout(part).views(leaf(model, part))
        return self.naming.complete(tensors, leaf(model, "buffers"))

    @property
    def lacks_naming(self) -> bool:
        """Whether 0.5 may have stored it; an empty naming is known to be true if the optimizers are described."""
        return self.naming == Naming() and not self.optimizers

    def complete(self, other: Setup) -> Setup:
        """Return the run's setup with what an earlier version has not stored, given that of an admitted worker."""
        changes: dict[str, Any] = {}
        if self.lacks_naming and not other.lacks_naming:
            changes["naming"] = other.naming
        if other.optimizers and not self.optimizers:
            changes["optimizers"] = other.optimizers
        if self.architecture == Architecture() != other.architecture:
            changes["architecture"] = other.architecture
        return self.model_copy(update=changes) if changes else self

    def describe_difference(self, other: Setup) -> str | None:
        """Return how a worker's setup differs from this one, which is the run's; None if it does not."""
        found = compare_architectures(self.architecture, other.architecture)
        if found is not None and found.is_fatal:
            return f"it has another model: {found.text}; {found.remedy}"
        for part in ("parameters", "statistics"):
            for ours, theirs in itertools.zip_longest(getattr(self, part), getattr(other, part)):
                if ours != theirs:
                    return f"it has another model: {_describe(theirs)}, where the run has {_describe(ours)}"
        if other.dtype != self.dtype:
            return f"it has another model: its parameters are sent as {other.dtype}, the run's as {self.dtype}"
        if other.buffer_bytes != self.buffer_bytes:
            return f"it has another model: its buffers have {other.buffer_bytes} bytes, not {self.buffer_bytes}"
        if other.frozen != self.frozen:
            return _describe_frozen_values(other.architecture)
        for (name, ours), (_, theirs) in zip(self.settings, other.settings, strict=True):
            if name == "outlier_ratio" and theirs is None:  # up to 0.9, a run has had one without asking
                continue
            if ours != theirs and name == "own_data":
                return "it gives `samples`, but the other workers don't" if theirs else "it lacks the others' `samples`"
            if ours != theirs and name == "privacy" and ours is not None and theirs is not None:
                differing = next(field for field, value in ours if value != getattr(theirs, field))
                values = [getattr(each, differing) for each in (theirs, ours)]
                return f"its `privacy` has {differing}={values[0]}, but the run's has {differing}={values[1]}"
            if ours != theirs and name == "secure_aggregation":
                return _WITHOUT_MASKS if theirs else _WITH_MASKS
            if ours != theirs:
                text = f"its `{name}` is {theirs!r}, but the run's is {ours!r}"
                return text + _OWN_STEPS if name == "steps" and self.settings.own_data else text
        if any(getattr(other, name) != getattr(self, name) for name in ("is_adaptive", "lookahead", "adaptive_rate")):
            text = "it has another kind of optimizer, for which `auto` would choose other local steps"
            difference = compare_optimizers(self.optimizers, other.optimizers)
            return f"{text}: it {difference}" if difference else text
        if other.arithmetic != self.arithmetic and not self.settings.tolerance:
            return "its machine or its torch rounds differently, so audits need `tolerance=0.01` on all workers"
        if other.rate_changes != self.rate_changes:
            return "the learning rates of its parameter groups have other ratios"
        return None

    def describe_tolerated(self, other: Setup, ignores_rates: bool = False) -> str:
        """Return how an admitted worker's optimizers and model differ, to follow its name; "" if they don't."""
        optimizers = drop_rates(self.optimizers) if ignores_rates else self.optimizers
        parts = [compare_optimizers(optimizers, other.optimizers)]
        found = compare_architectures(self.architecture, other.architecture)
        if found is not None:
            parts.append(f"has {found.text}")
        return ", and ".join(filter(None, parts))


def _describe_frozen_values(architecture: Architecture) -> str:
    text = "it has another model: its frozen parameters, which are never sent, have other values"
    frozen = [name for name, is_trained in architecture.is_trained.items() if not is_trained]
    if not frozen:
        return text
    return f"{text}. Load the same {name_some(frozen)} on all workers; {PERSONAL}"


def _describe(tensor: tuple[str, tuple[int, ...]] | None) -> str:
    if tensor is None:
        return "no further tensor"
    return f"`{escape_line(tensor[0][:200])}` of shape {list(tensor[1])}"


def to_worker(client: int) -> int:
    """Return the number of an invitation in the rounds, where 0 stands for the server."""
    return client + 1
