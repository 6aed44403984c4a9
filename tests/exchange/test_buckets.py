from __future__ import annotations

from dataclasses import dataclass

import pytest
import torch

from quorate.core.layout import Layout
from quorate.core.prng import Rand, StepContext
from quorate.engines.simulator.simulator import Simulator
from quorate.exchange import buckets as buckets_module
from quorate.exchange.buckets import Buckets
from quorate.exchange.codecs.common.properties import get_independent_block
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.int8 import Int8
from quorate.exchange.codecs.top_k import TopK
from quorate.exchange.exchange import Exchange
from tests.exchange.codecs.laws import NAMES, of_name

BLOCKWISE = [codec for name in NAMES for codec in of_name(name) if get_independent_block(codec)]


@pytest.mark.integration
@pytest.mark.parametrize("codec", [*BLOCKWISE, *map(ErrorFeedback, BLOCKWISE)], ids=str)
def test_buckets_have_the_bits_of_the_whole_update(codec, monkeypatch):
    monkeypatch.setattr(buckets_module, "ENTRIES_PER_WORKER", 1)
    d = 8 * max(64, get_independent_block(codec)) + 13
    layout = Layout((("weight", torch.Size([d]), 0), ("mean", torch.Size([3]), d)), d + 3, torch.float32, buffers=3)
    exchange = Exchange(codec).laid_out(layout)

    async def program(node):
        updates = torch.randn(2, d + 3, generator=torch.Generator().manual_seed(node.rank))
        buckets = Buckets(node, exchange, updates[0], splits=True)
        whole_state = exchange.init(updates[0])
        state = exchange.init(updates[0])
        for step, update in enumerate(updates):
            at = StepContext(step, node.rank, node.size, Rand(0))
            whole, whole_state = await exchange(node, update.clone(), whole_state, at)
            for number, place in enumerate(buckets.places):
                part = buckets.load_state(state, number)
                aggregate, part = await buckets.exchange(number, update[place].clone(), part, at, None)
                state = buckets.store_state(state, number, part)
                assert torch.equal(aggregate, whole[place])
        return len(buckets)

    assert min(Simulator(2).run(program)) > 1


@dataclass(frozen=True)
class Normalised(Int8):
    def encode(self, x, state, at):
        return super().encode(x / x.norm(), state, at)


@pytest.mark.parametrize(
    "codec", [TopK(0.1), Int8(stochastic=True), Normalised(), ErrorFeedback(Normalised())], ids=str
)
def test_a_codec_that_may_need_the_whole_update_has_no_blocks(codec):
    assert get_independent_block(codec) is None
