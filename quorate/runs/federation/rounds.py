"""Records a federation's rounds on its server, independently of the transport to the clients.

A simulation, a gRPC server and a Flower server differ only in how requests are sent. They record, account for privacy,
save and compare in the same way.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from torch import Tensor

from quorate.core.checkpoint import Checkpoint
from quorate.core.warning_kinds import Expense
from quorate.engines.trace import Trace
from quorate.exchange.exchange import Exchange
from quorate.federated import Server
from quorate.federated.client import Client, make_client
from quorate.federated.client_measures import METRIC
from quorate.federated.last_model import read_last_score
from quorate.federated.round_log import RoundLog, excluded_clients
from quorate.federated.validation.comparison import comparison_metrics
from quorate.runs import run_folder
from quorate.runs.federation.round_archive import commitment_writer
from quorate.runs.open_run import OpenRun, Program, Records
from quorate.runs.privacy_ledger import epsilons, record_end, with_budget
from quorate.training.training import Training

if TYPE_CHECKING:
    from quorate.network.identity.credentials import ServerIdentity


@dataclass(frozen=True)
class Rounds:
    """The open records of a federation's server, with its clients and exchange.

    Args:
        clients: the client function, which all clients share.
        exchange: the exchange, which charges the clients' privacy ledger.
        log: the log of which clients took part in each round.
    """

    records: Records
    clients: Client
    exchange: Exchange
    log: RoundLog

    @property
    def program(self) -> Program:
        """The program that the server runs."""
        return self.records.program

    def unpack(self, returned: Any, identity: ServerIdentity | None = None) -> Tensor:
        """Extract the parameters (d,) from the program's return value; without training, also write its other results.

        Args:
            identity: The identity of a real server, which has the names of its clients.
        """
        if self.clients.trains:
            return cast(Tensor, returned)
        from quorate.runs.federation.evaluation_results import record_evaluation
        from quorate.runs.federation.regression_results import record_regression

        invited = () if identity is None else identity.registry.clients
        names = {number: each.name for number, each in enumerate(invited)}
        if self.records.run.recipe._evaluates_model:
            record_evaluation(self.records.run, returned, names)
            return self.clients.training.initial()
        return record_regression(self.records.run, returned, names)

    def end(self, parameters: Tensor) -> None:
        """Save and evaluate the trained model (d,).

        Raises:
            BudgetSpent: if the privacy budget allowed no round.
        """
        run, record = self.records.run, self.records.record
        record_end(self.exchange, run.where, record.steps)
        stopping, rounds = run.recipe.early_stopping, run.recipe.program.keywords.get("rounds", 0)
        if stopping.metric is not None and record.steps < rounds and not run_folder.read(run.where).get("ended_early"):
            why = f"the clients' {stopping.metric} has not improved for {stopping.patience} rounds"
            run_folder.update(run.where, {run_folder.ENDED_EARLY: f"{why}; the best model is the result"})
        if stopping.metric is not None:
            record.has_selected = METRIC.format(stopping.metric) in record.recorded_names()
        excluded = sorted({each["client"] for each in excluded_clients(run.where)})
        if excluded or run.recipe.program.keywords.get("audits"):
            run_folder.update(run.where, {"excluded": excluded})
        self.records.end([parameters])
        spent = dict(epsilons(self.exchange))
        self.records.measures |= spent
        record.add(spent)

    def _record_last_score(self, server: Server) -> None:
        """Record the early-stopping metric of the last model, or warn that it has none; call this after `end`."""
        run = self.records.run
        score = read_last_score(server, self.records.record.steps)
        if score is None:
            return
        if score.problem:
            warning = Expense(
                f"the last model has no early-stopping metric, since {score.problem}. It is the result only if the"
                " model before it was the best so far"
            )
            earlier = run_folder.read(run.where).get("selection_warning")
            run_folder.update(run.where, {"selection_warning": "; ".join(filter(None, (earlier, warning)))})
        elif math.isfinite(score.value):
            self.records.record.add({f"last_{METRIC.format(run.recipe.early_stopping.metric)}": score.value})

    def compare(self, found: Mapping[str, Any]) -> None:
        """Record the comparison of the federated model with the models that clients would have on their own."""
        self.records.record.add(comparison_metrics(found))
        run_folder.update(self.records.run.where, {"comparison": found})


@contextmanager
def open_round_records(
    run: OpenRun,
    exchange: Exchange,
    trace: Trace,
    resumed: Checkpoint | None,
    ledger: Path | None = None,
    measure: Callable[[Tensor], Mapping[str, float]] = lambda parameters: {},
    **more: Any,
) -> Iterator[Rounds]:
    """Open the records of a federation's server.

    Args:
        exchange: the exchange between the server and its clients.
        trace: the trace of all clients and the server, which is the last machine.
        resumed: the checkpoint from which the run continues, if any.
        ledger: the folder of a privacy ledger that several runs of the same clients share; see `with_budget`.
        measure: function that returns additional metrics of parameters (d,) during the run.
        more: further arguments of `RunRecorder`.
    """
    recipe, where, training = run.recipe, run.where, run.training
    assert isinstance(training, Training)
    done = 0 if resumed is None else resumed.step
    with with_budget(exchange, recipe, where, ledger) as charged:
        clients = make_client(recipe.program, training, charged, run.size, study=recipe.study)
        log = RoundLog(where, done, commitment_writer(where, recipe.record.commitments, clients, done))
        record = run.recorder(  # the program itself keeps the best model
            range(1),
            1,
            trace,
            resumed,
            best=None,
            more=lambda parameters: {**measure(parameters), **epsilons(charged)},
            **more,
        )
        with run.open_records(record, range(1), exchange=charged) as records:
            yield Rounds(records, clients, charged, log)
