"""Proposes recipe settings that make a run leak less, and explains why each of them helps."""

from __future__ import annotations

import math
import tomllib
from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from typing import Any

import tomli_w

from quorate.core.errors import QuorateError
from quorate.runs.federation.checks.expected_privacy import expected_epsilon, strength
from quorate.runs.recipe.recipe import Recipe, resolve

SMALL = 20
"""The number of samples below which a client's update often reveals some of them exactly."""
_FEW = 0.2  # share of such clients that a federation can do without
_NOISE = 0.5
_NO_PEEK = 1.0  # weight; a tenth of it hides nothing


@dataclass(frozen=True)
class Change:
    """A group of recipe settings that together form one countermeasure.

    Args:
        tables: new values by recipe table (e.g. "privacy") and key.
        why: explanation of how the settings help, and against which attack.
    """

    tables: Mapping[str, Mapping[str, Any]]
    why: str

    @property
    def text(self) -> str:
        """The settings in one line."""
        parts = [f"[{name}] {', '.join(_toml_lines(table))}" for name, table in self.tables.items()]
        return "; ".join(parts)


def _toml_lines(table: Mapping[str, Any]) -> list[str]:
    """Return a table's settings as TOML lines, with nested tables written inline."""
    return [
        f"{key} = {{{', '.join(_toml_lines(value))}}}"
        if isinstance(value, Mapping)
        else tomli_w.dumps({key: value}).strip()
        for key, value in table.items()
    ]


def with_changes(recipe: Recipe, changes: Sequence[Change]) -> Recipe:
    """Return the recipe with the changes applied.

    Raises:
        RecipeError: if the changes are incompatible with the rest of the recipe.
    """
    whole = tomllib.loads(recipe.to_toml())
    for change in changes:
        for name, settings in change.tables.items():
            before = {} if "name" in settings else whole.get(name, {})  # settings of another component mean nothing
            whole[name] = before | dict(settings)
    made = resolve(whole, recipe.name, recipe.folder)
    made.plan(made.workers)
    return made


def propose_changes(
    recipe: Recipe, sizes: Sequence[int], norm: float, leaks: Set[str], split: Mapping[str, Any] | None = None
) -> tuple[list[Change], dict[str, str]]:
    """Return compatible countermeasures for the leaks, most effective first, and rejected ones with the reasons.

    Args:
        sizes: numbers of samples of the participants.
        norm: the median norm of the updates.
        leaks: parties whose attacks have succeeded.
        split: statistics of a split learning run (see `SplitRun.facts`); None for other programs.
    """
    chosen, refused = list[Change](), dict[str, str]()
    if split is None:
        candidates = _generate_candidate_changes(recipe, sizes, norm, leaks, chosen)
    else:
        candidates = _generate_split_learning_changes(recipe, leaks, split, refused)
    for change in candidates:
        try:
            changed = with_changes(recipe, [*chosen, change])
            chosen.append(_with_epsilon(change, changed) if "noise_multiplier" in _changed_keys(change) else change)
        except QuorateError as error:
            refused[change.text] = error.problem
    return chosen, refused


def _generate_candidate_changes(
    recipe: Recipe, sizes: Sequence[int], norm: float, leaks: Set[str], chosen: Sequence[Change]
) -> Iterator[Change]:
    """Yield candidate countermeasures; the caller appends each accepted one to `chosen` before the next is made."""
    program = recipe.program.keywords
    if not leaks:
        return
    if not recipe.plan(recipe.workers).federated:
        batch = program.get("batch", 32)
        if batch != "full":
            yield Change({"program": {"batch": 4 * batch}}, "a gradient of more samples is harder to separate")
        return
    cohort, clients = program.get("cohort", 10), recipe.workers
    if "server" in leaks and not recipe.privacy.secure_aggregation:
        yield Change({"privacy": {"secure_aggregation": True}}, "the server can read only sums of updates")
    small = sum(size < SMALL for size in sizes)
    if 0 < small <= _FEW * len(sizes):
        require = {**(program.get("require") or {}), "samples": SMALL}
        yield Change({"program": {"require": require}}, f"clients with fewer than {SMALL} samples do not take part")
    if cohort < clients:
        cohort = min(2 * cohort, clients)
        yield Change({"program": {"cohort": cohort}}, "a sum over more clients reveals less about each")
    if leaks - {"server"} and not recipe.privacy.noise_multiplier:
        why = "noise hides whether a client has taken part, at the cost of accuracy"
        noise = {"clip_norm": _round_to_one_digit(norm), "noise_multiplier": _NOISE}
        if recipe.privacy.secure_aggregation or any("secure_aggregation" in _changed_keys(change) for change in chosen):
            distributed = {"noise": "distributed", "min_clients": max(2, cohort * 4 // 5)}
            yield Change({"privacy": noise | distributed}, why)
        else:
            yield Change({"selection": {"name": "poisson"}, "privacy": noise}, why)


def _with_epsilon(change: Change, changed: Recipe) -> Change:
    """Return a noise-adding change with the resulting epsilon appended to its explanation."""
    value = expected_epsilon(changed)
    return replace(change, why=f"{change.why}; epsilon = {value:.3g} after all rounds: {strength(value)}")


def _generate_split_learning_changes(
    recipe: Recipe, leaks: Set[str], split: Mapping[str, Any], refused: dict[str, str]
) -> Iterator[Change]:
    """Yield countermeasures for a split learning recipe; those that the model rules out are added to `refused`."""
    program, cuts = recipe.program.keywords, [tuple(each) for each in split["cuts"]]
    cut, last = program.get("cut", 2), program.get("last", 0)
    if "server" in leaks:
        if not last and (cut, 1) in cuts:
            last, why = 1, "labels are no longer sent; a server can still guess them from gradients"
            yield Change({"program": {"last": 1}}, why)
        elif not last:
            refused["[program] last = 1"] = f"with cut = {cut}, no trained layer would be left for the server"
        if later := [each for each, ends in cuts if each > cut and ends == last]:
            yield Change({"program": {"cut": later[0]}}, "activations after more layers reveal less about the inputs")
        weights = recipe.distance_correlation.weights
        if max(weights.values(), default=0.0) < _NO_PEEK:
            why = "NoPeek's loss hides later images, at the cost of accuracy, but not from a malicious server"
            yield Change({"distance_correlation": {[split["layer"], *weights][-1]: _NO_PEEK}}, why)
        if not program.get("noise"):
            why = "noise on activations hides details from a server that follows the protocol; it costs accuracy"
            yield Change({"program": {"noise": _round_to_one_digit(split["spread"])}}, why)


def _changed_keys(change: Change) -> set[str]:
    """Return the names of the settings that a proposed change sets, across all recipe tables."""
    return {key for table in change.tables.values() for key in table}


def _round_to_one_digit(value: float) -> float:
    """Round to one significant digit; return 1.0 if the value is not positive and finite."""
    return float(f"{value:.1g}") if value > 0 and math.isfinite(value) else 1.0


def to_toml(changes: Sequence[Change]) -> str:
    """Format the changes as TOML for the recipe, with each group's reason in a comment above it."""
    tables: dict[str, list[str]] = {}
    for change in changes:
        for name, settings in change.tables.items():
            tables.setdefault(name, []).extend([f"# {change.why}", *_toml_lines(settings)])
    return "\n\n".join("\n".join([f"[{name}]", *lines]) for name, lines in tables.items())
