"""An exchange that works piece by piece gives the bits of plain operations on whole vectors."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor

from quorate.core.errors import RunError
from quorate.core.node import Node
from quorate.core.prng import Rand, StepContext
from quorate.engines.simulator.simulator import Simulator
from quorate.exchange.codecs import Codec
from quorate.exchange.codecs.common import quantizer
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.int8 import Int8
from quorate.exchange.codecs.sampled_k import SampledK
from quorate.exchange.encoding import top_k
from quorate.exchange.exchange import Exchange

D, BLOCK, WEIGHTS = 20_003, 64, (0.5, 0.3, 0.2)
INT8, SAMPLED_K = Int8(BLOCK), SampledK(0.05)


@pytest.fixture(autouse=True)
def short_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quantizer, "_ON_CPU", 4096)
    monkeypatch.setattr(top_k, "_PIECE", 4096)


def round_to_int8(x: Tensor) -> Tensor:
    """Return the decoded message of int8."""
    rows = torch.nn.functional.pad(x, (0, -len(x) % BLOCK)).view(-1, BLOCK)
    limits = torch.finfo(torch.float32)
    steps = (rows.abs().amax(1, keepdim=True) / (127 * (1 - 4 * limits.eps))).clamp_min(limits.tiny)
    return ((rows * steps.reciprocal()).round().to(torch.int8) * steps).flatten()[: len(x)]


def keep_selected(x: Tensor, at: StepContext) -> Tensor:
    """Return the decoded message of sampled_k."""
    indices = SAMPLED_K.select(x, at)
    return torch.zeros_like(x).index_put((indices,), x[indices])


def run_exchanges(codec: Codec, updates: Tensor, **settings: Any) -> list[tuple[list[Tensor], Tensor]]:
    """Return each worker's sums and its last residual, for updates (steps, workers, d)."""
    exchange, found = Exchange(ErrorFeedback(codec), **settings), {}

    async def program(node: Node) -> None:
        state, totals = exchange.init(updates[0, 0]), []
        for step, of_step in enumerate(updates):
            at = StepContext(step, node.rank, node.size, Rand(0))
            total, state = await exchange(node, of_step[node.rank].clone(), state, at, WEIGHTS)
            totals.append(total.clone())
        found[node.rank] = totals, state["residual"]

    Simulator(len(WEIGHTS)).run(program)
    return [found[rank] for rank in range(len(WEIGHTS))]


def draw_updates(steps: int) -> Tensor:
    return torch.randn(steps, len(WEIGHTS), D, generator=torch.Generator().manual_seed(0)) ** 3


@pytest.mark.integration
@pytest.mark.parametrize("codec", [INT8, SAMPLED_K], ids=str)
def test_sums_and_residuals_have_the_bits_of_plain_error_feedback(codec: Codec) -> None:
    updates = draw_updates(6)
    updates[0, 0] = 0
    updates[:, :, 5000:6000] = 0
    updates[:3, :, 7000:8000] *= 1e-37  # steps that a weight would round
    residuals, expected = torch.zeros(len(WEIGHTS), D), []
    for step, of_step in enumerate(updates):
        total = torch.zeros(D)
        for rank, weight in enumerate(WEIGHTS):
            x, at = residuals[rank] + of_step[rank], StepContext(step, rank, len(WEIGHTS), Rand(0))
            sent = round_to_int8(x) if codec is INT8 else keep_selected(x, at)
            residuals[rank] = x - sent
            total = total.add(sent, alpha=weight) if codec is INT8 else total + weight * sent  # as each rounds
        expected.append(total)
    for (totals, residual), plain in zip(run_exchanges(codec, updates), residuals, strict=True):
        assert torch.equal(torch.stack(totals).view(torch.int32), torch.stack(expected).view(torch.int32))
        assert torch.equal(residual.view(torch.int32), plain.view(torch.int32))


@pytest.mark.parametrize("codec", [INT8, SAMPLED_K], ids=str)
def test_one_pass_gives_the_message_of_encode(codec: Codec) -> None:
    feedback, at, update = ErrorFeedback(codec), StepContext(0, 0, 1, Rand(0)), draw_updates(1)[0, 0]
    head, side, _ = feedback.encode(update.clone(), feedback.init(update), at)
    found = feedback.encode_in_one_pass(update, feedback.init(update), at, lambda _: None)
    assert found is not None
    assert torch.equal(found[0], head)
    assert torch.equal(found[1][0], side[0])
    assert found[2] == (not update.any())


@pytest.mark.parametrize("codec", [INT8, SAMPLED_K], ids=str)
@pytest.mark.parametrize("value", [torch.nan, torch.inf, -torch.inf])
@pytest.mark.parametrize("place", [slice(9000, 9001), slice(D - 1, D), slice(17, D)], ids=["one", "last", "most"])
def test_an_entry_that_is_not_finite_is_named(codec: Codec, value: float, place: slice) -> None:
    updates = draw_updates(1)
    updates[0, 1, place] = value
    with pytest.raises(RunError, match=f"rank 1: entry {place.start} of the update is {value}"):
        run_exchanges(codec, updates)


@pytest.mark.parametrize("codec", [INT8, Int8(stochastic=True), SAMPLED_K], ids=str)
def test_an_observer_sees_each_update_once(codec: Codec) -> None:
    updates, seen = draw_updates(1), []
    run_exchanges(codec, updates, on_update=lambda update, at: seen.append(torch.equal(update, updates[0, at.rank])))
    assert seen == [True] * len(WEIGHTS)
