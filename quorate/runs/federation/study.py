"""The study after a federation's training: the model's metrics with confidence intervals, and a cohort description."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from torch import Tensor

from quorate.core.errors import QuorateError, Stopped
from quorate.core.trees import Tree
from quorate.core.warning_kinds import Expense
from quorate.engines.federated_simulator.simulator import FederationSimulator
from quorate.exchange.exchange import Exchange
from quorate.federated import Server
from quorate.federated.client import Client
from quorate.federated.round_log import read_rounds
from quorate.federated.statistics.messages import Sums
from quorate.federated.statistics.rounds import StatisticsRounds
from quorate.federated.validation.comparison import sample_clients
from quorate.runs import run_folder
from quorate.runs.federation.withheld_measures import align_with_test_metrics
from quorate.runs.recipe.partitions import divides_at_random, divides_by_owner
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.validation import add_task_warnings, trains_folds
from quorate.runs.validation.site_names import name_local_sites
from quorate.statistics import Procedure
from quorate.statistics.results import Study, read_study, write_study

MAX_SIMULATED_CLIENTS = 50
"""The largest number of simulated clients for which the model is evaluated with confidence intervals."""
_COMMON_ROWS = Expense(
    "There are no results per client, because the common test data do not resemble each client's own data; set"
    " `held_out = 0.2` in [program] to get them."
)


def is_evaluated(recipe: Recipe, clients: Client, is_simulated: bool) -> bool:
    """Return whether a run ends with the evaluation of its trained model by `quorate.statistics.evaluation`."""
    if not (recipe.compares_clients and clients.trains) or (is_simulated and clients.size > MAX_SIMULATED_CLIENTS):
        return False
    return clients.schema is not None


def has_study(recipe: Recipe, clients: Client, is_simulated: bool) -> bool:
    """Return whether `conduct_study` has anything to do."""
    return is_evaluated(recipe, clients, is_simulated) or _describes_cohort(recipe, clients) or trains_folds(recipe)


def _describes_cohort(recipe: Recipe, clients: Client) -> bool:
    """Return whether the recipe asks for a cohort description, and the clients train and have a schema."""
    return bool(recipe.study.describe) and clients.trains and clients.schema is not None


async def conduct_study(
    server: Server, recipe: Recipe, clients: Client, parameters: Tensor, where: Path, names: Mapping[int, str]
) -> Study:
    """Query the sites for the cohort description and validations; a part that fails is left out with a note.

    Args:
        parameters: The trained parameters (d,).
        where: The run's folder, which holds the log of the rounds.
        names: The names of the sites by their numbers.
    """
    from quorate.federated.held_out import compare_with_own_models, evaluate_model
    from quorate.runs.validation.federation import FederatedFolds
    from quorate.statistics.disclosure.screening.scope import Scope
    from quorate.statistics.omissions import list_omissions
    from quorate.statistics.screening.procedure import screen_and_describe

    schema, notes, found = clients.schema, list[str](), dict[str, Any]()
    assert schema is not None
    rounds = StatisticsRounds(
        server,
        clients.statistics.statistics,
        clients.uplink,
        patience=recipe.comparison.patience,
        optional=True,
        first_round=len(read_rounds(where)),
    )

    async def attempt[T](what: str, procedure: Procedure[T]) -> T | None:
        """Run a statistical procedure over the sites; if it fails, add a note and return None."""
        try:
            return await rounds.run_if_possible(procedure)
        except Stopped:
            raise
        except QuorateError as error:
            notes.append(f"{what} has failed: {'; '.join(filter(None, [error.problem, error.hint]))}")
            return None
        except (ArithmeticError, LookupError, ValueError, MemoryError) as error:  # such as of forged sums
            notes.append(f"{what} has failed: {error!r}")
            return None

    recoding = None
    if _describes_cohort(recipe, clients):
        describing = screen_and_describe(Scope(schema, clients.size), recipe.study)
        if screened := await attempt("the cohort's description", describing):
            screening, description = screened
            recoding = screening.recoding
            notes += screening.list_warnings(recipe.study)
            found |= description._asdict()
    folds = FederatedFolds(recipe, where, names)  # first, since the first query decides which sites take part
    of_folds = [await attempt("the validation", each) for each in folds.list_evaluations(schema, parameters)]
    if is_evaluated(recipe, clients, isinstance(server, FederationSimulator)):
        validation = await attempt("the evaluation", evaluate_model(schema, parameters))
        if validation is not None and validation.pooled.rows == 0:  # no site has test rows
            validation = None
        if validation is not None and _lacks_own_rows(recipe, clients, where):
            validation = validation.model_copy(update={"by_site": {}, "warnings": (*validation.warnings, _COMMON_ROWS)})
        elif validation is not None and recipe.comparison.local_only and not clients.keeps_results:
            gains = compare_with_own_models(schema, parameters, validation)
            validation = await attempt("the comparison with the sites' own models", gains) or validation
            sample = sample_clients(
                clients.size, recipe.comparison.clients, clients.training.rand
            )  # others have not trained
            validation = validation.model_copy(
                update={"gains": {site: each for site, each in validation.gains.items() if site in sample}}
            )
        if validation is not None:
            found["validations"] = (align_with_test_metrics(validation, clients, parameters),)
    found["validations"] = (*found.get("validations", ()), *(each for each in of_folds if each is not None))
    study = Study(
        sites={site: names.get(site, f"client {site}") for site in rounds.sites},
        target=schema.target.name,
        event=None if schema.event is None else schema.target.categories[schema.event],
        time=None if schema.time is None else schema.time.name,
        units=recipe.study.units,
        notes=(*rounds.notes, *folds.notes, *notes),
        **found,
    )
    if study.cohort is not None:
        omissions = list_omissions(study, schema, recipe.study, recoding)
        study = study.model_copy(update={"notes": (*study.notes, *omissions)})
    return add_task_warnings(study, recipe)


def _lacks_own_rows(recipe: Recipe, clients: Client, where: Path) -> bool:
    """Return whether a partition has given clients different data, but they share the test rows.

    These are dealt out at random, so a verdict on them would favour the federated model.
    """
    shards = clients.training.shards
    if clients.held_out or divides_at_random(recipe.tables, recipe.folder) or clients.size == 1:
        return False
    if len(shards) == 1:  # a real server, whose clients divide one data set if they are processes of this machine
        return bool(run_folder.read(where).get("here")) and not divides_by_owner(recipe.tables, recipe.folder)
    return any(clients.evaluator.find_test_data(client, shard).how != "keys" for client, shard in enumerate(shards))


class _IdealSimulator(FederationSimulator):
    """Runs queries on the clients of a finished simulation, all of which are present."""

    def __init__(self, clients: Client, memory: Callable[[int], Tree]) -> None:
        """Set up a simulator for queries to trained clients; `memory` returns a client's state."""
        super().__init__(clients, clients.training.shards)
        self._trained_memory = memory

    def memory(self, client: int) -> Tree:
        """Return the persistent state that a client had at the end of training."""
        return self._trained_memory(client)


def simulate_study(
    recipe: Recipe, clients: Client, parameters: Tensor, where: Path, memory: Callable[[int], Tree]
) -> Study:
    """Return the study of a simulated federation. Like the comparison, it costs no virtual time and no bytes.

    Args:
        memory: A function that returns a client's state after training.
    """
    if not Sums.from_exchange(clients.uplink, clients.size).has_noise:
        clients = replace(clients, uplink=Exchange(), openings=None)  # masks would not change a bit of the sums
    simulator, names = _IdealSimulator(clients, memory), name_local_sites(recipe, clients.training.task)
    return simulator.run(lambda server: conduct_study(server, recipe, clients, parameters, where, names))


def describe_study(where: Path, facts: Mapping[str, Any]) -> list[str]:
    """Return console lines that summarise the study that `record_study` has written."""
    lines, study = list[str](), read_study(where)
    if study is not None:
        from quorate.statistics.evaluation.text import describe

        if study.validations and study.event is not None:
            lines.append(f"the measures below are for the event `{study.target}` = `{study.event}`")
        lines += [line for validation in study.validations for line in describe(validation, study.sites)]
    return [*lines, *facts.get("evaluation", {}).get("notes", ())]


def _describe_study_briefly(where: Path, facts: Mapping[str, Any]) -> list[str]:
    """Return the main metrics of each validation, and warnings of what could not be evaluated."""
    from quorate.statistics.evaluation.text import _describe_briefly

    lines = [f"warning: {each}" for each in (facts.get("evaluation") or {}).get("notes", ())]
    study = read_study(where)
    if study is not None:
        for validation in study.validations:
            lines += _describe_briefly(validation)
    return lines


def record_study(where: Path, study: Study) -> None:
    """Write `study.json` unless the study has no results, and a summary into `run.json`.

    Keys:
        rows, events: the numbers of evaluated rows of all sites, and of events among them; null if they are withheld.
        measures: for each metric, such as `auc`, the pooled `value`, and `lower` and `upper` of its 95 % interval.
        verdicts: by the name of each site, whether the federated model is "better" or "worse" there than the site's
            own, or "can't tell".
        notes: which clients are left out, and why results are missing.
    """
    summary: dict[str, Any] = {"rows": None, "events": None, "measures": {}, "verdicts": {}, "notes": list(study.notes)}
    for validation in (each for each in study.validations if each._is_of_test_rows or each.design == "external"):
        summary |= validation.pooled.model_dump(mode="json", include={"rows", "events", "measures"})
        summary["verdicts"] = {study.sites[site]: each.verdict for site, each in validation.gains.items()}
    if study.validations or study.cohort is not None:
        from quorate.statistics.evaluation.alignment import align_with_cohort

        write_study(where, align_with_cohort(study))
    if study.cohort is not None:
        from quorate.runs.report.cohort_files import write_cohort_files

        write_cohort_files(where, study)
    run_folder.update(where, {"evaluation": summary})
