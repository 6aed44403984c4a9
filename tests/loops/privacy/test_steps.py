"""The steps of parties with `privacy`: their batches, their gradients, and their noise."""

from __future__ import annotations

import pytest
import torch
from scipy import stats
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

import quorate
from quorate.core.errors import QuorateError
from quorate.loops.privacy import noisy_gradients
from quorate.loops.privacy.noise import draw_noise
from tests.loops.privacy.runs import DELTA, read_charges, start, watch_sums

pytestmark = pytest.mark.filterwarnings("ignore::quorate.core.errors.QuorateWarning")
ROWS = 40


@pytest.fixture
def without_noise(monkeypatch):
    monkeypatch.setattr(noisy_gradients, "draw_noise", lambda entries, _: torch.zeros(entries).numpy())


def test_the_noise_is_normal_and_never_repeats():
    noise = draw_noise(200_000, 3.0)
    assert stats.kstest(noise / 3, "norm").pvalue > 1e-9
    assert 4 * 3 < abs(noise).max() < 8.3 * 3
    assert not (draw_noise(100, 3.0) == noise[:100]).any()


@pytest.mark.usefixtures("without_noise")
def test_a_step_is_that_of_dp_sgd_on_the_pooled_rows(world):
    weights = []

    def make_model():
        torch.manual_seed(0)
        return nn.Linear(6, 2)

    def loss(model, x, y):
        weights.append({name: each.detach().clone() for name, each in model.named_parameters()})
        return functional.cross_entropy(model(x), y)

    start(world, epochs=1, make_model=make_model, loss=loss)
    runs = world.run()
    assert [len(each.batches[0]) for each in runs] == [13] * 3  # whatever was drawn
    for step in (1, 2):
        model = make_model()
        model.load_state_dict(weights[3 * step])
        expected = torch.zeros(14)
        for row in torch.cat([each.batches[step] for each in runs]):
            model.zero_grad()
            functional.cross_entropy(model(row), (row[0] > row[1]).long()).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            expected += torch.cat([each.grad.flatten() for each in model.parameters()]) / 40
        torch.testing.assert_close(runs[0].gradients[step], expected, atol=0.02 * float(expected.abs().max()), rtol=0)


@pytest.mark.usefixtures("without_noise")
def test_the_rows_of_a_person_are_drawn_together_and_count_as_one(world, monkeypatch):
    opened = watch_sums(monkeypatch)
    people = [0] * 30 + list(range(1, 11))
    x = torch.zeros(40, 6)
    x[:30, 0] = 100
    data = (x, torch.zeros(40, dtype=torch.int64))
    linear = {"make_model": lambda: nn.Linear(6, 1, bias=False), "loss": lambda model, x, y: model(x).mean()}
    start(world, data=data, privacy={"people": people}, **linear)
    runs = world.run()
    for step, each in list(enumerate(opened))[1:]:
        rows = [int(run.batches[step][:, 0].count_nonzero()) for run in runs]
        assert set(rows) <= {0, 1, 2, 30}  # a batch is filled up to two rows, which don't count
        assert float(each.values[0]) == pytest.approx(rows.count(30), abs=0.02)
    assert sum(each.values[0] for each in opened) > 0.5


def accumulate(machine, federation, is_due, uses=lambda index: True, weights=None):
    """Each row has a gradient of length 1 along an axis of its own; return the rows and the gradient of each step."""
    model = nn.Linear(3 * ROWS, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    loader = DataLoader(TensorDataset(torch.eye(3 * ROWS).chunk(3)[machine.number]), 24)
    privacy = quorate.DifferentialPrivacy(8, DELTA, epochs=2)
    settings = {"scheduler": [], "sampler": [], "scaler": [], "workers": 3, "samples": ROWS, "privacy": privacy}
    steps = []
    seen = 0
    with quorate.distributed(model, optimizer, "auto", federation=federation, **settings):
        for _ in range(2):
            for index, (x,) in enumerate(quorate.split_work(loader)):
                machine.sleep(0.1)
                if not uses(index):
                    continue
                loss = model(x).mean()
                if weights is not None:
                    targets = torch.ones(len(x), 1)
                    loss = functional.binary_cross_entropy_with_logits(
                        model(x), targets, pos_weight=weights[machine.number]
                    )
                (loss / 2).backward()
                seen = seen + x.sum(0)
                if is_due(index):
                    steps.append((seen, model.weight.grad[0].clone()))
                    seen = 0
                    optimizer.step()
                    optimizer.zero_grad()
    return steps


@pytest.mark.promise
@pytest.mark.usefixtures("without_noise")
def test_accumulated_batches_are_one_poisson_sample_in_which_a_row_counts_once(world, monkeypatch):
    monkeypatch.setattr("quorate.loops.privacy.batches._FEWEST_SHOWN", 1)
    for party in range(3):
        world.start(accumulate, party, is_due=lambda index: index in (1, 3, 4))
    runs = world.run()
    drawn = 3 * ROWS * (1 - 0.8**2)
    assert [each["drawn"] for each in read_charges(0)] == [pytest.approx(drawn)] * 6
    counts = torch.stack([sum(run[step][0] for run in runs) for step in range(1, 6)])
    gradients = torch.stack([gradient for _, gradient in runs[0][1:]])
    assert counts.max() == 2
    assert ((gradients * drawn).round() != (counts > 0)).sum() <= 2  # the filler of an empty draw
    assert (gradients * drawn).max() < 1.1


IRREGULAR = {
    "has left out a batch": {"is_due": lambda index: True, "uses": lambda index: index != 1},
    "this step has 1 batches": {"is_due": lambda index: index > 0},
    "different class weights": {"is_due": lambda index: True, "weights": torch.tensor([2.0, 2.0, 3.0])},
}


@pytest.mark.promise
@pytest.mark.parametrize("problem", IRREGULAR)
def test_steps_that_may_follow_from_the_rows_are_refused(world, problem):
    for party in range(3):
        world.start(accumulate, party, **IRREGULAR[problem])
    with pytest.raises(QuorateError, match=problem):
        world.run()
