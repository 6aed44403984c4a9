"""Trains the validation folds of a federation, simulated or real."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from quorate.federated import Server
from quorate.federated.folds import Fold, list_designs
from quorate.federated.round_log import read_rounds
from quorate.federated.round_settings import least_samples
from quorate.federated.validation.fold_server import FoldServer
from quorate.runs.open_run import OpenRun, build_program
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.recipe.tables.check_study import find_lack_of_sites
from quorate.runs.validation.fold_files import ABSENT, PARAMETERS, FoldFiles
from quorate.statistics import Procedure
from quorate.statistics.results import Validation
from quorate.tasks.records import Schema
from quorate.training.lr_schedules.constant import constant


class FederatedFolds:
    """Trains and evaluates a federation's validation folds, after the model on all rows has been trained.

    Each has a range of round numbers of its own, which follows from the recipe alone.

    Args:
        where: The run's folder.
        names: The names of the sites by their numbers, as far as they are known.
    """

    def __init__(self, recipe: Recipe, where: Path, names: Mapping[int, str]) -> None:
        """List the validation folds of all designs in the recipe's study, whose models are kept in `where`."""
        self._recipe, self._where, self._names = recipe, where, names
        self._files = FoldFiles(where, names, recipe.rules.before_0_10)
        self._designs = list_designs(recipe.study, recipe.workers)
        self._folds = [Fold(design, number) for design, count in self._designs.items() for number in range(count)]

    @cached_property
    def _sites(self) -> set[int]:
        """The clients that have trained the run's model; a real federation may have fewer than `workers`."""
        return {client for line in read_rounds(self._where) for client in line["accepted"]}

    @cached_property
    def notes(self) -> list[str]:
        """The reason why leave-one-site-out validation is skipped, as a list; [] if it is not."""
        if "leave_one_site_out" not in self._designs:
            return []
        error = find_lack_of_sites(self._recipe, len(self._sites))
        return [] if error is None else [f"no site is left out, as too few took part in the training: {error.problem}"]

    def list_untrained(self) -> list[Fold]:
        """Return the folds whose models have not finished training, in order."""
        return [
            fold
            for fold in self._folds
            if fold.design == "cross_validation" or (fold.number in self._sites and not self.notes)
            if not self._files.is_trained(fold)
        ]

    async def train(self, server: Server, run: OpenRun, fold: Fold, *, saves_rounds: bool) -> None:
        """Train the model of a fold, and store it.

        Args:
            saves_rounds: Whether an interrupted training continues in its round. That needs clients which keep their
                state themselves.
        """
        files, rounds = self._files, int(self._recipe.program.keywords["rounds"])
        first = rounds * (1 + self._folds.index(fold))
        run.log(f"training without {fold.describe(self._names)}: rounds {first + 1} to {first + rounds}")
        save = partial(files.save, fold) if saves_rounds else None
        own = FoldServer(server, fold, first, files.load(fold) if saves_rounds else {}, save)
        settings = self._change_settings(fold, first, rounds)
        parameters = await build_program(run.recipe, run.size, run.training, run.recipe.exchange, settings)(own)
        expected = self._sites - ({fold.number} if fold.design == "leave_one_site_out" else set())
        # If rounds select only some clients, others are missing by chance.
        is_sampled = run.recipe.tables["program"]["cohort"] < len(self._sites)
        absent = [] if is_sampled else [site for site in sorted(expected) if not own.took_part[site]]
        files.save(fold, {PARAMETERS: parameters, ABSENT: torch.tensor(absent, dtype=torch.int64)})

    def _change_settings(self, fold: Fold, first: int, rounds: int) -> dict[str, Any]:
        """Return the settings of the program that differ in a fold's training."""
        program = self._recipe.program.keywords
        schedule = program.get("learning_rate", constant)
        changed = {"rounds": first + rounds, "learning_rate": lambda round, size: schedule(round - first, size)}
        if fold.design == "cross_validation":
            return changed
        cohort, require = min(program["cohort"], len(self._sites) - 1), program.get("require") or {}
        require = {**require, "samples": max(1, least_samples(require))}  # which the left-out site seems to lack
        return changed | {"cohort": cohort, "quorum": min(program["quorum"], cohort), "require": require}

    def list_evaluations(self, schema: Schema, parameters: Tensor) -> Iterator[Procedure[Validation]]:
        """Yield the evaluation of each validation, given the parameters (d,) of the run's model."""
        for design, count in self._designs.items():
            if design == "cross_validation":
                yield self._files.evaluate(schema, design, count)
            elif not self.notes:
                yield self._files.evaluate(schema, design, count, parameters.cpu())
