"""Forecasts a federated run by simulating a few rounds on the virtual clock and extrapolating."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.core.memory import collecting_less_garbage
from quorate.engines import Recorder
from quorate.engines.trace import Trace
from quorate.exchange.exchange import Exchange
from quorate.federated.client import make_client
from quorate.federated.encrypted_proofs.checks import find_proofs
from quorate.federated.lazy_updates import materialize_tensor
from quorate.federated.local import LocalWork, Trained
from quorate.federated.own_work import train_by_own_code
from quorate.federated.private_updates import find_privacy
from quorate.federated.rounding_monitor import ignore_rounding
from quorate.runs.federation.simulation import build_federation_simulator, build_simulated_exchange
from quorate.runs.open_run import build_program
from quorate.runs.privacy_ledger import with_trial_budget
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.recorder import IntervalRecorder
from quorate.runs.step_forecast import CALL
from quorate.runs.trace_sums import Forecast, extrapolate_totals, forecast_from_trace
from quorate.training.repeated_gradient import RepeatedGradient
from quorate.training.training import Training

_ROUNDS, _LEAST_ROUNDS = 40, 10  # at most and at least, as clients differ
_PROVEN_ROUNDS = 2  # with encrypted proofs: the first round sends the rows, and all others are alike
_AFFORDABLE = 1e8  # entries of parameters
_RATE = 0.01  # of the step that stands for a client's training


def forecast_federation(recipe: Recipe, size: int, training: Training) -> Forecast:
    """Forecast a federated run from a few simulated rounds; see `quorate.runs.forecast.forecast`."""
    if recipe.privacy.max_epsilon is not None:
        _require_budget(recipe, size, training)
    settings, federation = recipe.program.keywords, ShortFederations(recipe, size, training)
    rounds, clients = int(settings.get("rounds", recipe.steps)), settings.get("cohort", settings.get("buffer", 10))
    affordable = int(_AFFORDABLE / clients / (training.layout.numel + CALL))
    played = _LEAST_ROUNDS if federation.trains else max(_LEAST_ROUNDS, min(_ROUNDS, affordable))
    played = played if find_proofs(recipe.exchange) is None else _PROVEN_ROUNDS
    if rounds <= played:
        return forecast_from_trace(recipe, federation.run(rounds), ())
    first, all_played = federation.run(1), federation.run(played)
    return forecast_from_trace(recipe, extrapolate_totals(first, all_played, (rounds - played) / (played - 1)), ())


def _require_budget(recipe: Recipe, size: int, training: Training) -> None:
    """Reject a run whose clients lack the privacy budget for the first round.

    Raises:
        BudgetSpent: as the run would.
    """
    with with_trial_budget(build_simulated_exchange(recipe, size, training), recipe) as (exchange, budget):
        ShortFederations(recipe, size, training, exchange).run(1)
    if budget.refused is not None:
        raise budget.refused


class ShortFederations:
    """Runs short simulations of a federation, for forecasts.

    Args:
        exchange: the exchange to simulate; None: the recipe's without noise, which changes no message size. Clients
            never use DP-SGD here.
        trains: whether clients really train, instead of returning a stand-in update.
    """

    def __init__(
        self, recipe: Recipe, size: int, training: Training, exchange: Exchange | None = None, trains: bool = False
    ) -> None:
        """Prepare short simulations: turn off per-example clipping, and decide whether clients really train."""
        self._recipe, self._size, self._training = recipe, size, training
        given, exchange = exchange, exchange or build_simulated_exchange(recipe, size, training)
        privacy = find_privacy(exchange)
        if privacy is not None:
            quiet: dict[str, Any] = {"example_clip_norm": None}  # which would take the gradient of each example
            if given is None:
                quiet |= {"noise_multiplier": 0.0, "example_noise_multiplier": 0.0}
            exchange = replace(exchange, privacy=replace(privacy, settings=privacy.settings.model_copy(update=quiet)))
        self._exchange = exchange
        self._gradient = RepeatedGradient(training.gradient, training.initial())
        self._own_update: tuple[float, Tensor] | None = None
        plan = recipe.plan(size)
        is_checked = bool(recipe.program.keywords.get("audits")) or find_proofs(exchange) is not None
        self.trains = trains or recipe.needs_bits(size) or is_checked or plan.replicated_data
        """Whether clients really train, as the server checks what they send."""

    def run(self, rounds: int, recorder: Recorder | None = None) -> Mapping[str, Any]:
        """Simulate the first `rounds` rounds, and return the summary of their trace."""
        recipe = self._recipe
        training = self._training
        trace = Trace(self._size + 1)
        length = {"rounds" if "rounds" in recipe.program.keywords else "steps": rounds}
        clients = make_client(partial(recipe.program, **length), training, self._exchange, self._size)
        recorder = recorder or IntervalRecorder(recipe.record)
        train = None
        if not self.trains:
            train = self._imitate_training
        simulator = build_federation_simulator(recipe, clients, recorder=recorder, trace=trace, train=train)
        with training.gradient.isolate(training.initial()), collecting_less_garbage(10_000), ignore_rounding():
            simulator.run(build_program(recipe, self._size, training, self._exchange, length))
        return trace.summary()

    def _imitate_training(self, works: Sequence[LocalWork]) -> list[Trained | QuorateError]:
        """Return a cheap stand-in for each client's local training: its starting parameters after one gradient step."""
        results: list[Trained | QuorateError] = []
        for work in works:
            start, steps = materialize_tensor(work.start), len(work.sizes)
            if not steps:
                results.append(Trained(start.clone(), 0.0, 0))
                continue
            if (own_code := self._training.own_code) is not None:  # one real round stands for all
                if self._own_update is None:
                    trained = train_by_own_code(own_code, work)
                    self._own_update = trained.loss, start - trained.parameters
                results.append(Trained(start - self._own_update[1], self._own_update[0], steps))
                continue
            batch = next(work.batches)
            loss, gradient = self._gradient(start, batch._replace(stream=("forward", int(batch.indices[0]))))
            results.append(Trained(start - _RATE * gradient, loss, steps))
        return results
