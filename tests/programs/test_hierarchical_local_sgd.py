from __future__ import annotations

from functools import partial

import pytest
import torch

from quorate.core.cluster import Cluster
from quorate.core.errors import RecipeError
from quorate.core.sites import Sites
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.qsgd import Qsgd
from quorate.exchange.codecs.top_k import TopK
from quorate.exchange.exchange import Exchange
from quorate.programs.diloco import diloco
from quorate.programs.hierarchical_local_sgd import hierarchical_local_sgd
from quorate.runs.forecast import forecast
from quorate.runs.recipe.recipe import resolve
from quorate.runs.run import simulate
from quorate.training.optimizer import Optimizer
from quorate.training.outer_optimizers.momentum import Momentum
from quorate.training.sync_periods.every import every
from tests.tiny import train, training

MOMENTUM = Optimizer("sgd", {"lr": 0.1, "momentum": 0.9})
UNEQUAL = Sites(ranks=((0, 3), (1, 2, 4)))


def periods(inner, outer):
    return {"site_period": partial(every, tau=inner), "period": partial(every, tau=outer)}


@pytest.mark.integration
@pytest.mark.parametrize("unequal", [False, True])
def test_agrees_with_a_plain_loop_over_workers(unequal):
    """All step on their own; the workers of a site are set to their weighted mean often, and all workers seldom."""
    made, size, steps = training(size=5, unequal=unequal), 5, 13
    shares = torch.tensor([len(shard) / sum(map(len, made.shards)) for shard in made.shards])
    if not unequal:
        shares = torch.full((5,), 0.2)
    update = MOMENTUM.update(made.layout)
    replicas, states = [made.initial().clone() for _ in range(size)], [{} for _ in range(size)]
    for step in range(steps):
        for rank in range(size):
            _, gradient = made.gradient(replicas[rank].clone(), made.batch(rank, step, 4))
            replicas[rank], states[rank] = update(replicas[rank], gradient, states[rank])
        groups = UNEQUAL.ranks if (step + 1) % 2 == 0 else ()
        for group in [range(size)] if (step + 1) % 6 == 0 or step + 1 == steps else groups:
            held = shares[list(group)] / shares[list(group)].sum()
            mean = sum(share * replicas[rank] for share, rank in zip(held, group, strict=True))
            for rank in group:
                replicas[rank] = mean.clone()
    fresh = training(size=5, unequal=unequal)
    settings = {"optimizer": MOMENTUM, "sites": UNEQUAL, "steps": steps, "batch": 4}
    ends, _ = train(hierarchical_local_sgd, fresh, **settings, **periods(2, 6))
    torch.testing.assert_close(ends[0], replicas[0])
    assert all(torch.equal(end, ends[0]) for end in ends)


def test_with_an_outer_optimizer_and_sites_of_one_worker_it_is_diloco():
    settings = {"optimizer": MOMENTUM, "outer_optimizer": Momentum(), "steps": 10, "batch": 4}
    one, _ = train(hierarchical_local_sgd, training(size=3), **settings, **periods(1, 4))
    other, _ = train(diloco, training(size=3), **settings, period=partial(every, tau=4))
    torch.testing.assert_close(one[0], other[0])


@pytest.mark.slow
def test_each_stage_has_a_lossy_codec_of_its_own():
    exchange, codec = Exchange(ErrorFeedback(TopK(0.2))), ErrorFeedback(Qsgd())
    settings = {"optimizer": Optimizer("sgd", {"lr": 0.05}), "sites": UNEQUAL, "steps": 60, "batch": "full"}
    ends, _ = train(hierarchical_local_sgd, training(size=5), exchange, site_codec=codec, **settings, **periods(1, 3))
    exact, _ = train(hierarchical_local_sgd, training(size=5), **settings, **periods(1, 3))
    start = training(size=5).initial()
    assert all(torch.equal(end, ends[0]) for end in ends)
    assert not torch.equal(ends[0], exact[0])
    assert (ends[0] - exact[0]).norm() < 0.2 * (exact[0] - start).norm()


TABLES = {
    "workers": 6,
    "program": {"name": "hierarchical_local_sgd", "steps": 40},
    "optimizer": {"name": "sgd", "lr": 0.1},
    "period": {"name": "every", "tau": 8},
    "cluster": {
        "seconds_per_sample": "1 us",
        "uplink": "1 Gbit/s",
        "downlink": "1 Gbit/s",
        "latency": 0.0,
        "site": [{"ranks": [0, 1, 2], "uplink": "1 Mbit/s", "downlink": "1 Mbit/s"}, {"ranks": [3, 4, 5]}],
    },
}


@pytest.mark.integration
def test_each_byte_crosses_the_slow_link_once(tmp_path):
    recipe = resolve(TABLES, "two sites", tmp_path)
    found = simulate(recipe, 6, tmp_path / "run")
    parameters = 4 * sum(each.numel() for each in recipe.task(None).model().parameters())
    crossings = 5 * parameters / 125e3  # five averages of both sites
    assert found["clock_seconds"] == pytest.approx(crossings, rel=0.1)
    flat = resolve({**TABLES, "program": {"name": "local_sgd", "steps": 40}}, "one average", tmp_path)
    assert simulate(flat, 6, tmp_path / "flat")["clock_seconds"] == pytest.approx(5 / 3 * crossings, rel=0.1)


@pytest.mark.integration
@pytest.mark.parametrize("steps", [40, 4000])
def test_a_forecast_knows_both_periods(steps, tmp_path):
    tables = {**TABLES, "program": {"name": "hierarchical_local_sgd", "steps": steps}}
    recipe = resolve({**tables, "site_period": {"name": "every", "tau": 3}}, "two sites", tmp_path)
    found = forecast(recipe, 6, recipe.training(6, None))
    whole = simulate(recipe, 6, tmp_path / "run") if steps == 40 else None
    each = 4 * sum(each.numel() for each in recipe.task(None).model().parameters()) / 125e3
    assert found.seconds == pytest.approx(whole["clock_seconds"] if whole else steps / 8 * each, rel=0.05)


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({"cluster": Cluster().model_dump(exclude_none=True)}, "needs to know which machines are at one site"),
        ({"sites": {"ranks": [[0, 1], [1, 2]]}}, "worker 1 is listed in two sites"),
        ({"sites": {"ranks": [[0, 9]]}}, "a site has worker 9, but the run has 6 workers"),
        ({"aggregator": {"name": "median", "f": 1}}, "hides single updates from a robust aggregator"),
        ({"site_period": {"name": "adaptive"}}, "needs fixed periods"),
    ],
)
def test_unsupported_settings_are_refused(changes, problem, tmp_path):
    with pytest.raises(RecipeError, match=problem):
        resolve({**TABLES, **changes}, "two sites", tmp_path)
