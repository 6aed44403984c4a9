"""The study of a program without a federation's server, such as `synchronous_sgd`; its sites are the data's owners.

Whatever engine has trained the run's model, the folds are simulated on the CPU of the process that writes the result.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch
from torch import Tensor

from quorate.core.cluster import Cluster
from quorate.engines.trace import Trace
from quorate.federated.evaluation import ClientTestData
from quorate.federated.fold_evaluation import build_fold_statistics
from quorate.federated.folds import Fold, FoldRows, list_designs
from quorate.federated.statistics.records import build_site, find_schema
from quorate.runs.early_stopping import TrainingEnded
from quorate.runs.open_run import OpenRun, build_run_exchange
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.returned_model import model_at_step
from quorate.runs.validation import add_task_warnings
from quorate.runs.validation.fold_files import PARAMETERS, FoldFiles
from quorate.runs.validation.owners import count_owners, count_workers, divide_by_owner, remove_fold
from quorate.runs.validation.site_names import name_owners
from quorate.statistics import Disclosure, Site, run_locally
from quorate.statistics.evaluation.alignment import align_with_cohort
from quorate.statistics.results import Study, write_study
from quorate.tasks import Task
from quorate.tasks.records import Schema
from quorate.training.training import Training

Simulate = Callable[..., Any]
"""The simulator's `simulate_recipe`. It is passed in, because the engines import this folder."""


def conduct_study(run: OpenRun, simulate: Simulate) -> None:
    """Train the models that are missing, evaluate them, describe the cohort if asked, and write `study.json`."""
    recipe, task = run.recipe, run.training.task
    files = FoldFiles(run.where, before_0_10=recipe.rules.before_0_10)
    shards = divide_by_owner(task.train)
    training = Training(task, lambda data, size, rand: shards, len(shards), recipe.rand)
    schema = find_schema(training)
    assert schema is not None
    names = _name_sites(recipe, task, shards)
    rows, designs = FoldRows(training, schema, recipe.study.folds), list_designs(recipe.study, len(shards))
    for fold in (Fold(design, number) for design, count in designs.items() for number in range(count)):
        if not files.is_trained(fold):
            run.log(f"training without {fold.describe(names)}")
            parameters = _train_fold_model(recipe, run.size, remove_fold(rows, shards, fold), simulate)
            files.save(fold, {PARAMETERS: parameters})
    sites = [_build_site(training, schema, number, recipe.study.min_cell) for number in range(len(shards))]
    statistics, found = build_fold_statistics(training, schema, recipe.study, len(sites)), dict[str, Any]()
    evaluations = [files.evaluate(schema, design, count) for design, count in designs.items()]
    if recipe.study.describe:
        from quorate.statistics import cohort

        arguments = schema, recipe.study, len(sites)
        found = run_locally(cohort.describe(*arguments), cohort.build_statistics(*arguments), sites)._asdict()
    study = Study(
        sites=names,
        target=schema.target.name,
        event=None if schema.event is None else schema.target.categories[schema.event],
        time=None if schema.time is None else schema.time.name,
        units=recipe.study.units,
        validations=tuple(run_locally(each, statistics, sites) for each in evaluations),
        **found,
    )
    write_study(run.where, align_with_cohort(add_task_warnings(study, recipe)))
    if study.cohort is not None:
        from quorate.runs.report.cohort_files import write_cohort_files

        write_cohort_files(run.where, study)


def _train_fold_model(recipe: Recipe, size: int, task: Task, simulate: Simulate) -> Tensor:
    """Simulate the recipe on a fold's task, with early stopping if it has any, and return the parameters (d,)."""
    if (fewer := count_workers(recipe, size, task.train)) != size:
        recipe, size = replace(recipe, workers=fewer, cluster=Cluster()), fewer
    training = recipe.prepare(task, size)
    if recipe.early_stopping.metric is None:
        parameters: Tensor = simulate(recipe, size, training)[0]
        return parameters
    trace, settings = Trace(size), recipe.record.model_copy(update={"checkpoint": 0, "histogram": 0})
    model = model_at_step(recipe.program, training, build_run_exchange(recipe, size, training))
    with TemporaryDirectory(prefix="quorate-") as folder:
        run = OpenRun(Path(folder), recipe, size, lambda: training)
        with closing(run.recorder(range(size), size, trace, model=model, settings=settings)) as record:
            try:
                last = simulate(recipe, size, training, recorder=record, trace=trace)[0]
            except TrainingEnded:
                last = None
            best: Tensor = record.best(last)
            return best


def _name_sites(recipe: Recipe, task: Task, shards: Sequence[Tensor]) -> dict[int, str]:
    """Return the name of each owner's file, or its value of `owner`, by the site's number."""
    keys, known = task.train.key, name_owners(recipe, task)
    if keys is None or len(shards) != count_owners(task.train):
        return {0: "all rows"}
    return {site: known.get(int(keys[shard[0]]), f"site {site}") for site, shard in enumerate(shards)}


def _build_site(training: Training, schema: Schema, number: int, min_cell: int) -> Site:
    """Build the `Site` with one owner's rows; test rows without a known owner go to the first site."""
    train, test, shard = training.task.train, training.task.test, training.shards[number]
    is_own = torch.full((len(test),), number == 0)
    if train.key is not None and test.key is not None and training.size > 1:
        is_own = (test.key == train.key[shard[0]]) | (is_own & ~torch.isin(test.key, train.key))
    tested = ClientTestData("keys", is_own.nonzero()[:, 0])
    return build_site(training, schema, number, shard, shard, tested, lambda each: each, Disclosure(min_cell))
