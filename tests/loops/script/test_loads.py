from __future__ import annotations

from contextlib import ExitStack

import pytest
import torch
from torch import nn

from quorate.loops.script import loads as loads_module
from quorate.loops.script.loads import Loads
from quorate.loops.script.shown_model import ShownModel


@pytest.fixture
def model():
    """Its weights are 1, and its biases 0. The second layer has only buffers, and the third only parameters."""
    statistics = nn.Module()
    statistics.register_buffer("running_var", torch.ones(1))
    return nn.Sequential(nn.BatchNorm1d(1), statistics, nn.LayerNorm(1))


@pytest.fixture
def shown(model):
    return ShownModel(model)


@pytest.fixture
def loads(model, shown):
    trained = [{"0.weight": model[0].weight}, dict(model[2].named_parameters("2"))]
    made = Loads(shown, 2, trained.__getitem__)
    with ExitStack() as stack:
        made.watch(model, stack)
        yield made


def load(module, values):
    module.load_state_dict({name: torch.tensor([float(each)]) for name, each in values.items()}, strict=False)


@pytest.mark.parametrize(
    ("history", "changed"),
    [
        ([{"weight": 1}], []),
        ([{"bias": 5}], ["2.bias"]),
        ([{"weight": 5, "bias": 0}], ["2.weight"]),
        ([{"weight": 5}, {"weight": 5, "bias": 3}], ["2.weight", "2.bias"]),
        ([{"weight": 5, "bias": 0}, {"weight": 1, "bias": 0}], None),
    ],
    ids=["same", "part", "one differs", "repeated", "swapped back"],
)
def test_loads_are_compared_with_the_weights_before_the_first_one(model, loads, history, changed):
    for values in history:
        load(model[2], values)
    assert [loads.find_changed(0), loads.find_changed(1)] == [None, changed]
    assert [loads.has_any(0), loads.has_any(1)] == [False, True]


def test_a_reset_replaces_the_loads_of_one_optimizer(model, loads):
    load(model, {"0.weight": 5, "2.weight": 5})
    for saved in (["2.bias"], [], None):
        loads.reset(1, saved)
        assert [loads.find_changed(0), loads.find_changed(1)] == [["0.weight"], saved]


def test_any_write_counts_while_all_are_watched(model, loads):
    loads.watch_all(1)
    assert loads.find_changed(1) == []
    model[2].bias.data.add_(1)
    assert loads.find_changed(1) == ["2.bias"]


def test_loaded_buffers_and_untrained_parameters_are_reported(model, loads):
    seen = []
    loads.on_untrained = lambda module, key: seen.append((module, key))
    load(model, {"0.weight": 5, "0.bias": 5, "1.running_var": 5})
    given = [each for each in seen if each[1] != "num_batches_tracked"]  # which PyTorch fills in
    assert given == [(model[0], "bias"), (model[1], "running_var")]


def test_a_load_into_the_models_own_state_dict_is_noticed(model, loads):
    state = model.state_dict()
    state["2.bias"].fill_(5)
    model.load_state_dict(state)
    assert loads.find_changed(1) == ["2.bias"]


def test_shards_in_the_models_own_state_dict_count_as_changed_but_equal_copies_do_not(model, loads, monkeypatch):
    monkeypatch.setattr(loads_module, "is_sharded", lambda _: True)
    model.load_state_dict(model.state_dict() | {"2.weight": torch.ones(1)})
    assert loads.find_changed(1) == ["2.bias"]


def test_a_value_that_is_no_tensor_gets_the_error_of_pytorch(model, loads):
    with pytest.raises(RuntimeError, match=r"expected torch\.Tensor"):
        model.load_state_dict(model.state_dict() | {"2.weight": 5})


@pytest.mark.parametrize(("history", "changed", "weight"), [([5], ["0.weight"], 5), ([5, 7], None, 1)])
def test_a_load_into_a_shown_model_lasts_unless_it_is_swapped_back(model, shown, loads, history, changed, weight):
    with shown.show_values([(model[0].weight.data, torch.tensor([7.0]))]):
        for value in history:
            load(model, {"0.weight": value})
        assert loads.find_changed(0) == changed
    assert loads.find_changed(0) == changed
    assert model[0].weight == weight
