from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch
from torch import nn

from quorate.loops.group.equal_optimizers import equalize_optimizer
from tests.loops.group.ranks import run_ranks


def equalize(make_state, prepare=lambda optimizer, rank: None, size=2, **settings):
    """Return each rank's state of a transposed (2, 3) parameter, which has begun as `make_state(rank)`."""

    def script(node):
        parameter = nn.Parameter(torch.zeros(3, 2).T)
        optimizer = torch.optim.SGD([parameter])
        optimizer.state[parameter] = make_state(node.rank)
        prepare(optimizer, node.rank)
        equalize_optimizer([optimizer], node.replicas, **settings)
        return optimizer.state.get(parameter)

    return run_ranks(script, size)


def value(rank):
    return torch.tensor([(2.0, 4.0, 9.0)[rank]])


@pytest.mark.parametrize(("averages", "mean"), [(True, 5.0), (False, 2.0)])
def test_running_means_are_averaged_whatever_their_order_and_numbers_are_copied(averages, mean):
    def make_state(rank):
        items = [("a", value(rank)), ("b", 10 * value(rank).to_sparse()), ("c", 1j * value(rank)), ("step", 7 + rank)]
        return dict(items[rank:] + items[:rank])

    mean = torch.tensor([mean])
    expected = {"a": mean, "b": 10 * mean, "c": 1j * mean, "step": 7}
    torch.testing.assert_close(equalize(make_state, size=3, averages=averages), [expected] * 3)


@pytest.mark.parametrize(
    "make_state",
    [
        lambda rank: {"codes": value(rank).byte(), "scale": value(rank)},
        lambda rank: {"a": [value(rank), rank, (value(rank), 1)], "b": {object: value(rank)}, "c": value(rank)},
        lambda rank: {"projector": SimpleNamespace(basis=value(rank), age=rank)},
        lambda rank: {"deep": [[[[[[value(rank)]]]]]]},
        lambda rank: {"mean": value(rank).repeat(1 + rank)},
    ],
    ids=["codes", "containers", "object", "deep", "shapes"],
)
def test_a_state_without_a_valid_mean_is_that_of_the_first_worker(make_state):
    assert equalize(make_state) == [make_state(0)] * 2


def test_parameters_functions_and_cycles_within_a_state_are_left_alone():
    def make_state(rank):
        def function():
            pass

        function.rank = rank
        state = {"parameter": nn.Parameter(value(rank)), "function": function, "list": []}
        state["module"] = nn.Dropout(rank)
        state["inner"] = torch.optim.SGD([value(0)], lr=rank)
        state["list"].append(state["list"])
        state["itself"] = state
        return state

    state = equalize(make_state)[1]
    assert (state["parameter"].item(), state["function"].rank) == (4, 1)
    assert (state["module"].p, state["inner"].defaults["lr"]) == (1, 1)


def test_a_missing_state_is_copied_in_the_parameters_memory_format():
    def make_state(rank):
        return {"mean": rank * torch.arange(6.0).view(2, 3), "norm": value(rank).double(), "step": rank} if rank else {}

    states = equalize(make_state, size=3)
    torch.testing.assert_close(states, [make_state(1)] * 3)
    assert states[0]["mean"].stride() == (1, 2)
    assert equalize(lambda rank: {"step": 3} if rank else {}) == [{"step": 3}] * 2


def test_entries_whose_keys_are_tensors_are_matched_by_position():
    states = equalize(lambda rank: {"table": {value(rank): value(rank)}})
    assert list(states[1]["table"].values()) == [2]


def test_a_nested_state_that_a_worker_lacks_begins_anew():
    assert equalize(lambda rank: {"factors": [value(rank)]} if rank else {}) == [None, None]


@pytest.mark.parametrize(
    ("place", "key", "make", "is_state"),
    [
        ("group", "written", float, True),
        ("group", "tensor", value, True),
        ("group", "weight_decay", float, False),
        ("group", "lr", value, False),
        ("group", "initial_lr", value, False),
        ("state", "count", int, True),
        ("attribute", "size", float, True),
        ("attribute", "sizes", lambda rank: [value(rank)], True),
        ("attribute", "norm", value, True),
        ("attribute", "norms", lambda rank: {"a": rank}, True),
        ("attribute", "rank", int, False),
        ("attribute", "defaults", lambda rank: {"lr": rank}, False),
        ("attribute", "scratch", lambda rank: value(rank).view([1] * rank), False),
    ],
)
def test_common_state_is_copied_with_the_means_that_depend_on_it_but_settings_stay(place, key, make, is_state):
    def prepare(optimizer, rank):
        holder = {"group": optimizer.param_groups[0], "state": optimizer.state, "attribute": vars(optimizer)}[place]
        holder[key] = make(rank)
        holders.append(holder)

    holders = []
    states = equalize(lambda rank: {"mean": value(rank)}, prepare, written=["written"])
    assert [each[key] for each in holders] == [make(0), make(0 if is_state else 1)]
    assert states == [{"mean": 2 if is_state else 3}] * 2


def test_each_wrapper_is_made_equal_in_the_keys_that_any_worker_has_written():
    def script(node):
        layers = [torch.optim.SGD([{"params": [value(0)], "size": each + node.rank}]) for each in (10, 20)]
        equalize_optimizer(layers, node.replicas, ["size"] if node.rank else [])
        return [each.param_groups[0]["size"] for each in layers]

    assert run_ranks(script) == [[10, 20]] * 2


class Quantised:
    """Has the interface of torchao's states."""

    def __init__(self, values):
        self.copy_(values)

    def __tensor_flatten__(self):
        return ["codes"], None

    def dequantize(self):
        return self.codes / 4

    def copy_(self, values):
        self.codes = (4 * values).byte()


@pytest.mark.parametrize(("averages", "expected"), [(True, 3), (False, 2)])
def test_quantised_moments_are_averaged_as_values(averages, expected):
    states = equalize(lambda rank: {"mean": Quantised(value(rank))}, averages=averages)
    assert [each["mean"].dequantize() for each in states] == [expected] * 2


def test_the_means_of_all_parameters_are_averaged():
    def script(node):
        parameters = [torch.zeros(1), torch.zeros(1)]
        optimizer = torch.optim.SGD(parameters)
        for number, each in enumerate(parameters):
            optimizer.state[each]["mean"] = value(node.rank) + number
        equalize_optimizer([optimizer], node.replicas)
        return [optimizer.state[each]["mean"] for each in parameters]

    assert run_ranks(script) == [[3, 4]] * 2


def test_an_attribute_that_only_the_first_worker_has_is_left_out():
    def prepare(optimizer, rank):
        if rank == 0:
            optimizer.size = 1.0

    assert equalize(lambda rank: {"mean": value(rank)}, prepare) == [{"mean": 2}] * 2
