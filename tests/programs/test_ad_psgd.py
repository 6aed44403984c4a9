from __future__ import annotations

from functools import partial

import pytest
import torch

from quorate.core.cluster import Cluster
from quorate.core.errors import RecipeError
from quorate.exchange.codecs.chain import Chain
from quorate.exchange.exchange import Exchange
from quorate.exchange.topologies.complete import complete
from quorate.exchange.topologies.ring import ring
from quorate.exchange.topologies.star import star
from quorate.programs import make_plan
from quorate.programs.ad_psgd import ad_psgd, bipartition
from quorate.training.optimizer import Optimizer
from tests.programs.recorders import Memory
from tests.tiny import FREE, classes, simulate, train, training

SGD = Optimizer("sgd", {"lr": 0.1})


def test_two_workers_agree_with_the_definition():
    """Rank 0 sends its request at the start of a step, so that both average before they apply their gradients."""
    made = training(classes(dtype=torch.float64, model=lambda: torch.nn.Linear(6, 3).double()), 2)
    one = other = made.initial().clone()
    for step in range(5):
        gradients = [made.gradient(x.clone(), made.batch(rank, step, 4))[1] for rank, x in enumerate((one, other))]
        mean = (one + other) / 2
        one, other = (mean - 0.1 * gradient for gradient in gradients)
    cluster = Cluster(seconds_per_sample=1e-3, latency=1e-6, uplink=1e12, downlink=1e12)
    ends = simulate(
        partial(ad_psgd, training=made, exchange=Exchange(), optimizer=SGD, topology=ring, steps=5, batch=4), 2, cluster
    )
    torch.testing.assert_close(ends[0], (one + other) / 2, rtol=1e-12, atol=1e-13)


@pytest.mark.parametrize("size", [2, 4, 6])
def test_the_sum_of_the_replicas_is_moved_by_gradients_alone(size):
    """Averaging two replicas leaves their sum: with a learning rate of nothing, the mean stays."""
    made = training(size=size)
    ends, _ = train(ad_psgd, made, optimizer=Optimizer("sgd", {"lr": 0.0}), topology=ring, steps=5, batch=4)
    torch.testing.assert_close(ends[0], made.initial())


def test_a_slow_worker_does_not_delay_the_others():
    """One worker takes ten times as long; the others have three neighbours to choose from and end long before it."""
    memory = Memory()
    ended = {}
    memory_commit = memory.commit

    def commit(rank, step, now, *rest):
        ended[rank, step] = now
        memory_commit(rank, step, now, *rest)

    memory.commit = commit
    cluster = Cluster(seconds_per_sample=1e-3, latency=1e-6, node=[{"ranks": (5,), "seconds_per_sample": 1e-2}])
    program = partial(ad_psgd, training=training(size=6), exchange=Exchange(), optimizer=SGD, topology=ring)
    simulate(partial(program, steps=9, batch=4), 6, cluster, recorder=memory)
    assert max(ended[rank, 8] for rank in range(5)) < 1.2 * 8 * 4e-3
    assert ended[5, 8] >= 8 * 4e-2


@pytest.mark.parametrize(("topology", "size", "active"), [(ring, 6, [0, 2, 4]), (star, 5, [0]), (ring, 2, [0])])
def test_every_edge_joins_an_active_and_a_passive_worker(topology, size, active):
    assert [rank for rank, side in enumerate(bipartition(topology, size)) if side == 0] == active


@pytest.mark.parametrize(
    ("settings", "size", "says"),
    [
        ({"topology": ring}, 5, "here, ranks 2 and 1 are neighbours on the same side\nhint: an even number of workers"),
        ({"topology": complete}, 4, "a bipartite graph"),
        ({"topology": ring, "exchange": Exchange(Chain(()))}, 4, "the program `gossip`"),
        ({"topology": lambda rank, size, step: [(rank, 1.0)]}, 2, "rank 0 has no neighbour"),
    ],
)
def test_invalid_settings_are_refused(settings, size, says):
    exchange = settings.pop("exchange", None)
    with pytest.raises(RecipeError) as error:
        make_plan(partial(ad_psgd, **settings), size, exchange=exchange)
    assert says in str(error.value)


def test_one_worker_trains_alone():
    made = training(size=1)
    ends, trace = train(ad_psgd, made, optimizer=SGD, topology=ring, steps=3, batch=4)
    assert trace.bytes == 0
    assert not torch.equal(ends[0], made.initial())
    assert FREE.latency == 0
