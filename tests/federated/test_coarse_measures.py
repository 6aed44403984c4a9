"""The metrics in the replies of a site with rules rest on groups of people."""

from types import SimpleNamespace

import torch

from quorate.federated.pooled_measures import list_pooled_measures
from quorate.statistics.disclosure.measures import MeasuredRows
from quorate.tasks.records import Schema, Variable

ROWS = MeasuredRows(SimpleNamespace(origins=None), torch.arange(50), (5,))


def test_accuracies_with_no_error_and_with_a_few_look_alike():
    assert {ROWS.coarsen_accuracy(1 - wrong / 50) for wrong in range(5)} == {0.95}


def test_histograms_for_early_stopping_count_whole_groups():
    schema = Schema((), Variable("y", ("a", "b", "c")))
    measures = list_pooled_measures(SimpleNamespace(records=SimpleNamespace(schema=schema), loss=None))
    output = torch.randn(50, 3, generator=torch.Generator().manual_seed(0))
    y = torch.arange(50) % 3
    counts = measures["auc"].summarize(output, y, ROWS)
    assert counts.sum() == 150
    assert not (counts % 5).any()
    assert not (measures["calibration_error"].summarize(output, y, ROWS)[10:] % 5).any()


def test_the_bound_of_an_accuracy_adds_half_a_group_and_half_a_person_for_each_size():
    rows = ROWS._replace(positions=torch.arange(70), group_sizes=(5, 10))
    assert rows.bound_accuracy_error() == 0.13  # (3 + 5.5) / 70 = 0.1214, rounded up
