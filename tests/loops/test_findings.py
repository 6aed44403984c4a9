"""The argument `accept` of `quorate.distributed`."""

import pytest
import torch

import quorate
from quorate.core.errors import QuorateError, RecipeError
from quorate.loops.distributed import _read_settings
from quorate.loops.findings import Findings


def test_a_finding_stops_unless_it_is_accepted():
    with pytest.raises(QuorateError) as caught:
        Findings().require_accepted("same batches", "the problem", "the remedy")
    assert str(caught.value) == 'the problem\nhint: the remedy; if you mean it, pass accept=["same batches"]'
    Findings({"same batches"}).require_accepted("same batches", "the problem", "the remedy")


@pytest.mark.parametrize(
    ("accept", "message"),
    [
        (["same batch"], "unknown finding 'same batch'(?s:.*)same batches"),
        ("same batch", "unknown finding"),
        (True, "a list"),
    ],
)
def test_wrong_names_are_refused_also_in_a_single_process_and_for_a_framework(accept, message):
    model = torch.nn.Linear(1, 1)
    with pytest.raises(RecipeError, match=message):
        quorate.start(model, torch.optim.SGD(model.parameters(), lr=0.1), accept=accept)
    with pytest.raises(RecipeError, match=message):
        _read_settings("auto", None, None, {"accept": accept})


def test_workers_need_not_agree_on_accepted_findings():
    accepting = _read_settings("auto", None, None, {"accept": ["same batches"]})
    assert accepting.describe() == _read_settings("auto", None, None, {}).describe()
