from __future__ import annotations

import polars as pl
import pytest
import torch

from quorate.core.errors import DataError, RecipeError
from quorate.runs.recipe.recipe import resolve
from quorate.runs.recipe_summary import summary
from quorate.tasks.vertical_table import vertical_table
from tests.tasks.vertical.parties import write_tables

COLUMNS = {"bank": ["age"], "shop": ["orders", "city"]}
GIVEN = {"columns": COLUMNS, "label": "good", "key": "id"}


def test_files_of_their_own_are_joined_by_key(tmp_path):
    write_tables(tmp_path)
    task = vertical_table(**GIVEN, data=tmp_path, bins=8)
    assert (task.train.x.shape, task.test.x.shape) == ((88, 30), (22, 30))
    assert task.model()(task.test.x).shape == (22, 2)
    assert 0.3 < task.train.y.double().mean() < 0.7


def test_one_file_is_divided_by_columns(tmp_path):
    (tmp_path / "all.csv").write_text("\n".join(f"{n},{'ab'[n % 2]},{n * n},{['no', 'yes'][n % 2]}" for n in range(10)))
    given = {
        "data": tmp_path,
        "file": "all.csv",
        "header": ("n", "letter", "square", "odd"),
        "label": "odd",
        "test": 0.0,
    }
    one = vertical_table(columns={"a": ["n", "letter"], "b": ["square"]}, **given)
    other = vertical_table(columns={"a": ["n"], "b": ["letter", "square"]}, **given)
    assert torch.equal(one.train.x, other.train.x)
    assert one.train.y.tolist() == [0, 1] * 5


def test_decimal_commas_are_read_as_numbers_but_not_in_keys(tmp_path):
    (tmp_path / "a.csv").write_text("id;x;y\nM, J;1,5;0\nK, L;2,5;1\n")
    (tmp_path / "b.csv").write_text('id,z\n"K, L",3\n"M, J",4\n')
    task = vertical_table(columns={"a": ["x"], "b": ["z"]}, label="y", key="id", data=tmp_path, test=0.0, bins=1)
    assert task.train.x.tolist() == [[1, 1, 0, 0, -1, 0], [0, -1, 0, 1, 1, 0]]  # bin, standardised number, level


CITIES = "K\u00f6ln", "Ulm"
BANK = "id,age,balance,good\n" + "".join(f"{n:04d},{20 + n % 9},{n + 1}.25,{'ny'[n % 2]}\n" for n in range(40))
SHOP = "id,orders,city\n" + "".join(f"{n:04d},{n % 7},{CITIES[n % 2]}\n" for n in reversed(range(40)))


def inputs(folder, bank=BANK, site="", **more):
    """Return the inputs from a table of the bank, and one of the shop."""
    (folder / "bank.csv").write_text(bank, encoding="cp1252") if isinstance(bank, str) else None
    (folder / "shop.csv").write_text(SHOP, encoding="cp1252")
    (folder / "site.toml").write_text(site)
    columns = {"bank": ["age", "balance"], "shop": ["orders", "city"]}
    return vertical_table(columns=columns, label="good", key="id", bins=4, data=folder, **more).train.x


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bank", "site"),
    [
        (BANK.replace(",", ";").replace(".", ","), ""),
        (BANK.replace(",", ";").replace(".25", ",25 \u20ac"), ""),
        (f"Customers in May\n\n{BANK}Total,,820,\n", ""),
        (BANK.replace("balance", "Saldo"), '[columns.balance]\nfrom = "Saldo"\n[columns.id]\nkind = "number"'),
        (BANK.replace(".25", "250"), "[columns.balance]\nfactor = 0.001"),
    ],
)
def test_tables_are_read_in_the_forms_that_people_write(tmp_path, bank, site):
    assert torch.equal(inputs(tmp_path, bank, site), inputs(tmp_path))


@pytest.mark.integration
def test_parties_may_have_files_of_other_formats(tmp_path):
    expected = inputs(tmp_path)
    (tmp_path / "bank.csv").unlink()
    pl.read_csv(BANK.encode(), schema_overrides={"id": pl.String}).write_excel(tmp_path / "bank.xlsx")
    assert torch.equal(inputs(tmp_path, None, file="{party}.*"), expected)
    (tmp_path / "bank.txt").touch()
    with pytest.raises(DataError, match=r"`bank` has several files: `bank\.txt`, `bank\.xlsx`"):
        inputs(tmp_path, None, file="{party}.*")


def test_keys_of_many_digits_keep_them_all(tmp_path):
    rows = [f"{10**17 + n},{n % 3},{'ny'[n % 2]}\n" for n in range(40)]
    (tmp_path / "a.csv").write_text("".join(["id,x,y\n", *rows]))
    pl.DataFrame({"id": [10**17 + n for n in range(40)], "z": range(40)}).write_parquet(tmp_path / "b.parquet")
    given = {"columns": {"a": ["x"], "b": ["z"]}, "label": "y", "key": "id", "file": "{party}.*"}
    assert len(vertical_table(**given, data=tmp_path, test=0.0).train.x) == 40


def test_a_file_without_a_header_may_begin_with_texts(tmp_path):
    (tmp_path / "all.csv").write_text("red,no\nblue,yes\nred,yes\n")
    given = {"file": "all.csv", "header": ["colour", "good"], "label": "good", "test": 0.0}
    task = vertical_table(columns={"a": ["colour"]}, data=tmp_path, bins=2, **given)
    assert task.train.x[:, :2].tolist() == [[1, 0], [0, 1], [1, 0]]
    (tmp_path / "new.csv").write_text("id,colour\n7,Blue\n8,\n")
    assert task.read_rows(tmp_path / "new.csv").x.tolist() == [[0, 1, 0, 3 / 32], [0, 0, 0, 1 / 32]]


@pytest.mark.parametrize(
    ("changes", "says"),
    [
        ({"key": None}, 'matched by a key, but there is none\nhint: key = "id"'),
        ({"file": "all.csv"}, "`all.csv` is one file for all parties, whose rows need no key"),
        ({"columns": {"bank": ["age", "good"]}}, "`good` is the label, and can't be a column of `bank`"),
        ({"columns": {"bank": ["age"], "shop": []}}, "`shop` has no columns"),
        ({"columns": {}}, "`columns` names no column"),
        ({"columns": {"bank": ["age", "age"]}}, "`bank` has the column `age` twice"),
        ({"text": ("zip",)}, "`text` names `zip`, which is not a column of any party"),
        ({"header": ("age", "good")}, "`header` lacks the column `city`"),
        ({"bins": 0}, "`bins` from 1 to 1024"),
    ],
)
def test_settings_that_contradict_each_other_are_refused(changes, says, tmp_path):
    write_tables(tmp_path)
    with pytest.raises(RecipeError, match=says):
        vertical_table(**GIVEN | changes, data=tmp_path)


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("id,Age,good\n1,5,yes\n2,6,\n", "row 3 has no label in `good`"),
        ("id,Age,good\n1,5,yes\n2,6,no\n3,6,ja\n", r"has 3 different labels in `good`, not 2: `yes` \(row 2\)"),
        ("id,aeg,good\n1,5,yes\n", "has no column `age`\nhint: did you mean `aeg`?"),
        ("id,age,good\n", "but no rows"),
    ],
)
def test_a_wrong_file_is_refused_with_the_place(text, says, tmp_path):
    write_tables(tmp_path)
    (tmp_path / "bank.csv").write_text(text)
    with pytest.raises(DataError, match=says):
        _ = vertical_table(**GIVEN, data=tmp_path).train.x


def recipe(**changes):
    task = {"name": "vertical_table", **GIVEN}
    program = {"name": "vertical_split_learning", "steps": 3}
    whole = {"workers": 2, "task": task, "program": program, "optimizer": {"name": "sgd", "lr": 0.1}}
    return resolve(whole | changes, "parties", None)


def test_the_summary_names_each_party_s_columns_and_what_is_sent():
    lines = dict(summary(recipe()))
    assert lines["party 0"] == "bank: age, the label good, the key id, from bank.csv"
    assert lines["party 1"] == "shop: orders, city, the key id, from shop.csv"
    assert lines["not sent"] == "columns, labels, parameters"


@pytest.mark.parametrize(
    ("changes", "says"),
    [
        ({"workers": 8}, "the task has 2 parties \\(bank, shop\\), but the run has 8 workers\nhint: workers = 2"),
        ({"task": {"name": "digits"}}, "the columns of task `digits` can't be split among several parties"),
        ({"early_stopping": {"metric": "accuracy"}}, "keeps the best parameters of rank 0"),
        ({"task": {"name": "vertical_table", **GIVEN, "key": 7}}, r"\[task\] `key`"),
    ],
)
def test_a_recipe_is_refused_before_data_are_read(changes, says):
    with pytest.raises(RecipeError, match=says):
        recipe(**changes)
