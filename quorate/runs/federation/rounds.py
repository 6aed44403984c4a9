"""The rounds of a federation as its server records them, whatever connects it with its clients.

A simulation, a server over gRPC and one on Flower differ in how requests travel. What they record, charge for privacy,
save and compare is the same.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from torch import Tensor

from quorate.core.checkpoint import Checkpoint
from quorate.engines.trace import Trace
from quorate.exchange.exchange import Exchange
from quorate.federated.client import Client, client_of
from quorate.federated.client_measures import METRIC
from quorate.federated.comparison import comparison_metrics
from quorate.federated.round_log import RoundLog, excluded_clients
from quorate.runs import run_folder
from quorate.runs.open_run import OpenRun, Program, Records
from quorate.runs.privacy_ledger import epsilons, record_end, with_budget
from quorate.runs.proofs.round_archive import commitment_writer
from quorate.training.training import Training

if TYPE_CHECKING:
    from quorate.network.identity.credentials import ServerIdentity


@dataclass(frozen=True)
class Rounds:
    """The open records of a federation.

    Args:
        clients: what all clients have in common.
        exchange: with the ledger of what clients spend of their privacy.
        log: of the clients of each round.
    """

    records: Records
    clients: Client
    exchange: Exchange
    log: RoundLog

    @property
    def program(self) -> Program:
        """What the server runs."""
        return self.records.program

    def unpack(self, returned: Any, identity: ServerIdentity | None = None) -> Tensor:
        """Return the parameters (d,) that the program has returned; a regression's other results are written.

        Args:
            identity: The identity of a real server, which has the names of its clients.
        """
        if self.clients.trains:
            return cast(Tensor, returned)
        from quorate.runs.federation.regression_results import record_regression

        invited = () if identity is None else identity.registry.clients
        return record_regression(self.records.run, returned, {number: each.name for number, each in enumerate(invited)})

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

    def compare(self, found: Mapping[str, Any]) -> None:
        """Record how the model compares with those that clients would have without the federation."""
        self.records.record.add(comparison_metrics(found))
        run_folder.update(self.records.run.where, {"comparison": found})


@contextmanager
def recorded_rounds(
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
        exchange: among its clients.
        trace: of all clients and the server, which is the last machine.
        resumed: where the run continues.
        ledger: the folder that several runs of the same clients have in common; see `with_budget`.
        measure: returns what else is measured of parameters (d,) in the middle of the run.
        more: further arguments of `RunRecorder`.
    """
    recipe, where, training = run.recipe, run.where, run.training
    assert isinstance(training, Training)
    done = 0 if resumed is None else resumed.step
    with with_budget(exchange, recipe, where, ledger) as charged:
        clients = client_of(recipe.program, training, charged, run.size, study=recipe.study)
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
        with run.recorded(record, range(1), exchange=charged) as records:
            yield Rounds(records, clients, charged, log)
