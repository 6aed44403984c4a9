"""An audit: the recipe is played, every attack that fits is run on what each party sees, and changes are proposed.

Finished parts are lines of `parts.jsonl` in the audit's folder, so that the same command resumes an interrupted audit.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path
from statistics import median
from typing import Any

import torch
from torch import Tensor

from quorate.runs import run_folder
from quorate.runs.federation.description import expected_epsilon
from quorate.runs.recipe.recipe import Recipe
from quorate.studies.part_store import PartStore
from quorate.studies.privacy_audit import split_attacks
from quorate.studies.privacy_audit.attacks import OF_TABLES, PARTS, Attack
from quorate.studies.privacy_audit.limits import bounds, guarantee
from quorate.studies.privacy_audit.records import Record, records_of
from quorate.studies.privacy_audit.run_views import PEER, SPLIT, RunViews, load, views_of
from quorate.training.training import Training

Progress = Callable[[float], None]
"""Receives the share that is done."""

FILE = "parts.jsonl"
FORMAT = 2
"""Of the lines; audits of another one are not continued."""
_PLAYING = 0.2  # share of an audit's time, for its progress


@dataclass(frozen=True)
class Audit:
    """The result of an audit.

    Args:
        recipe: that was played.
        facts: `rounds` that were played, `of` all, `accuracy`, `sizes`: samples of each participant, and `norm`: the
            median norm of the updates; of split learning, `split`; with differential privacy, `epsilon` or
            `example_epsilon`.
        findings: see `records_of`; with differential privacy, those about membership have a `limit`.
        bounds: of all attacks on membership by the final model; see `quorate.studies.privacy_audit.limits`.
    """

    recipe: Recipe
    facts: Mapping[str, Any]
    findings: Sequence[Record]
    bounds: Sequence[Record] = ()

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
) -> Audit:
    """Audit a recipe, or continue its audit.

    Args:
        folder: for finished parts.
        data: the folder of data sets.
        final: returns the parameters (d,) of a finished run, if there is one, in place of those that the audit trains.

    Raises:
        QuorateError: if the recipe can't be run or audited.
    """
    torch.set_num_threads(1)
    training = load(recipe, data)
    given = final(training)
    folder.mkdir(parents=True, exist_ok=True)
    parts = PartStore(folder / FILE, "part", key=_key(recipe, training, given))
    played, chosen = None, parts_of(recipe, training)
    for number, (name, attack) in enumerate(chosen.items()):
        if name in parts.lines and "facts" in parts.lines:
            continue
        if played is None:
            played = _played(recipe, training, given, progress)
            parts.add({"part": "facts", "found": _facts(played)})
        width = (1 - _PLAYING) / len(chosen)
        found = attack(played, partial(_within, progress, _PLAYING + number * width, width))
        parts.add({"part": name, "found": records_of(found, training.task)})
    facts = parts.lines["facts"]["found"]
    noise = guarantee(recipe, facts, PEER)
    if "bounds" not in parts.lines:
        played = played or _played(recipe, training, given, progress)
        parts.add({"part": "bounds", "found": bounds(played, recipe, noise)})
    progress(1.0)
    findings = [each for name in chosen for each in parts.lines[name]["found"]]
    if noise is not None:
        findings = [each if (most := noise.limit(each)) is None else {**each, "limit": most} for each in findings]
    return Audit(recipe, facts, findings, parts.lines["bounds"]["found"])


def _played(recipe: Recipe, training: Training, given: Tensor | None, progress: Progress) -> RunViews:
    """Play the recipe; a finished run's own model replaces that of the played rounds."""
    played = views_of(recipe, training, lambda done, of: progress(_PLAYING * done / of))
    if given is None:
        return played
    spent = played.epsilon
    if played.rounds < played.of:  # the model has seen more rounds than were accounted for
        central = recipe.privacy.noise_multiplier and recipe.privacy.noise == "central"
        spent = {"epsilon": expected_epsilon(recipe)} if central else {}
    return replace(played, parameters=given, epsilon=spent)


def parts_of(recipe: Recipe, training: Training) -> Mapping[str, Attack]:
    """Return the attacks on what the parties of a recipe see, by name, in the order of the report."""
    own = split_attacks.PARTS if recipe.tables["program"]["name"] == SPLIT else {}
    return {**own, **PARTS, **(OF_TABLES if training.task.attributes else {})}


def _within(progress: Progress, start: float, width: float, share: float) -> None:
    """Report the progress of a part as one of the whole."""
    progress(start + width * share)


def _key(recipe: Recipe, training: Training, final: Tensor | None) -> str:
    """Return a digest of all that the findings depend on."""
    model = None if final is None else run_folder.sha256(final)
    whole = f"{FORMAT}\n{model}\n{training.task.train.digest()}\n{recipe.to_toml(old_names=True)}"
    return hashlib.sha256(whole.encode()).hexdigest()[:32]


def _facts(played: RunViews) -> dict[str, Any]:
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
