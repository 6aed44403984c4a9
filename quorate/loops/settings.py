"""The arguments of `quorate.distributed`, read as the tables of a recipe."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from math import inf
from numbers import Real
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch.distributed as dist

from quorate.core import registry
from quorate.core.errors import RecipeError, suggestion
from quorate.core.program_traits import get_traits
from quorate.core.settings import validate_settings
from quorate.core.sites import Sites
from quorate.exchange.codecs import Codec
from quorate.exchange.codecs.common.default_feedback import with_error_feedback
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.collectives import _list_peer_settings
from quorate.exchange.exchange import Exchange
from quorate.loops.bits_setting import read_bits
from quorate.loops.division_settings import NAMES, read_division
from quorate.loops.parties.party import read_own_data
from quorate.programs import make_plan
from quorate.runs.recipe import builders, schema

IN_LOOPS = (
    *("synchronous_sgd", "local_sgd", "streaming_sgd", "diloco", "auto"),
    *("hierarchical_local_sgd", "gossip", "push_sum", "easgd", "parameter_server"),
)
"""The built-in programs with `Traits.runs_in_loop`; only hints use this list."""
_FINE = 1024  # parts in which a program with load balancing divides a batch, for each process
_OF_EXCHANGE = ("aggregator", "pre_aggregator", "collective", "sparse_collective")
_OF_LOOP = {
    "learning_rate": "use a scheduler of `torch.optim.lr_scheduler`",
    "split_work": "put `quorate.split_work` around the loop's data",
}
_OPTIMIZER = SimpleNamespace(name="the loop's optimizer", elementwise=False, clip_norm=None)
"""A placeholder with the optimizer attributes that program plans read; the loop provides the real optimizer."""
_PERIODS = ("period", "site_period")


class LoopSettings:
    """The program and the exchange of a loop; see `quorate.distributed` for the arguments.

    Raises:
        RecipeError: If a name or a setting is unknown, missing, or of the wrong type.
    """

    def __init__(
        self, program: str | Mapping[str, Any] | Callable[..., Any], codec: Any, given: Mapping[str, Any]
    ) -> None:
        """Validate the arguments of `quorate.distributed`, and build the program and the exchange from them."""
        settings = dict(given)
        samples = settings.pop("samples", None)  # which differs between the processes
        if isinstance(program, Mapping):
            settings = {key: value for key, value in program.items() if key != "name"} | settings
            program = str(program.get("name"))
            if codec is None:
                codec = settings.pop("codec", None)
        given = dict(settings)
        for name, remedy in _OF_LOOP.items():
            if settings.pop(name, None):
                raise RecipeError(f"`{name}` would have no effect in your own loop", f"leave it out, and {remedy}")
        self._facts = {
            "the program": _canonical_text(program),
            "the codec": _canonical_text(codec),
            "a setting": _canonical_text(settings if samples is None else settings | {"samples": ...}),
        }
        self.own = None if samples is None else read_own_data(samples, settings.pop("weighting", "samples"))
        self.steps: int | None = settings.pop("steps", None)
        if self.steps is not None:
            self.steps = registry.convert_value("`steps`", int, self.steps, "steps=1000")
        self.max_gain = _read_max_gain(settings.pop("max_gain", None))
        self.seed: int = registry.convert_value("`seed`", int, settings.pop("seed", 0), "seed=0")
        self.exchange = _build_exchange(codec, {name: settings.pop(name) for name in _OF_EXCHANGE if name in settings})
        self.wants_exact = codec is not None and isinstance(self.exchange.codec, Identity)
        self._name = program if isinstance(program, str) else ""
        function = registry.find("program", program, Path.cwd()) if isinstance(program, str) else program
        traits = get_traits(function)
        if not traits.runs_in_loop:
            name = self._name or getattr(function, "__name__", "this program")
            raise RecipeError(
                f"`{name}` can't run in your own loop",
                f"use one of {', '.join(IN_LOOPS)}; or run it by a recipe, with `quorate.run`",
            )
        self.bits = read_bits(settings.pop("bits", None), traits.equal_replicas)
        if self.bits and not self.exchange.is_default:
            raise RecipeError("`bits` replaces the codec, the aggregator and the collective", "leave out one of them")
        self.plan: dict[str, Any] = {"name": program, **given} | ({} if codec is None else {"codec": codec})
        """The table that has the same effect as the arguments."""
        for name in NAMES:
            settings.pop(name, None)
        adapts = settings.get("adaptive_rate") is True
        has_own_data = samples is not None
        self.division = read_division(given, traits.chooses_strategy, traits.equal_replicas, has_own_data, adapts)
        if traits.chooses_strategy or settings.get("load_balancing"):
            settings.setdefault("batch", _FINE)
        if isinstance(program, str):
            self.program = _build_program(program, settings)
        else:
            parts = {name: _build_part(name, value) for name, value in settings.items() if name in schema.OF_PROGRAM}
            self.program = partial(program, **settings | parts)
        if traits.resumable_in_loop:  # whose settings don't depend on the number of processes
            self.require_runnable(2)

    def describe(self) -> dict[str, str]:
        """Return descriptions of the program, the codec and the settings, which must be equal on all processes."""
        return self._facts

    def require_runnable(self, size: int) -> None:
        """Reject settings with which the program can't run in user loops on `size` processes."""
        if self._name:
            plan = make_plan(self.program, size, exchange=self.exchange)
            if plan.trainers != size or plan.nondeterministic:
                raise RecipeError(
                    f"with these settings, `{self._name}` is asynchronous or has ranks that don't train, so it can't"
                    " run in your own loop",
                    "leave these settings at their defaults, or run the program from a recipe with `quorate.run`",
                )


def _read_max_gain(value: Any) -> float | None:
    """Return the setting `max_gain`, or raise a `RecipeError`."""
    if value is None:
        return None
    if isinstance(value, bool) or not isinstance(value, Real) or not 1 <= float(value) < inf:
        raise RecipeError(f"`max_gain` is a number of steps, at least 1; got {value!r}", "max_gain=2")
    return float(value)


def _canonical_text(value: Any) -> str:
    """Return a text for a value that is equal on all processes with equal arguments, without object addresses."""
    if isinstance(value, Mapping):
        return str({key: _canonical_text(each) for key, each in sorted(value.items())})
    if isinstance(value, list | tuple):
        return str([_canonical_text(each) for each in value])
    if isinstance(value, partial):
        return _canonical_text([value.func, value.args, value.keywords])
    text = repr(value)
    return str(getattr(value, "__qualname__", type(value).__qualname__)) if " at 0x" in text else text


def _to_table(value: Any) -> Any:
    """Convert a component's name or table to a table (a dict with `name`)."""
    return {"name": value} if isinstance(value, str) else dict(value)


def _is_table(value: Any) -> bool:
    """Return whether a value describes a component by names or tables, rather than being the component itself."""
    if isinstance(value, list | tuple):
        return all(isinstance(each, str | Mapping) for each in value)
    return isinstance(value, str | Mapping)


def _to_tables(value: Any) -> list[dict[str, Any]]:
    """Convert a component's name or table, or a list of these, to a list of tables."""
    return [
        _to_table(each) for each in (value if isinstance(value, Sequence) and not isinstance(value, str) else [value])
    ]


def _build_codec(kind: str, value: Any) -> Codec:
    """Build a codec from names or tables, adding error feedback to a single one; pass objects through."""
    if not _is_table(value):
        if not hasattr(value, "laid_out"):
            raise RecipeError(f"`{kind}` must be a codec, its name or its table, got {value!r}", f'{kind}="int8"')
        return value  # type: ignore[no-any-return]
    codec = builders.build_codec_chain(kind, _to_tables(value), Path.cwd())
    return with_error_feedback(codec) if isinstance(value, str | Mapping) else codec


def _build_exchange(codec: Any, given: Mapping[str, Any]) -> Exchange:
    """Build an `Exchange` from a codec and components given as names, tables or objects, with defaults."""
    objects = {name: value for name, value in given.items() if not _is_table(value)}
    if "pre_aggregator" in objects:
        raise RecipeError("`pre_aggregator` must be a name, a table or a list of them", 'pre_aggregator="bucketing"')
    tables: dict[str, Any] = {name: schema.DEFAULTS[name] for name in _OF_EXCHANGE} | {
        name: _to_tables(value) if name in schema.OF_LISTS else _to_table(value)
        for name, value in given.items()
        if name not in objects
    }
    if isinstance(codec, Exchange):
        return codec
    if not tables["pre_aggregator"]:  # which may change the number of updates
        tables["aggregator"] = _add_largest_f(tables["aggregator"])
    exchange = builders.build_exchange({**tables, "codec": [], "sparse_collective": {"name": "gather"}}, Path.cwd())
    for setting in _list_peer_settings(exchange.collective):
        raise RecipeError(
            f"the collective's setting `{setting}` can't be used in your own loop",
            "leave it out, or run a recipe with `quorate.run`; with `federation=`, no worker needs an open port",
        )
    sparse = registry.build("sparse_collective", tables["sparse_collective"], folder=Path.cwd())
    chosen = exchange.codec if codec is None else _build_codec("codec", codec)
    return replace(exchange, **{"codec": chosen, "sparse_collective": sparse, **objects})


def _add_largest_f(table: Mapping[str, Any]) -> Mapping[str, Any]:
    """Give a robust aggregator that lacks `f` the largest one that it withstands with this number of processes."""
    aggregator = registry.find("aggregator", table.get("name"), Path.cwd())
    setting = registry.settings(aggregator).get("f")
    if setting is None or setting.default is not setting.empty or not hasattr(aggregator, "max_f"):
        return table
    return {"f": max(0, aggregator.max_f(_count_processes())), **table}


def _count_processes() -> int:
    """Return the size of the script's process group, which may not exist yet."""
    if dist.is_initialized():
        return dist.get_world_size()
    return int(os.environ.get("WORLD_SIZE", "1"))


def _build_part(kind: str, value: Any) -> Any:
    """Build a component that a program takes as an argument, from its name, its table, or the component itself."""
    if kind in _PERIODS and (isinstance(value, int | float) or (isinstance(value, str) and value.isdigit())):
        if isinstance(value, bool | float | str) or value < 1:
            raise RecipeError(f"`{kind}` is a whole number of steps, at least 1; got {value!r}", f"{kind}=8")
        value = {"name": "every", "tau": value}
    if kind == "sites" and isinstance(value, Mapping):
        return validate_settings(kind, Sites, value)
    if kind in schema.OF_LISTS:
        return _build_codec(kind, value)
    if not _is_table(value):
        return value
    table = _to_table(value)
    return registry.build(kind, {"name": schema.DEFAULTS[kind].get("name"), **table}, folder=Path.cwd())


def _build_program(name: str, settings: Mapping[str, Any]) -> Any:
    """Build the named program for a user's own training loop, validating settings and adding defaults."""
    function = registry.find("program", name, Path.cwd())
    kinds, accepted = schema.component_arguments(function), registry.settings(function)
    if unknown := [key for key in settings if key not in accepted or key == "optimizer"]:
        known = [
            each
            for each in (*accepted, *_OF_EXCHANGE, "codec", "seed", "max_gain", "samples", "bits", *NAMES)
            if each not in ("optimizer", *_OF_LOOP)
        ]
        hint = suggestion(unknown[0], known)
        others = [each for each in IN_LOOPS if unknown[0] in registry.settings(registry.find("program", each))]
        if others and unknown[0] != "optimizer":
            hint = f'name a program that has it, as in `quorate.distributed(model, optimizer, "{others[0]}", ...)`'
        raise RecipeError(f"`{name}` has no setting `{unknown[0]}`", hint)
    given: dict[str, Any] = {"optimizer": _OPTIMIZER, "steps": 1 << 62}
    for key, kind in kinds.items():
        if key in settings:
            given[key] = _build_part(kind, settings[key])
        elif accepted[key].default is not accepted[key].empty:
            given[key] = accepted[key].default
        elif kind in _PERIODS:
            raise RecipeError(f"`{name}` needs `{key}`, the number of steps between two synchronisations", f"{key}=8")
        elif key not in given:
            given[key] = _build_part(kind, schema.DEFAULTS[kind])
    table = {"name": name, **{key: value for key, value in settings.items() if key not in given}}
    return registry.build("program", table, given, Path.cwd())
