from __future__ import annotations

import pytest
import torch
from torch import nn

from quorate.loops.script.shown_model import ShownModel


@pytest.fixture
def shown():
    return ShownModel(nn.Module())


def show(shown, tensor, value):
    return shown.show_values([(tensor, torch.full_like(tensor, value))])


def test_nested_contexts_restore_in_turn_and_know_the_workers_own_value(shown):
    weight = torch.ones(1)
    with show(shown, weight, 2):
        with show(shown, weight, 3):
            assert (weight, shown.get_own_value(weight), shown.is_active) == (3, 1, True)
        assert (weight, shown.get_own_value(weight), shown.is_active) == (2, 1, True)
    assert (weight, shown.is_active) == (1, False)
    weight.fill_(4)
    assert shown.get_own_value(weight) == 4


def test_only_the_own_values_of_shown_tensors_are_set_aside(shown):
    first, second, other = torch.ones(3, 2)
    with show(shown, first, 2), show(shown, second, 3):
        found = [shown.is_set_aside(shown.get_own_value(each)) for each in (first, second, other, first[:1])]
    assert found == [True, True, False, False]


def test_a_load_outlasts_all_open_contexts_but_affects_no_later_one(shown):
    weight = torch.ones(1)
    with show(shown, weight, 2), show(shown, weight, 3):
        shown.expect_load(weight)
        weight.fill_(5)
        shown.expect_load(weight)
        assert shown.get_own_value(weight) == 5
    assert weight == 5
    with show(shown, weight, 2):
        pass
    assert weight == 5


def test_loads_before_the_context_and_into_sparse_tensors_are_ignored(shown):
    weight = torch.ones(1)
    shown.expect_load(weight)
    with show(shown, weight, 2):
        shown.expect_load(weight.to_sparse())
    assert weight == 1


def test_a_failure_halfway_restores_what_has_been_replaced(shown):
    weight = torch.ones(1)

    def load(own_values):
        own_values.append((weight, weight.clone()))
        weight.zero_()
        raise ConnectionError

    with pytest.raises(ConnectionError), shown.show(load):
        pass
    assert (weight, shown.is_active) == (1, False)


def test_weights_that_fsdp_has_gathered_within_the_context_are_freed():
    class FSDPModule(nn.Module):
        def reshard(self):
            self.is_gathered = False

    model = FSDPModule()
    with ShownModel(model).show_values([]):
        model.is_gathered = True
    assert not model.is_gathered
