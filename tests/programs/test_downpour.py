from __future__ import annotations

from functools import partial

import pytest
import torch

from quorate.core.cluster import Cluster
from quorate.core.errors import RecipeError
from quorate.exchange.exchange import Exchange
from quorate.programs import make_plan
from quorate.programs.downpour import downpour
from quorate.training.optimizer import Optimizer
from quorate.training.sync_periods.adaptive import Adaptive
from quorate.training.sync_periods.every import every
from tests.programs.coding import Together
from tests.tiny import classes, simulate, training

SGD = Optimizer("sgd", {"lr": 0.1})


def test_the_center_accumulates_the_changes_of_all_workers():
    """Two workers, of which the second is a little slower: they synchronise with the center in turn."""
    made = training(classes(dtype=torch.float64, model=lambda: torch.nn.Linear(6, 3).double()), 2)
    cluster = Cluster(
        seconds_per_sample=1e-3, latency=1e-9, node=[{"ranks": (1,), "seconds_per_sample": 1.1e-3}], uplink=1e15
    )
    center, own, fetched = made.initial(), [made.initial()] * 2, [made.initial()] * 2
    for period in range(3):
        for rank in range(2):
            for step in (2 * period, 2 * period + 1):
                own[rank] = own[rank] - 0.1 * made.gradient(own[rank].clone(), made.batch(rank, step, 4))[1]
            center = center + own[rank] - fetched[rank]
            own[rank] = fetched[rank] = center
    program = partial(downpour, training=made, exchange=Exchange(), optimizer=SGD, period=partial(every, tau=2))
    ends = simulate(partial(program, steps=6, batch=4), 2, cluster)
    torch.testing.assert_close(ends[1], center, rtol=1e-12, atol=1e-13)


@pytest.mark.parametrize(
    ("given", "says"),
    [
        ({"period": Adaptive()}, "`downpour` can't use an adaptive period"),
        ({"period": every, "exchange": Exchange(Together())}, 'the program "local_sgd"'),
    ],
)
def test_invalid_settings_are_refused(given, says):
    exchange = given.pop("exchange", None)
    with pytest.raises(RecipeError) as error:
        make_plan(partial(downpour, **given), 4, exchange=exchange)
    assert says in str(error.value)
