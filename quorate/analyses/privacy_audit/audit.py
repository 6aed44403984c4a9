"""A privacy audit: simulates the recipe, runs every applicable attack on each party's view, and proposes changes.

Finished parts are lines of `parts.jsonl` in the audit's folder, so that the same command resumes an interrupted audit.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from pathlib import Path
from statistics import median
from typing import Any

from torch import Tensor

from quorate.analyses.cache_key import compute_keys
from quorate.analyses.part_store import PartStore
from quorate.analyses.privacy_audit import split_attacks
from quorate.analyses.privacy_audit.attacks import OF_TABLES, PARTS, Attack
from quorate.analyses.privacy_audit.limits import compute_bounds, noise_guarantee
from quorate.analyses.privacy_audit.records import Record, findings_to_records
from quorate.analyses.privacy_audit.run_views import PEER, RunViews, _prepare, record_views
from quorate.analyses.runs import run_temporarily
from quorate.analyses.used_files import is_unchanged, record_files
from quorate.runs import final_model
from quorate.runs.federation.checks.expected_privacy import expected_epsilon
from quorate.runs.recipe.recipe import Recipe
from quorate.training.training import Training

Progress = Callable[[float], None]
"""Callback that receives the completed fraction."""

FILE = "parts.jsonl"
FORMAT = 2
"""The format version of the stored lines; audits stored in another version are not resumed."""
_PLAYING = 0.2  # share of an audit's time, for its progress


@dataclass(frozen=True)
class Audit:
    """The result of an audit.

    Args:
        recipe: the audited recipe.
        facts: statistics of the simulated run: `rounds` simulated, `of` (total rounds), `accuracy`, `sizes` (samples of
            each participant) and `norm` (median update norm); for split learning also `split`; with differential
            privacy, `epsilon` or `example_epsilon`.
        findings: see `findings_to_records`; with differential privacy, those about membership have a `limit`.
        bounds: bounds on all membership attacks on the final model; see `quorate.analyses.privacy_audit.limits`.
        reused: The number of attacks whose findings an earlier audit has stored, and that were not repeated.
    """

    recipe: Recipe
    facts: Mapping[str, Any]
    findings: Sequence[Record]
    bounds: Sequence[Record] = ()
    reused: int = field(default=0, compare=False)

    @cached_property
    def leaks(self) -> set[str]:
        """The parties that learn more than by guessing."""
        return {each["party"] for each in self.findings if each["leaks"]}


def audit(
    recipe: Recipe,
    folder: Path,
    data: Path | None,
    progress: Progress = lambda share: None,
    final: Callable[[Training], Tensor | None] = lambda training: None,
    fresh: bool = False,
) -> Audit:
    """Run the privacy audit of a recipe, resuming from any cached parts.

    Args:
        folder: the folder in which finished parts are cached.
        data: the folder of data sets.
        final: callback that returns a finished run's parameters (d,) to attack instead of those that the audit trains,
            or None.
        fresh: Whether to repeat the parts that are stored.

    Raises:
        QuorateError: if the recipe can't be run or audited.
    """
    prepared, training = _prepare(recipe, data)
    given = final(training)
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)  # it will hold reconstructed samples
    (key,) = compute_keys([recipe], data, "audit", FORMAT, given, recipe.old_reading, task=training.task)
    store = PartStore(folder / FILE, "part", key=key.digest)
    parts = {name: line["found"] for name, line in store.lines.items() if not fresh and is_unchanged(line.get("files"))}
    earlier, played, chosen = set(parts), None, select_attacks(recipe, training)
    with record_files(key.task, ignore=folder) as files:

        def store_part(name: str, found: Any) -> None:
            """Cache a finished part of the audit, and mark it as newly computed."""
            store.add({"part": name, "found": found, "files": dict(files)})
            parts[name] = found
            earlier.discard(name)

        for number, (name, attack) in enumerate(chosen.items()):
            if name in parts and "facts" in parts:
                continue
            if played is None:
                played = _simulate_views(prepared, training, data, given, progress)
                store_part("facts", _summarize_run(played))
            width = (1 - _PLAYING) / len(chosen)
            found = attack(played, partial(_report_scaled_progress, progress, _PLAYING + number * width, width))
            store_part(name, findings_to_records(found, training.task))
        facts = parts["facts"]
        noise = noise_guarantee(recipe, facts, PEER)
        if "bounds" not in parts:
            played = played or _simulate_views(prepared, training, data, given, progress)
            store_part("bounds", compute_bounds(played, recipe, noise))
    progress(1.0)
    findings = [each for name in chosen for each in parts[name]]
    if noise is not None:
        findings = [each if (most := noise.limit(each)) is None else {**each, "limit": most} for each in findings]
    return Audit(recipe, facts, findings, parts["bounds"], len(earlier & chosen.keys()))


def _simulate_views(
    recipe: Recipe, training: Training, data: Path | None, given: Tensor | None, progress: Progress
) -> RunViews:
    """Simulate the recipe and record each party's view; `given` parameters, if any, replace the final model."""
    played = record_views(recipe, training, lambda done, of: progress(_PLAYING * done / of))
    if given is None and recipe.early_stopping.metric is not None and played.rounds == played.of:
        with run_temporarily(recipe, data) as folder:  # which delivers the best model, not the last one
            given = final_model.flat_parameters(folder / "parameters.safetensors", training)
    if given is None:
        return played
    spent = played.epsilon
    if played.rounds < played.of:  # the model has seen more rounds than were accounted for
        central = recipe.privacy.noise_multiplier and recipe.privacy.noise == "central"
        spent = {"epsilon": expected_epsilon(recipe)} if central else {}
    return replace(played, parameters=given, epsilon=spent)


def select_attacks(recipe: Recipe, training: Training) -> Mapping[str, Attack]:
    """Return the attacks that apply to a recipe, by name, in the order of the report."""
    own = split_attacks.PARTS if recipe.plan(recipe.workers).client_layers is not None else {}
    return {**own, **PARTS, **(OF_TABLES if training.task.attributes else {})}


def _report_scaled_progress(progress: Progress, start: float, width: float, share: float) -> None:
    """Report a part's completed fraction as overall progress in the range [`start`, `start` + `width`]."""
    progress(start + width * share)


def _summarize_run(played: RunViews) -> dict[str, Any]:
    """Return the simulated run's statistics for `Audit.facts`: rounds, accuracy, shard sizes and update norm."""
    views = [*played.server, *played.network] or list(played.peer)
    norms = [float(update.norm()) for view in views for update in view.updates.values()]
    split = {} if played.split is None else {"split": played.split.facts()}
    return {
        **split,
        **played.epsilon,
        "rounds": played.rounds,
        "of": played.of,
        "accuracy": played.training.evaluate(played.parameters).get("accuracy"),
        "sizes": [len(shard) for shard in played.training.shards],
        "norm": median(norms) if norms else 0.0,
    }
