from __future__ import annotations

import pytest
import torch

from quorate.core.cluster import Cluster
from quorate.core.errors import RecipeError
from quorate.core.prng import Rand, StepContext
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.int4 import Int4
from quorate.exchange.codecs.int8 import Int8
from quorate.exchange.codecs.one_bit import OneBit
from quorate.exchange.codecs.qsgd import Qsgd
from quorate.exchange.codecs.top_k import TopK
from quorate.exchange.exchange import Exchange
from quorate.exchange.sparse_collectives import Load
from quorate.exchange.sparse_collectives.reduce_scatter import cost, reduce_scatter
from tests.programs.plain_streaming import round_to_4_bits
from tests.tiny import FREE, randn, simulate


def exchange_all(codec, updates, weights=None, cluster=FREE):
    """Exchange updates (steps, n, d); return each worker's aggregates, residual and time."""
    exchange = Exchange(ErrorFeedback(codec), sparse_collective=reduce_scatter)

    async def program(node):
        state = exchange.init(updates[0, 0])
        totals = []
        for step, update in enumerate(updates[:, node.rank]):
            at = StepContext(step, node.rank, node.size, Rand(0))
            total, state = await exchange(node, update.clone(), state, at, weights)
            totals.append(total.clone())
        return torch.stack(totals), state["residual"], node.now()

    return simulate(program, updates.shape[1], cluster, check_aliasing=True)


@pytest.mark.integration
@pytest.mark.parametrize("size", [1, 2, 3, 8])
@pytest.mark.parametrize("length", [1, 257, 3001])
def test_the_result_is_the_rounded_mean_of_the_rounded_updates(size, length):
    updates = randn(1, size, length, dtype=torch.float64)
    mean = sum(map(round_to_4_bits, updates[0])) / size
    for totals, _, _ in exchange_all(Int4(), updates):
        torch.testing.assert_close((totals[0] - mean).abs(), (round_to_4_bits(mean) - mean).abs())  # there are ties


@pytest.mark.integration
@pytest.mark.parametrize("codec", [Int4(8), Int8(24), OneBit(16), Qsgd(levels=1, block=64)], ids=str)
def test_both_rounding_errors_stay_in_the_residuals(codec):
    weights = torch.tensor([0.2, 0.5, 0.3], dtype=torch.float64)
    updates = randn(5, 3, 301, dtype=torch.float64)
    totals, residuals, _ = zip(*exchange_all(codec, updates, weights.tolist()), strict=True)
    assert all(torch.equal(each, totals[0]) for each in totals)
    torch.testing.assert_close(totals[0].sum(0) + weights @ torch.stack(residuals), weights @ updates.sum(0))


def test_the_cost_is_the_simulated_time():
    updates = randn(1, 8, 8192)
    seconds = exchange_all(Int4(), updates, cluster=Cluster(uplink=1e4, downlink=1e4, latency=0.005))[0][2]
    assert seconds == pytest.approx(cost(8, Load(8192, 4, 8192, 4096 + 4 * 32), 0.01, 1e4))


@pytest.mark.parametrize(
    ("codec", "message"), [(ErrorFeedback(TopK(0.1)), "single quantiser"), (Int4(), "error feedback")]
)
def test_other_codecs_are_refused(codec, message):
    with pytest.raises(RecipeError, match=message):
        Exchange(codec, sparse_collective=reduce_scatter)
