from __future__ import annotations

import pytest
import torch
from torch.optim import Adam, AdamW

from quorate.loops.federation.optimizers import compare_optimizers, describe_optimizers, drop_rates, is_adam


def create(kind=Adam, second=None, **settings):
    first, other = (torch.zeros(1, requires_grad=True) for _ in range(2))
    return kind([{"params": [first]}, {"params": [other], **(second or {})}], **settings)


@pytest.mark.parametrize(
    ("settings", "says"),
    [
        ({"kind": AdamW}, "has the optimizer AdamW, where the run has Adam"),
        ({"second": {"lr": 0.5}}, "has the `lr` of parameter group 1 0.5, where the run has 0.001"),
        ({"betas": (0.9, 0.95)}, "has the `betas` (0.9, 0.95), where the run has (0.9, 0.999)"),
        ({"fused": True, "lr": torch.tensor(1e-3), "weight_decay": 0.0}, ""),
    ],
)
def test_a_difference_is_named_with_both_values(settings, says):
    text = compare_optimizers(describe_optimizers([create()]), describe_optimizers([create(**settings)]))
    assert text.partition(";")[0] == says


def test_a_scheduler_that_is_further_is_no_difference():
    optimizer = create()
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=10)
    before = describe_optimizers([optimizer])
    optimizer.step()
    schedule.step()
    assert describe_optimizers([optimizer]) == before


def test_the_settings_of_all_optimizers_are_described_but_not_a_scripts_own_entries():
    def build(**defaults):
        return torch.optim.Optimizer([{"params": [torch.zeros(1)], "label": "mine"}], defaults)

    first = build(lr=1 / 3, momentum=0.5, nesterov=True, mode=None, search="wolfe", betas=[0.5, 1])
    assert describe_optimizers([first, build(scales=torch.ones(2), rule=object())]) == {
        "optimizer": "Optimizer and Optimizer",
        "`lr`": "0.333333",
        "`momentum`": "0.5",
        "`nesterov`": "True",
        "`search`": "wolfe",
        "`betas`": "(0.5, 1)",
        "`mode`": "None",
        "`scales` of parameter group 1": "Tensor",
        "`rule` of parameter group 1": "object",
    }


def test_at_most_four_differences_are_named_and_only_in_settings_that_both_have():
    text = compare_optimizers(dict.fromkeys("abcdef", "1"), dict.fromkeys("bcdefg", "2"))
    assert text == "has " + "; ".join(f"the {name} 2, where the run has 1" for name in "bcde")


def test_the_settings_of_another_class_are_not_compared():
    text = compare_optimizers({"optimizer": "SGD", "lr": "1"}, {"optimizer": "Adam", "lr": "2"})
    assert text == "has the optimizer Adam, where the run has SGD"


def test_only_a_single_adam_counts_as_adam():
    kinds = ("Adam", "AdamW", "Adamax", "Adam and SGD")
    assert [is_adam({"optimizer": each}) for each in kinds] == [True, True, False, False]


def test_the_rates_of_all_groups_can_be_left_out():
    groups = [{"params": [torch.zeros(1)]} for _ in range(2)]
    described = describe_optimizers([torch.optim.SGD(groups, 0.5)])
    assert described.keys() - drop_rates(described).keys() == {"`lr`", "`lr` of parameter group 1"}
