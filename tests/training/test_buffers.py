"""Models with running statistics, on all programs, with codecs and robust aggregators."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest
import torch
from torch import nn

from quorate.core.errors import RunError
from quorate.core.settings import BufferSettings
from quorate.exchange.aggregators.krum import krum
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.fp16 import Fp16
from quorate.exchange.codecs.power_sgd import PowerSgd
from quorate.exchange.codecs.top_k import TopK
from quorate.exchange.exchange import Exchange
from quorate.exchange.topologies.ring import ring
from quorate.programs.ad_psgd import ad_psgd
from quorate.programs.diloco import diloco
from quorate.programs.downpour import downpour
from quorate.programs.easgd import easgd
from quorate.programs.gossip import gossip
from quorate.programs.local_sgd import local_sgd
from quorate.programs.parameter_server import parameter_server
from quorate.programs.push_sum import push_sum
from quorate.programs.synchronous_sgd import synchronous_sgd
from quorate.tasks import Data
from quorate.training.optimizer import Optimizer
from quorate.training.sync_periods.every import every
from tests.tiny import classes, randn, train, training

STEPS = 60
PERIOD = {"period": partial(every, tau=3)}
RING = {"topology": ring}


def normalised():
    return nn.Sequential(nn.Linear(6, 4), nn.BatchNorm1d(4), nn.Linear(4, 3))


def shifted(buffers="average"):
    """Inputs with mean 2: after some steps, the running means are those of the first layer's outputs."""
    data = Data(randn(64, 6) + 2, torch.arange(64) % 3)
    return training(replace(classes(normalised), train=data, test=data, buffers=BufferSettings(name=buffers)))


def statistics(made, parameters):
    """Return the running mean, and what it should be: the mean over all data of the layer that comes before."""
    views = {name.removeprefix("model."): each for name, each in made.layout.views(parameters).items()}
    expected = made.task.train.x.mean(0) @ views["0.weight"].T + views["0.bias"]
    return views["1.running_mean"], expected, views["1.num_batches_tracked"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "settings", "exchange"),
    [
        (synchronous_sgd, {}, None),
        (synchronous_sgd, {}, Exchange(Fp16())),
        (synchronous_sgd, {}, Exchange(PowerSgd(rank=1))),
        (synchronous_sgd, {}, Exchange(ErrorFeedback(TopK(ratio=0.2)))),
        (synchronous_sgd, {}, Exchange(aggregator=partial(krum, f=0))),
        (local_sgd, PERIOD, None),
        (local_sgd, PERIOD | {"overlap": 2}, None),
        (local_sgd, PERIOD, Exchange(ErrorFeedback(TopK(ratio=0.2)))),
        (diloco, PERIOD, None),
        (gossip, RING, None),
        (push_sum, RING, None),
        (ad_psgd, RING, None),
        (easgd, PERIOD, None),
        (downpour, PERIOD, None),
        (parameter_server, {}, None),
        (parameter_server, {"servers": 2}, None),
        (parameter_server, {"staleness": float("inf")}, None),
        (parameter_server, {}, Exchange(ErrorFeedback(TopK(ratio=0.2)))),
    ],
)
def test_running_statistics_are_averaged(program, settings, exchange):
    made = shifted()
    exchange = (exchange or Exchange()).laid_out(made.layout)
    sgd = Optimizer("sgd", {"lr": 0.005})
    ends, _ = train(program, made, exchange=exchange, optimizer=sgd, steps=STEPS, batch=16, **settings)
    mean, expected, count = statistics(made, ends[0])
    assert torch.allclose(mean, expected, atol=0.5)
    assert count == pytest.approx(STEPS, rel=0.4)  # the center of EASGD lags behind


def test_lossy_differences_are_refused():
    made = shifted()
    exchange = Exchange(TopK()).laid_out(made.layout)
    with pytest.raises(RunError, match=r"differences of parameters.*running statistics"):
        train(gossip, made, exchange=exchange, optimizer=Optimizer("sgd"), steps=2, batch=4, topology=ring)


def test_buffer_rule_decides_how_running_statistics_change():
    sgd = Optimizer("sgd", {"lr": 0.0})
    settings = {"optimizer": sgd, "steps": 1, "batch": "full"}
    made = shifted("frozen")
    ends, _ = train(synchronous_sgd, made, **settings)
    assert torch.equal(ends[0], made.initial())
    made = shifted("first")
    ends, _ = train(synchronous_sgd, made, **settings)
    mean, *_ = statistics(made, ends[0])
    views = made.layout.views(made.initial())
    own = made.task.train.x[made.shards[0]].mean(0) @ views["model.0.weight"].T + views["model.0.bias"]
    assert torch.allclose(mean, 0.1 * own, atol=1e-5)


class FrozenNorm(nn.Sequential):
    """Puts its normalisation into evaluation mode whenever a loop calls `model.train()`."""

    def train(self, mode=True):
        super().train(mode)
        self[0].eval()
        return self


def test_a_module_decides_by_its_own_train_what_stays_in_evaluation_mode():
    made = training(classes(lambda: nn.Sequential(FrozenNorm(nn.BatchNorm1d(6), nn.Linear(6, 3)), nn.BatchNorm1d(3))))
    for _ in range(2):
        made.gradient(made.initial(), made.batch(0, 0, 8))
        frozen, norm = made.gradient.objective.model
        assert (frozen.training, frozen[0].training, norm.training) == (True, False, True)
        made.evaluate(made.initial())
    assert made.layout.buffers == 3 + 3 + 1


def test_modules_keep_the_mode_that_their_owner_gave_them():
    frozen = nn.BatchNorm1d(6)
    made = training(classes(lambda: nn.Sequential(frozen.eval().requires_grad_(False), nn.Linear(6, 3))))
    for _ in range(2):
        made.gradient(made.initial(), made.batch(0, 0, 8))
        model = made.gradient.objective.model
        assert [each.training for each in (model, *model)] == [True, False, True]
        made.evaluate(made.initial())
        assert not model.training
    assert made.layout.buffers == 0
