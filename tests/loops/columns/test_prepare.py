"""`prepare_columns` without a transport: its sums, its noise, and its messages."""

from __future__ import annotations

import os

import numpy as np
import pandas as pd
import polars as pl
import pytest
import torch

import quorate
from quorate.core.errors import QuorateError, QuorateWarning
from quorate.loops.columns import exact, noisy
from quorate.loops.columns.prepared import Preparation
from quorate.loops.columns.request import read_request
from quorate.loops.columns.tables import Table
from quorate.loops.columns.terms import Categories, Count, keep_frequent, read_columns
from quorate.loops.federation.preparation import category_table
from tests.loops.columns.tables import COLUMNS, make_table, require_pooled_result

pytestmark = pytest.mark.filterwarnings("ignore:.*too rare or unknown")
GUARANTEE = quorate.DifferentialPrivacy(1, 1e-5)._settings


def run_together(all_stages, min_count):
    total = None
    while True:
        try:
            terms = [each.send(total) for each in all_stages]
        except StopIteration as end:
            return end.value
        is_counts = isinstance(terms[0], Categories)
        total = keep_frequent([each.counts for each in terms], min_count) if is_counts else sum(terms)


def read(table, request):
    return read_columns(Table(table), request, print)


@pytest.mark.promise
@pytest.mark.parametrize("convert", [lambda each: each, lambda each: each.to_dict("list")], ids=["pandas", "lists"])
def test_the_parties_sums_give_the_result_of_scikit_learn_on_the_pooled_rows(convert, tmp_path):
    request = read_request(**COLUMNS, min_count=5)
    owns = [read(convert(make_table(party)), request) for party in range(3)]
    found = run_together([exact.compute_exactly(request, each, range(each.rows)) for each in owns], 5)
    quorate.PreparedColumns(Preparation(request=request, statistics=found)).save(tmp_path / "columns.json")
    for party in range(3):
        require_pooled_result(quorate.PreparedColumns.load(tmp_path / "columns.json"), party)


def test_all_kinds_of_tables_give_the_same_inputs():
    values = {"0": [1.0, None, 3.0, 8.0], "1": [1, 2, None, 2]}
    array = np.array(list(values.values()), dtype=float).T
    tables = [values, pl.DataFrame(values), pd.DataFrame(values, dtype="Int64"), array, torch.tensor(array)]
    first, *others = [quorate.prepare_columns(each, categorical=[1], min_count=1).transform(each) for each in tables]
    assert first[:, 1:].tolist() == [[1, 0], [0, 1], [0, 0], [0, 1]]
    assert all(each.equal(first) for each in others)


def test_min_count_counts_people_and_also_hides_a_mean():
    table = {"ward": ["a"] * 5 + ["b"] * 5, "dose": [7.0] * 5 + [None] * 5}
    with pytest.warns(QuorateWarning, match="fewer than 5 people have a value of `dose`"):
        columns = quorate.prepare_columns(table, categorical=["ward"], people=[0] * 5 + [1, 2, 3, 4, 5])
    assert columns.counts == {"ward": {"b": 5}}
    assert np.isnan(columns.means["dose"])
    assert not columns.transform(table)[:, 0].any()


@pytest.mark.parametrize(
    "entries", [0, 1, 300, pytest.param(exact.MOST_CATEGORIES // 3, marks=pytest.mark.integration)]
)
def test_the_sum_of_encrypted_tables_returns_only_the_frequent_categories(entries):
    key = os.urandom(32)
    parts = [
        {
            (each % 7, f"é{each}".ljust(100, "-")): Count(1 + each % 3, 4 + each % 3)
            for each in range(entries * party, entries * (party + 2), 2)
        }
        for party in range(3)
    ]
    tables = [category_table.write_table(each, 3 * entries, key) for each in parts]
    content = category_table.select_frequent(sum(tables), 3)
    assert category_table.read_frequent(content, key) == keep_frequent(parts, 3)
    assert b"----" not in content + sum(tables).tobytes()


def test_one_person_moves_the_noisy_sum_by_no_more_than_the_noise_assumes():
    request = read_request({"a": (0, 1), "b": (-5, 5)}, {"c": ["x", "y"]}, None, workers=3, privacy=GUARANTEE)
    draws = np.random.default_rng(0)
    lengths = []
    for _ in range(200):
        rows = draws.integers(1, 4)
        table = {name: draws.choice([-9, 0, 0.3, 9, np.nan], rows) for name in "ab"} | {
            "c": draws.choice(["x", "y"], rows)
        }
        lengths.append(np.linalg.norm(noisy._describe(request, read(table, request), [0] * rows)))
    assert max(lengths) == pytest.approx(noisy.find_deviation(request, 1.0))


def test_two_of_three_parties_have_the_whole_noise_and_the_estimates_are_near():
    request = read_request({"age": (0, 100)}, {"ward": range(3000)}, None, workers=3, privacy=GUARANTEE)
    ages = np.random.default_rng(0).normal(60, 10, 4000)
    ages[:1000] = np.nan
    own = read({"age": ages, "ward": np.zeros(4000)}, request)
    paid = []
    stages = [noisy.compute_with_noise(request, own, range(4000), 2.0, lambda: paid.append(1)) for _ in range(3)]
    terms = [next(each) for each in stages]
    assert len(paid) == 3
    assert (terms[0] + terms[1])[6:].std() / 2**20 == pytest.approx(2.0 * 3**0.5, rel=0.07)
    with pytest.raises(StopIteration) as end:
        stages[0].send(sum(terms))
    found = end.value.value
    assert found.means["age"] == pytest.approx(np.nanmean(ages), abs=0.2)
    assert found.deviations["age"] == pytest.approx(np.nanstd(ages), abs=0.5)
    assert found.counts["ward"]["0"] == pytest.approx(12000, abs=30)


PRIVATE = {"privacy": quorate.DifferentialPrivacy(1, 1e-5), "federation": "unused.json", "workers": 3}


@pytest.mark.parametrize(
    ("table", "arguments", "problem"),
    [
        ({"age": [1]}, {"numeric": ["aeg"]}, "no column `aeg`.*age"),
        ({"age": [1, "?"]}, {}, "has '\\?' in row 1.*na_values"),
        ({"day": [pd.Timestamp(0)]}, {}, "convert the column to numbers"),
        ({"age": [1, np.inf]}, {}, "has inf in row 1"),
        ({"a": [1], "b": [1, 2]}, {}, "`b` has 2 rows"),
        ([1, 2], {}, "no table"),
        ({"a": ["x" * 200]}, {"categorical": ["a"]}, "longer than 109 bytes"),
        ({"a": range(30000)}, {"categorical": ["a"]}, "leave out columns that name a row"),
        ({"a": [1]}, {"numeric": ["a"], "target": "a"}, "both numeric and categorical"),
        ({"a": [1]}, {"numeric": {"a": (2, 1)}}, "lower one first"),
        ({"a": [1]}, {"federation": "unused.json"}, "workers=3"),
        ({"a": [1]}, PRIVATE, "depends on its bounds"),
        ({"a": [1]}, {"categorical": ["a"], **PRIVATE}, "list those that any party may have"),
        ({"a": [1]}, {"privacy": PRIVATE["privacy"]}, "needs the masks of a server"),
    ],
)
def test_a_wrong_call_names_its_cause(table, arguments, problem):
    with pytest.raises(QuorateError, match=f"(?s){problem}"):
        quorate.prepare_columns(table, **arguments)


def test_bounds_hold_for_the_statistics_and_for_the_inputs():
    with pytest.warns(QuorateWarning, match="1 values of `a` are outside"):
        columns = quorate.prepare_columns({"a": [0, 99]}, numeric={"a": (0, 10)}, min_count=1)
    assert columns.transform({"a": [-50, 5, 99]}).flatten().tolist() == [-1, 0, 1]


def test_a_row_without_a_known_class_is_refused():
    columns = quorate.prepare_columns({"a": [1, 2], "y": ["p", "q"]}, target="y", min_count=1)
    with pytest.raises(QuorateError, match="`y` is None in row 1"):
        columns.encode_target({"y": ["p", None]})
