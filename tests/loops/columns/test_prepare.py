"""`prepare_columns` without a transport: its sums, its noise, and its messages."""

from __future__ import annotations

import os

import numpy as np
import pandas as pd
import polars as pl
import pytest
import torch
from sklearn.preprocessing import OneHotEncoder

import quorate
from quorate.core.errors import QuorateError, QuorateWarning
from quorate.loops.columns import exact, noisy, terms
from quorate.loops.columns.prepared import Preparation
from quorate.loops.columns.privacy_check import require_private_inputs
from quorate.loops.columns.request import read_request
from quorate.loops.columns.tables import Table
from quorate.loops.columns.terms import MOST_CATEGORIES, Categories, Count, keep_frequent, read_columns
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


@pytest.mark.parametrize("entries", [0, 1, 300, pytest.param(MOST_CATEGORIES // 3, marks=pytest.mark.integration)])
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


def pool(*columns):
    """Return the prepared columns of parties with one column each."""
    request = read_request((), ["c"], None)
    owns = [read({"c": each}, request) for each in columns]
    found = run_together([exact.compute_exactly(request, each, range(each.rows)) for each in owns], 1)
    text = Preparation(request=request, statistics=found).model_dump_json()
    return quorate.PreparedColumns(Preparation.model_validate_json(text))


@pytest.mark.parametrize(
    ("parties", "are_numbers"),
    [
        ([["1", "2", "3"], ["1.0", "3.0"]], True),
        ([[1, 2.5, -3], ["1.0", "2.5", "-3.0"]], True),
        ([["1", "1.0", "2.0"], [2]], True),
        ([["250", "401.9"], ["250.0", "250.00"]], False),
        ([["250.0"], ["250.00"]], False),
        ([["250", "250.0", "401.9"], ["250.0"]], False),
        ([["007", "7", "8"], ["7"]], False),
        ([["250.0", "401.9"], ["401.9"]], False),
    ],
)
def test_numbers_are_pooled_by_value_and_codes_by_spelling(parties, are_numbers):
    values = [each for party in parties for each in party]
    pooled = np.array(values, dtype=float if are_numbers else str)[:, None]
    expected = OneHotEncoder(sparse_output=False).fit(pooled)
    columns = pool(*parties)
    assert sorted(np.array(columns.categories["c"], dtype=pooled.dtype)) == expected.categories_[0].tolist()
    inputs = columns.transform({"c": values}).numpy()
    hot = expected.transform(pooled)
    assert (inputs @ inputs.T == hot @ hot.T).all()  # the same rows share an input
    assert inputs.sum(0).tolist() == list(columns.counts["c"].values())


@pytest.mark.parametrize("other", [["1.00", "2.00"], ["01", "02"]])
def test_numbers_in_another_format_are_refused(other):
    with pytest.raises(QuorateError, match="write the numbers of `c` differently"):
        pool(["1", "2"], other)


def test_a_listed_number_matches_its_float_but_a_listed_code_does_not():
    listed = {"stage": [1, 3], "code": ["250.0", "250.00"]}
    columns = quorate.prepare_columns({"stage": ["3.0", "1"], "code": ["250.00", "250.0"]}, categorical=listed)
    assert columns.transform({"stage": ["3.0", 1.0], "code": ["250.00", "250"]}).tolist() == [
        [0, 1, 0, 1],
        [1, 0, 0, 0],
    ]


def test_the_limit_counts_each_category_once(monkeypatch):
    for module in (exact, terms):
        monkeypatch.setattr(module, "MOST_CATEGORIES", 4)
    assert pool("abcd", "abcd", "abcd").categories == {"c": list("abcd")}
    with pytest.raises(QuorateError, match="more than 4 different"):
        pool("abcd", "abce")


@pytest.mark.parametrize("entries", [101, 3000], ids=["readable", "too full"])
def test_the_server_recognises_a_table_with_too_many_categories(entries, monkeypatch):
    monkeypatch.setattr(category_table, "MOST_CATEGORIES", 100)
    table = category_table.write_table({(0, str(each)): Count(1, 1) for each in range(entries)}, 100, os.urandom(32))
    with pytest.raises(QuorateError, match="different values"):
        category_table.select_frequent(table, 5)


def test_a_private_training_refuses_exact_columns_unless_they_are_loaded_public_ones(tmp_path):
    quorate.prepare_columns({"age": [40, 60]}, min_count=1).save(tmp_path / "columns.json")
    assert (tmp_path / "columns.json").stat().st_mode & 0o077 == 0
    with pytest.raises(QuorateError, match="without `privacy`"):
        require_private_inputs()
    quorate.PreparedColumns.load(tmp_path / "columns.json").transform({"age": [50]})
    require_private_inputs()
    text = (tmp_path / "columns.json").read_text()
    (tmp_path / "columns.json").write_text(text.replace('"workers": 1', '"workers": 3'))
    quorate.PreparedColumns.load(tmp_path / "columns.json")
    with pytest.raises(QuorateError, match="without `privacy`"):
        require_private_inputs()


def test_one_person_moves_the_noisy_sum_by_no_more_than_the_noise_assumes():
    request = read_request({"a": (0, 1), "b": (-5, 5)}, {"c": ["x", "y"]}, None)
    draws = np.random.default_rng(0)
    other = {"a": [0.5], "b": [1.0], "c": ["x"]}  # a party whose values are all outside the bounds is refused
    before = noisy.sum_columns(request, read(other, request), [0])
    lengths = []
    for _ in range(200):
        rows = draws.integers(1, 4)
        table = {name: draws.choice([-9, 0, 0.3, 9, np.nan], rows) for name in "ab"} | {
            "c": draws.choice(["x", "y"], rows)
        }
        both = {name: [*other[name], *table[name]] for name in other}
        lengths.append(np.linalg.norm(noisy.sum_columns(request, read(both, request), [0] + [1] * rows) - before))
    assert max(lengths) == pytest.approx(noisy.find_deviation(request, 1.0))


def test_two_of_three_parties_have_the_whole_noise_and_the_estimates_are_near():
    request = read_request({"age": (0, 100)}, {"ward": range(3000)}, None, workers=3, privacy=GUARANTEE)
    ages = np.random.default_rng(0).normal(60, 10, 4000)
    ages[:1000] = np.nan
    own = read({"age": ages, "ward": np.zeros(4000)}, request)
    paid = []
    stages = [
        noisy.compute_with_noise(request, own, range(4000), 2.0, lambda: paid.append(1) or os.urandom) for _ in range(3)
    ]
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
        ({"a": []}, {"numeric": {"a": (0, 1)}, **PRIVATE}, "it has no rows"),
        ({"a": [None], "b": [" "]}, {"categorical": ["b"]}, "all values of its 1 rows are missing"),
        ({"a": [170, 180, None]}, {"numeric": {"a": (1, 2.2)}}, "all 2 values of `a` are outside"),
        ({"a": ["F", "M"]}, {"categorical": {"a": ["f", "m"]}}, "such as 'F', are not listed"),
        ({"y": [1, 2]}, {"categorical": {"y": [0, 1]}, "target": "y", **PRIVATE}, "such as '2', are not listed"),
        ({"a": [1]}, {"privacy": PRIVATE["privacy"]}, "needs the masks of a server"),
    ],
)
def test_a_wrong_call_names_its_cause(table, arguments, problem):
    with pytest.raises(QuorateError, match=f"(?s){problem}"):
        quorate.prepare_columns(table, **arguments)


def test_bounds_hold_for_the_statistics_and_for_the_inputs(capsys):
    columns = quorate.prepare_columns({"a": [0, 99]}, numeric={"a": (0, 10)}, min_count=1)
    assert "1 values of `a` are outside" in capsys.readouterr().err
    assert columns.transform({"a": [-50, 5, 99]}).flatten().tolist() == [-1, 0, 1]


def test_a_row_without_a_known_class_is_refused():
    columns = quorate.prepare_columns({"a": [1, 2], "y": ["p", "q"]}, target="y", min_count=1)
    with pytest.raises(QuorateError, match="`y` is None in row 1"):
        columns.encode_target({"y": ["p", None]})
