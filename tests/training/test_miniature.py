from __future__ import annotations

import random
from collections import defaultdict
from enum import Enum
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn

from quorate.training import miniature as miniature_module
from quorate.training.miniature import list_parameters, make_miniature
from tests.loops.optimizers import Lookahead


class Holder:
    def __init__(self, value):
        self.value = value

    def collect(self, *args, **kwargs):
        return [self.value, *args, *kwargs.values()]


@pytest.fixture
def weight():
    return nn.Parameter(torch.arange(5.0))


@pytest.fixture
def optimizer(weight):
    return torch.optim.SGD([weight], lr=0.5)


@pytest.mark.parametrize(
    ("width", "entries", "rows", "columns"),
    [(2, 0, 2, 2), (2, 4, 2, 2), (2, 5, 4, 3), (2, 13, 8, 3), (2, 999, 20, 3), (None, 999, 20, 3)],
)
def test_the_width_doubles_until_a_tensor_keeps_enough_entries(width, entries, rows, columns):
    weight = torch.arange(60.0).view(3, 20).t()
    (small,) = list_parameters(make_miniature(torch.optim.SGD([weight]), width, False, entries))
    assert small.equal(weight[:rows, :columns])
    assert small.is_contiguous()


def test_tensors_of_all_groups_keep_their_kind_and_attributes(weight):
    weight.master = Holder(weight)
    tensors = [weight, nn.Parameter(torch.ones(3).bfloat16(), False), torch.ones((), requires_grad=True), torch.ones(3)]
    copies = list_parameters(make_miniature(torch.optim.SGD([{"params": [each]} for each in tensors]), 2, False))
    for made, original in zip(copies, tensors, strict=True):
        assert (type(made), made.dtype, made.requires_grad) == (type(original), original.dtype, original.requires_grad)
    assert copies[0].master.value is copies[0]


def test_a_sharded_tensor_is_cut_from_its_local_part(optimizer):
    class Sharded(torch.Tensor):
        def to_local(self):
            return torch.tensor([7, 8, 9])

    optimizer.extra = torch.zeros(6).as_subclass(Sharded)
    assert make_miniature(optimizer, 2, False).extra.tolist() == [7, 8]


def test_a_step_of_the_miniature_leaves_the_original_and_its_hooks_alone(weight, optimizer):
    torch.optim.lr_scheduler.StepLR(optimizer, 1)
    optimizer.register_step_post_hook(lambda *_: pytest.fail("the script's hook has run"))
    miniature = make_miniature(optimizer, 2, False)
    (small,) = list_parameters(miniature)
    small.grad = torch.ones(2)
    miniature.step()
    assert small.tolist() == [-0.5, 0.5]
    assert weight.tolist() == [0, 1, 2, 3, 4]


def test_all_references_to_a_parameter_lead_to_its_copy(weight, optimizer):
    optimizer.defaults["by_id"] = defaultdict(list, {id(weight): 3})  # which precedes the parameter groups
    optimizer.containers = [(weight,), {weight}, [weight], {weight: 3}]
    optimizer.alias = optimizer.containers
    optimizer.collect = partial(Holder(weight).collect, weight, last=weight)
    miniature = make_miniature(optimizer, 2, False)
    (small,) = list_parameters(miniature)
    assert miniature.defaults["by_id"] == {id(small): 3}
    assert miniature.defaults["by_id"]["missing"] == []
    assert miniature.containers == [(small,), {small}, [small], {small: 3}]
    assert miniature.alias is miniature.containers
    assert miniature.collect() == [small] * 3


def test_own_generators_are_copied_with_their_state(optimizer):
    optimizer.extra = [torch.Generator(), random.Random(1), np.random.default_rng(2), np.random.RandomState(3)]

    def draw(of_torch, *others):
        return [torch.rand((), generator=of_torch), *(each.random() for each in others)]

    assert draw(*make_miniature(optimizer, 2, False).extra) == draw(*optimizer.extra)


def test_objects_with_an_identity_or_resources_are_shared(optimizer):
    class Resource(Holder):
        def __del__(self):
            pass

    class Singleton(Holder):
        def __new__(cls, value):
            return super().__new__(cls)

    class Sentinel:
        pass

    optimizer.extra = [Resource(1), Singleton(1), Sentinel(), Enum("Mode", "FAST").FAST, torch]
    assert make_miniature(optimizer, 2, False).extra == optimizer.extra


@pytest.mark.parametrize("keeps_state", [False, True])
def test_the_state_of_parameters_is_kept_on_request_and_counters_always(weight, optimizer, keeps_state):
    scalars = {"step": torch.tensor(3), "calls": 4, "scale": 0.5, "unused": None}
    optimizer.state.update({"k": 7, weight: {"mean": torch.arange(5, 10), **scalars}})
    miniature = make_miniature(optimizer, 1, keeps_state)
    expected = {"k": 7}
    if keeps_state:
        expected[list_parameters(miniature)[0]] = {"mean": torch.tensor([5]), **scalars}
    assert miniature.state == expected


def test_a_state_that_a_cut_would_break_is_dropped(weight, optimizer):
    class Codes(torch.Tensor):
        pass

    whole = torch.ones(5)
    for state in (whole, {"codes": whole, "scales": torch.ones(2)}, {"codes": whole.as_subclass(Codes)}):
        optimizer.state[weight] = state
        assert not make_miniature(optimizer, 2, True).state


def test_a_wrapper_still_shares_its_state_and_groups(weight):
    wrapper = Lookahead([weight], 0.1)
    wrapper.state = wrapper.optimizer.state
    miniature = make_miniature(wrapper, 2, False)
    assert miniature.state is miniature.optimizer.state
    assert miniature.param_groups[0] is miniature.optimizer.param_groups[0]


def test_an_optimizer_that_refers_to_a_data_set_is_not_copied(optimizer, monkeypatch):
    monkeypatch.setattr(miniature_module, "_MOST_OBJECTS", 50)
    optimizer.data = [[each] for each in range(50)]
    with pytest.raises(ValueError, match="too many objects"):
        make_miniature(optimizer, 2, False)


@pytest.mark.parametrize("bias", [256, 100])
def test_a_table_of_the_optimizer_stays_whole_also_beside_a_bias_of_its_shape(bias):
    layer = nn.Linear(40, bias)
    optimizer = torch.optim.SGD(layer.parameters())
    optimizer.tables = {"codes": torch.arange(256.0), "pairs": torch.zeros(30, 2)}
    optimizer.masters = [each.detach().clone() for each in layer.parameters()]
    small = make_miniature(optimizer, 16, False)
    assert all(small.tables[name].equal(each) for name, each in optimizer.tables.items())
    assert [each.shape for each in small.masters] == [each.shape for each in list_parameters(small)]
    assert small.masters[0].shape == (16, 16)


def test_the_copy_of_a_state_does_not_claim_to_be_in_paged_memory(weight):
    optimizer = torch.optim.SGD([weight], momentum=0.9)
    optimizer.state[weight]["momentum_buffer"] = torch.ones(5)
    optimizer.state[weight]["momentum_buffer"].is_paged = True
    (state,) = make_miniature(optimizer, 2, True).state.values()
    assert not hasattr(state["momentum_buffer"], "is_paged")
