"""A streamed fragment on a GPU."""

from __future__ import annotations

import math
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from quorate.core.errors import QuorateError
from quorate.core.layout import Layout
from quorate.engines.processes.coroutines import completed_work, drive
from quorate.exchange.codecs.int2 import Int2
from quorate.exchange.exchange import Exchange
from quorate.loops.script.model_views import ParametersView
from quorate.loops.script.writes import Writes
from quorate.programs.local_steps.change_buckets import make_fragments
from quorate.programs.local_steps.fragments import join_buckets
from quorate.programs.local_steps.gpu_costs import estimate_gpu_seconds
from quorate.programs.local_steps.routes import AllGather, ReduceScatter, Sent
from tests import emulated_gpu
from tests.exchange.codecs.laws import at
from tests.gpu.machine import IS_REAL, use_gpus

pytest.importorskip("triton", reason="kernels need triton: pip install -e '.[triton]'")
GPU = torch.device("cuda", 0)


@pytest.fixture
def parts(monkeypatch):
    """Return a model, its parameters as one vector, and their fragment."""
    use_gpus(monkeypatch, 1)
    if not IS_REAL:
        emulated_gpu.use_triton(monkeypatch)
    model = nn.Sequential(nn.Linear(8, 2), nn.Linear(2, 3))
    layout = Layout.from_module(model)
    view = ParametersView(layout, list(model.cuda().parameters()), {}.__getitem__)
    (fragment,) = join_buckets(make_fragments(layout, 1, Exchange(Int2(8)), torch.empty(0, device=GPU)), GPU)
    return model, view, fragment


def test_nan_is_found_in_the_message_and_named(parts):
    model, view, fragment = parts
    model[1].bias.data[2] = math.nan
    change = fragment.encode(view, torch.zeros(len(view), device=GPU), [at(0, 0)])
    with pytest.raises(QuorateError, match=r"`1.bias` is not finite"):
        fragment.wait_and_check(change, at(0, 0))
    with pytest.raises(QuorateError, match="damaged"):
        fragment.merge_answer(view, torch.zeros(len(view), device=GPU), change.messages, None, [at(0, 0)])


def test_a_parameter_with_new_memory_is_read_and_written(parts):
    model, view, fragment = parts
    average = torch.zeros(len(view), device=GPU)
    for value in (2.0, 6.0):
        average.zero_()
        for parameter in model.parameters():
            parameter.data = torch.full_like(parameter, value)
        change = fragment.encode(view, average, [at(0, 0)])
        change.wait()
        fragment.merge_answer(view, average, change.messages, None, [at(0, 0)])
        for parameter in model.parameters():  # `int2` sends half of a block's largest value
            torch.testing.assert_close(parameter.data.cpu(), torch.full(parameter.shape, 1.5 * value))


def test_a_model_may_have_several_dtypes(parts):
    model, view, fragment = parts
    model[0].bfloat16()
    for parameter in model.parameters():
        parameter.data.fill_(2)
    change = fragment.encode(view, torch.zeros(len(view), device=GPU), [at(0, 0)])
    change.wait()
    fragment.merge_answer(view, torch.zeros(len(view), device=GPU), change.messages, None, [at(0, 0)])
    for parameter in model.parameters():
        torch.testing.assert_close(parameter.data.float().cpu(), torch.full(parameter.shape, 3.0))


@pytest.mark.integration
@pytest.mark.parametrize("scatters", [False, True])
def test_a_route_waits_for_the_copy_before_it_sends(parts, scatters):
    def start_hops(messages, combine, like, lane, wait):
        wait()
        return completed_work([combine(messages)])

    model, view, fragment = parts
    node = SimpleNamespace(rank=0, size=1, between_gpus=True, _open_hops=lambda: start_hops, spawn=drive)
    route = ReduceScatter(node, Layout.from_module(model), None, False) if scatters else AllGather(node, False)
    for parameter in model.parameters():
        parameter.data.fill_(2)
    average = torch.zeros(len(view), device=GPU)
    sent = Sent(fragment, fragment.encode(view, average, [at(0, 0)]), [at(0, 0)], 1.0)
    route.start(0, sent, [1.0], {}, None).merge(view, average)
    torch.testing.assert_close(average.cpu(), torch.full((len(view),), 0.5 if scatters else 1.0))


def test_a_script_that_changes_only_signs_is_noticed(parts):
    model, _, _ = parts
    model[0].weight.data.fill_(-1)
    writes = Writes(lambda: dict(model.named_parameters()))
    writes.note_update(stretch=2.0)
    writes.remember()
    model[0].weight.data.abs_()
    writes.compare()
    assert writes.written == {"0.weight"}


def test_rounds_are_forecast_to_cost_more_without_kernels_or_with_offload(parts, monkeypatch):
    fused = estimate_gpu_seconds(GPU, offload=False).coding
    assert estimate_gpu_seconds(GPU, offload=True).coding > 10 * fused
    monkeypatch.setattr("quorate.exchange.encoding.kernels.usable", lambda *_: False)
    assert estimate_gpu_seconds(GPU, offload=False).coding > 10 * fused
