"""Lightning and Trainer with `split_work=True` as workers of a federation, against plain runs."""

from __future__ import annotations

import pytest
import torch

from tests.integrations import division_cases
from tests.integrations.launch import run_cases
from tests.integrations.split_scripts import fit_lightning, fit_trainer
from tests.loops.federation.machines import Federation, require_same


def train(number, fit, output, **settings):
    module = fit(output / str(number), settings)
    return module.state_dict(), module.events, module.samples


def compare(fit, folder):
    with Federation(folder) as net:
        # With `auto`, a worker runs ahead of the rounds, so its number of steps depends on the machine's load.
        settings = {"program": "streaming_sgd", "fragments": 2, "overlap": 1, "adaptive_rate": True, "workers": 2}
        workers = [net.join(train, number, fit=fit, output=folder, **settings) for number in range(2)]
        states, events, samples = zip(*(each.result() for each in workers), strict=True)
        assert "QuorateWarning" not in workers[0].log, workers[0].log
    plain = fit(folder / "plain")
    require_same(states)
    assert events == (plain.events, plain.events), (events, plain.events)
    assert max(map(len, samples)) < 0.85 * len(plain.samples), samples
    assert not set(samples[0][:30]) & set(samples[1][:30])


def case_lightning_has_the_events_of_one_machine_in_fewer_steps(folder):
    compare(fit_lightning, folder)


def case_trainer_has_the_events_of_one_machine_in_fewer_steps(folder):
    with pytest.MonkeyPatch.context() as patch:
        for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE"):
            patch.delenv(name, raising=False)
        compare(fit_trainer, folder)
        alone = fit_trainer(folder / "alone", {"program": "auto"})  # without a federation, nothing changes
        assert alone.weight.equal(fit_trainer(folder / "plain").weight)


def accumulate(number, output, **settings):
    model = division_cases.fit_trainer(output / str(number), settings, gradient_accumulation_steps=2)
    return division_cases.get_weights(model), model.events, sum(model.rows)


def case_trainers_divide_a_step_and_count_by_their_tokens(folder):
    """One of the three workers has no share. The weights of the others come from their mean tokens so far."""
    with pytest.MonkeyPatch.context() as patch:
        for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE"):
            patch.delenv(name, raising=False)
        with Federation(folder) as net:
            settings = {"program": "synchronous_sgd", "divide": True, "bits": 32, "workers": 3}
            workers = [net.join(accumulate, number, output=folder, **settings) for number in range(3)]
            results = [each.result() for each in workers]
        plain, events, rows = accumulate(3, folder)
    moved = (plain - division_cases.get_weights(division_cases.Tagger())).norm()
    for weights, own_events, own_rows in results:
        assert torch.equal(weights, results[0][0])
        assert (weights - plain).norm() < 0.15 * moved
        assert own_events == events
        assert own_rows < 0.6 * rows


if __name__ == "__main__":
    run_cases(globals())
