from __future__ import annotations

import pytest

from quorate.runs.federation.checks.forecast import ShortFederations
from quorate.runs.pipelines import override_tables
from quorate.runs.recipe.recipe import load
from quorate.runs.short_simulations import ShortSimulations
from tests.commands import RECIPES


@pytest.mark.integration
def test_the_period_decides_how_much_is_sent():
    recipe = load(RECIPES / "local_sgd.toml")
    simulations = ShortSimulations(recipe, 4, recipe.training(4, None))
    sent = [
        sum(each["sent_bytes"] for each in simulations.run(6, None, {"period": period})["workers"])
        for period in (lambda step: False, lambda step: step == 3, lambda step: True)
    ]
    assert sent[0] > 0
    assert sent == [sent[0], 2 * sent[0], 6 * sent[0]]  # the last step always synchronises


@pytest.mark.integration
@pytest.mark.parametrize(("ready", "trains"), [("federated/fed_avg", False), ("robust/audited", True)])
def test_clients_train_only_if_the_server_recomputes_it(ready, trains, monkeypatch):
    recipe = override_tables(load(RECIPES / f"{ready}.toml"), program={"epochs": 1})
    training = recipe.training(recipe.workers, None)
    federation, computed = ShortFederations(recipe, recipe.workers, training), []
    compute = training.gradient._compute_pieces
    monkeypatch.setattr(training.gradient, "_compute_pieces", lambda *args: computed.append(1) or compute(*args))
    summary = federation.run(1)
    assert federation.trains == trains
    assert (len(computed) > 10) == trains
    assert summary["seconds"] > 0
