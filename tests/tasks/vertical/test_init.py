from __future__ import annotations

import pytest
import torch
from torch import nn

from quorate.core.errors import DataError, QuorateWarning, RecipeError
from quorate.tasks.vertical import PartyData, PartyModel, PartyTable, PartyTables, common_rows
from tests.tasks.vertical.parties import INPUTS, model, tables


def test_rows_are_joined_by_key():
    given = {
        "a": PartyTable(torch.tensor([[1.0], [2.0], [3.0]]), torch.tensor([1, 2, 3]), ["x", "z", "y"]),
        "b": PartyTable(torch.tensor([[20.0], [10.0], [40.0]]), None, ["z", "x", "w"]),
    }
    x, y = PartyTables(["a", "b"], given.__getitem__).joined
    assert x.tolist() == [[1, 10], [2, 20]]
    assert y.tolist() == [1, 2]


def test_tables_without_keys_have_the_same_rows():
    assert [each.tolist() for each in common_rows([None, None], 3)] == [[0, 1, 2]] * 2


def test_rows_for_the_evaluation_are_never_trained_on():
    made = tables()
    train, test = (made.rows(part, 31).tolist() for part in ("train", "test"))
    assert sorted(train + test) == list(range(31))
    assert len(test) == 6
    assert len(PartyData(made, "train")) + len(PartyData(made, "test")) == len(made.joined[1])


def test_a_machine_with_one_table_reads_no_other():
    read = []

    def table(name):
        read.append(name)
        if name != "shop":
            raise DataError(f"there is no {name}")
        return tables()[name]

    data = PartyData(PartyTables(list(INPUTS), table, ["shop"]), "train")
    assert (len(data.to("cpu")), data.digest()) == (40, None)
    assert read == ["shop"]
    with pytest.raises(DataError, match="there is no bank"):
        data.tables.require_all()


def test_tables_without_a_common_key_are_refused():
    given = {name: PartyTable(torch.ones(1, 1), torch.ones(1), [key]) for name, key in (("a", "0012"), ("b", "12"))}
    with pytest.raises(DataError, match=r"no key is in the tables of all parties: a, b\nhint: .*`0012` is not `12`"):
        _ = PartyTables(["a", "b"], given.__getitem__).joined


def test_few_matching_keys_give_a_warning():
    keys = {"bank": ["Zoë Lee", "José", "ann", "bob"], "shop": ["ZOE  LEE", "jose", "ann", "eve"]}
    made = PartyTables(["bank", "shop"], lambda name: PartyTable(torch.ones(4, 1), torch.ones(4), keys[name]))
    with pytest.warns(QuorateWarning, match=r"1 of 4 keys of `bank` are .* written alike, it would be 3"):
        made.warn_if_few_matches("bank", 1)
    made.warn_if_few_matches("shop", 2)  # no warning, which would be an error


def test_each_party_s_columns_reach_its_own_layers_only():
    made, x = model(), torch.randn(2, 9)
    changed = torch.cat([x[:, :3], torch.zeros(2, 2), x[:, 5:]], dim=1)
    outputs = {}
    for name in INPUTS:
        made.get_submodule(name).register_forward_hook(
            lambda *given, name=name: outputs.setdefault(name, []).append(given[2])
        )
    made(x), made(changed)
    assert [name for name, (one, other) in outputs.items() if not torch.equal(one, other)] == ["shop"]


@pytest.mark.parametrize("name", ["a.b", "forward", "top"])
def test_names_that_a_module_has_already_are_refused(name):
    with pytest.raises(RecipeError, match=f"a party can't be called `{name}`"):
        PartyModel({name: (1, nn.Linear(1, 1))}, nn.Linear(1, 1))
