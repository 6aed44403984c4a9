"""External validation: all sites score an existing model on their own rows, and nobody trains it.

The model runs in evaluation mode. Sites send sums, from which the server computes the metrics of the pooled rows.
"""

from __future__ import annotations

import math
from typing import Literal

from quorate.core.cluster import Seconds
from quorate.core.errors import RecipeError, RunError
from quorate.exchange.exchange import Exchange
from quorate.federated import Request, Server, fixed_model
from quorate.federated.evaluation import ClientEvaluator
from quorate.federated.scoring import Scoring
from quorate.federated.statistics.checks import check_statistics
from quorate.federated.statistics.messages import Sums
from quorate.federated.statistics.records import find_schema
from quorate.federated.statistics.rounds import StatisticsRounds
from quorate.programs import Plan, Traits, with_plan, with_traits
from quorate.statistics.evaluation import evaluate
from quorate.statistics.results import Estimate, Performance, Study, Validation
from quorate.training.training import Training

_OF_REGRESSION = (
    "Only complete rows are evaluated. Categories that the fit has merged stay merged. A category that it has not seen"
    " counts as `(other)` if that has a coefficient, and otherwise gets the average effect, as do the sites."
)
_ONLY_MEAN = (
    "The task has no single class or number for each sample with one of PyTorch's usual losses. So the only metric is"
    " the mean of the sites' {}, weighted by their numbers of samples, without an interval."
)


def _plan(
    size: int, *, split: str = "all", cohort: int | None = None, exchange: Exchange | None = None, **_: object
) -> Plan:
    """Validate the cohort and [privacy]; return a federated `Plan` without training."""
    if cohort is None:
        cohort = size
    if not 1 <= cohort <= size:
        raise RecipeError(f"`cohort` is a number of the {size} sites, at least 1; got {cohort}", "leave out `cohort`")
    check_statistics(exchange, cohort)
    return Plan(
        trainers=size,
        collective=False,
        federated=True,
        trains=False,
        workload="evaluation",
        summary=(("rounds", f"no training: {cohort} of {size} sites score the model on {fixed_model.SPLITS[split]}"),),
        sends_gradients=False,
    )


@with_traits(Traits(evaluates_model=True, runs_in_loop=False))
@with_plan(_plan)
async def evaluation(
    server: Server,
    training: Training,
    exchange: Exchange,
    *,
    split: Literal["all", "train", "test"] = "all",
    cohort: int | None = None,
    gathering: Seconds = 30.0,
    patience: Seconds = 600.0,
) -> Study:
    """Score the model of `weights` in [task] at all sites, pooled and by site, without changing it.

    Args:
        split: The rows that each site scores. With "all", tables, images and texts hold out no test rows. A task with
            separate training and test data needs "train" or "test".
        cohort: The number of sites with which the evaluation begins; None: all.
        gathering: The seconds for which it then waits for the others.
        patience: The seconds for which a site is waited for, before the run stops and can be resumed.

    Raises:
        NoClientsLeft: If a site stays away for `patience` seconds.
        RunError: If there is nothing to score, or a site withholds its answer.
    """
    schema = find_schema(training)
    statistics = [] if schema is None else fixed_model.build_fixed_statistics(training, schema)
    rounds = StatisticsRounds(server, statistics, exchange, patience=patience, least=cohort, gathering=gathering)
    rounds.restore(training.initial())
    target = "target"
    event = None
    if schema is None:
        await rounds._gather_sites()
        validation = await _evaluate_mean(server, training, exchange, rounds.sites, patience)
    else:
        schema, outcome = fixed_model.find_scored_outcome(schema)
        procedure = evaluate(
            fixed_model.NAME, {}, "external", schema=schema, outcome=outcome, threshold=schema.threshold
        )
        validation = await rounds.run(procedure)
        if schema._scored_family:
            validation = validation.model_copy(update={"method": f"{validation.method} {_OF_REGRESSION}"})
        target = schema.target.name
        if schema.event is not None:
            event = schema.target.categories[schema.event]
    if validation.pooled.rows == 0:
        raise RunError(f'with split = "{split}", no site has rows to score', 'split = "all" in [program]')
    rounds.commit(math.nan, training.initial())
    sites = {site: f"client {site}" for site in rounds.sites}
    return Study(sites=sites, target=target, event=event, validations=(validation,), notes=tuple(rounds.notes))


async def _evaluate_mean(
    server: Server, training: Training, exchange: Exchange, sites: list[int], patience: float
) -> Validation:
    """Return the mean of the sites' accuracy or loss, for a task whose outputs have no known meaning."""
    scoring = Scoring(Sums.from_exchange(exchange, server.size))
    total, _ = await scoring.collect(server, Request(0, {}), sites, len(sites), patience)
    name = ClientEvaluator(training).name
    rows = round(float(total[1]))
    value = scoring.compute_metric(total)
    if rows and math.isnan(value):
        raise RunError(f"the model's {name} is not finite at some sites", "look for NaN in the weights and the data")
    pooled = Performance(rows=rows, measures={name: Estimate(value=value)} if rows else {})
    return Validation(design="external", pooled=pooled, warnings=(_ONLY_MEAN.format(name),))
