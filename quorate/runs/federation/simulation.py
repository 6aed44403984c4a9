"""The server and all clients of a federated recipe in one process, on a virtual clock."""

from __future__ import annotations

import shutil
from collections.abc import Mapping
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import Any

from torch import Tensor

from quorate.core import checkpoint
from quorate.core.memory import collecting_less_garbage
from quorate.engines.federated_simulator.simulator import FederationSimulator
from quorate.engines.local_training.trainer import CohortTrainer
from quorate.engines.trace import Trace
from quorate.exchange.exchange import Exchange
from quorate.federated.client import Client
from quorate.federated.local import Train
from quorate.federated.validation.comparison import COMPARING, FOLDER, Comparison
from quorate.runs import run_folder
from quorate.runs.federation.personal_models import save_personal_models
from quorate.runs.federation.round_archive import client_log_writer
from quorate.runs.federation.rounds import open_round_records
from quorate.runs.federation.study import has_study, is_evaluated, record_study, simulate_study
from quorate.runs.federation.withheld_measures import align_comparison
from quorate.runs.open_run import OpenRun
from quorate.runs.privacy_ledger import with_simulated_noise
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.recorder import Progress
from quorate.runs.validation import trains_folds
from quorate.runs.validation.site_names import name_local_sites
from quorate.training.training import Training


def simulate(run: OpenRun) -> dict[str, Any]:
    """Simulate a federation, from its last checkpoint if there is one, and return the run's result."""
    recipe, size, where, training = run.recipe, run.size, run.where, run.training
    assert isinstance(training, Training)
    trace, resumed = Trace(size + 1), checkpoint.latest(where / "checkpoints", 1)
    trainer = CohortTrainer(training.gradient, recipe.is_exact(size), recipe.simulator.processes)

    def comparison_during_training(parameters: Tensor) -> Mapping[str, float]:
        """Return the clients' comparison metrics for intermediate parameters; {} unless the recipe asks for them."""
        return comparison.metrics(parameters, simulator.memory) if recipe.comparison.during else {}

    exchange, progress = build_simulated_exchange(recipe, size, training), _add_traffic_to_progress(run.progress, trace)
    with (
        closing(trainer),
        open_round_records(
            run, exchange, trace, resumed, measure=comparison_during_training, progress=progress
        ) as rounds,
        collecting_less_garbage(10_000),
    ):
        clients = rounds.clients
        train = trainer if training.own_code is None else clients.train
        keeps_models = is_evaluated(recipe, clients, is_simulated=True)
        comparison = Comparison(clients, training.shards, recipe.comparison, train, keeps_models)
        simulator = build_federation_simulator(
            recipe,
            clients,
            recorder=rounds.records.recorder,
            trace=trace,
            train=train,
            rounds=rounds.log,
            on_accept=client_log_writer(where, recipe.record.commitments, clients),
            check_aliasing=recipe.simulator.check_aliasing,
        )
        parameters = rounds.unpack(simulator.run(rounds.program))
        rounds.end(parameters)
        rounds._record_last_score(simulator)
        save_personal_models(where, rounds.records.record.steps, clients, parameters, simulator.memory)
        if trains_folds(recipe):
            _train_folds(run, clients, train)
        if recipe.compares_clients:
            run.log(COMPARING)
            compared = comparison.run(parameters, simulator.memory, where)
        if has_study(recipe, clients, is_simulated=True):
            record_study(where, simulate_study(recipe, clients, parameters, where, simulator.memory))
        if recipe.compares_clients:
            rounds.compare(align_comparison(compared, clients, where))
        found = {"one_by_one_because": list(trainer.reasons), "processes_lost": trainer.lost}
        run_folder.update(where, {name: each for name, each in found.items() if each})
        result = rounds.records.result(trace.summary())
    shutil.rmtree(where / FOLDER, ignore_errors=True)
    return result


def _train_folds(run: OpenRun, clients: Client, train: Train) -> None:
    """Simulate the validation folds of [study] that have not finished yet, each on its own virtual clock."""
    from quorate.runs.validation.federation import FederatedFolds

    folds = FederatedFolds(run.recipe, run.where, name_local_sites(run.recipe, clients.training.task))
    for fold in folds.list_untrained():
        simulator = build_federation_simulator(run.recipe, replace(clients), train=train)  # the copy has new keys
        simulator.run(partial(folds.train, run=run, fold=fold, saves_rounds=False))


def build_simulated_exchange(recipe: Recipe, size: int, training: Training) -> Exchange:
    """Build a simulated federation's exchange, with the recipe's attack and noise derived from the seed."""
    return with_simulated_noise(recipe.attacked(recipe.exchange, size), training.rand)


def build_federation_simulator(recipe: Recipe, clients: Client, **more: Any) -> FederationSimulator:
    """Return the simulator of a recipe's federation.

    Args:
        clients: the client function, which all clients share.
        more: further arguments of the simulator.
    """
    training = clients.training
    return FederationSimulator(
        clients,
        training.shards,
        recipe.cluster,
        rand=training.rand,
        availability=recipe.availability,
        on_disconnect=recipe.simulator.on_disconnect,
        **more,
    )


def _add_traffic_to_progress(progress: Progress | None, trace: Trace) -> Progress | None:
    """Wrap a progress callback so that it also gets the bytes that clients have sent and received, from the trace."""
    if progress is None:
        return None

    def report(round: int, measures: dict[str, float]) -> None:
        """Call the progress callback with the clients' sent and received bytes added to the metrics."""
        received = trace.sent_bytes[-1]
        progress(round, measures | {"sent": float(trace.bytes - received), "received": float(received)})

    return report
