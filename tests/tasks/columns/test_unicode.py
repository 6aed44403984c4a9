"""Full-width characters and decomposed accents mean what the usual ones do."""

import unicodedata

import polars as pl
import pytest
import torch

import quorate
from quorate.core.errors import DataError, QuorateWarning
from quorate.runs import run_folder
from quorate.runs.recipe.recipe import resolve
from quorate.tasks.columns.encoding import lookup_indices
from quorate.tasks.columns.tables import read_rows
from quorate.tasks.common.split_options import SplitOptions, use_split_options
from quorate.tasks.streaming.columns import Schema, read_layout
from quorate.tasks.streaming.parsing import BlockParser

OF_0_9 = SplitOptions(before_0_10=True)
COMPOSED = "caf\u00e9"
DECOMPOSED = unicodedata.normalize("NFD", COMPOSED)


def widen(text):
    """Return ASCII text in full-width characters, whose codes are 0xFEE0 higher."""
    return "".join("\u3000" if each == " " else chr(ord(each) + 0xFEE0) for each in text)


def read_column(folder, cells, settings="", **options):
    pl.DataFrame({"a": cells, "b": range(len(cells))}).write_csv(folder / "t.csv")
    (folder / "site.toml").write_text(f"[columns.a]\n{settings}", encoding="utf-8")
    return read_rows(folder, "t.csv", **options).columns["a"].values.to_list()


@pytest.mark.parametrize(
    ("cells", "settings", "values"),
    [
        (["12", "-3.5", "1,625.18", "NA"], "", [12, -3.5, 1625.18, None]),
        (["12 mg", "5 mg"], "", [12, 5]),
        (["1970-01-02", "1970/02/01"], "", [1, 31]),
        (["1", "-99"], "missing = [-99]", [1, None]),
        (["1", "-99"], f'missing = ["{widen("-99")}"]', [1, None]),
        (["1", ">90.5"], 'bounds = {">90.5" = 95}', [1, 95]),
        (["Ja", "Nein"], "values = {Ja = 1, Nein = 0}", [1, 0]),
    ],
)
def test_full_width_cells_have_their_values(tmp_path, cells, settings, values):
    assert read_column(tmp_path, list(map(widen, cells)), settings) == values


def test_a_long_column_of_few_values_is_normalized(tmp_path):
    assert read_column(tmp_path, ["7", widen("7"), widen("12"), None] * 5000) == [7, 7, 12, None] * 5000


@pytest.mark.parametrize("settings", ["", 'kind = "category"'])
@pytest.mark.parametrize(("usual", "other"), [("no", widen("no")), (COMPOSED, DECOMPOSED), ("\u30ac", "\uff76\uff9e")])
def test_two_spellings_are_one_category(tmp_path, usual, other, settings):
    assert read_column(tmp_path, [usual, other, usual, "x"], settings) == [usual, usual, usual, "x"]


def test_categories_keep_the_spelling_by_which_a_recipe_names_them(tmp_path):
    cells = [widen("+"), widen("-"), widen("+")]  # beside a plus, a minus is no missing value
    assert read_column(tmp_path, cells) == cells


def test_capitals_still_tell_declared_categories_apart():
    assert lookup_indices(pl.Series([widen("A"), widen("a")]), {"A": 0, "a": 1}, 2).to_list() == [0, 1]


def test_powers_and_fractions_do_not_become_digits(tmp_path):
    cells = ["102", "10\u00b2", "\u00bd", "1\u00bd", "\u2460", "1"]
    assert read_column(tmp_path, cells, 'kind = "category"') == cells
    for cell in cells[1:-1]:
        with pytest.raises(DataError, match="is not a number"):
            read_column(tmp_path, ["1", cell], 'kind = "number"')


@pytest.mark.parametrize("kind", ["key", "text", None])
def test_keys_and_texts_stay_as_they_are(tmp_path, kind):
    cells = [widen(f"scan {number}.png") + DECOMPOSED for number in range(30)]
    assert read_column(tmp_path, cells, needed={"a": kind}) == cells


def test_a_column_is_found_by_another_spelling_of_its_name(tmp_path):
    pl.DataFrame({widen("Age"): [5], DECOMPOSED: [7]}).write_csv(tmp_path / "t.csv")
    columns = read_rows(tmp_path, "t.csv").columns
    assert (columns["age"].values[0], columns[COMPOSED].values[0]) == (5, 7)


@pytest.mark.integration
def test_a_model_predicts_for_full_width_rows_unless_it_began_with_0_9(tmp_path):
    frame = pl.DataFrame({"ward": ["east", "west", "north", "east"] * 20, "age": range(80), "y": ["a", "b"] * 40})
    frame.write_csv(tmp_path / "t.csv")
    (tmp_path / "usual.csv").write_text("ward,age\nwest,12\n")
    (tmp_path / "wide.csv").write_text(f"ward,age\n{widen('west')},12\n", encoding="utf-8")
    (tmp_path / "unknown.csv").write_text("ward,age\nsouth,12\n")
    task = {"name": "table", "file": "t.csv", "target": "y", "rows": {"ward": [widen("east"), "west"]}}
    program = {"name": "synchronous_sgd", "steps": 2, "batch": 4}
    tables = {"workers": 1, "task": task, "program": program, "optimizer": {"name": "sgd", "lr": 0.1}}
    recipe = resolve(tables, "wards", tmp_path)
    loaded = recipe.task(tmp_path)
    assert len(loaded.train) + len(loaded.test) == 60
    assert torch.equal(loaded.read_rows(tmp_path / "wide.csv").x, loaded.read_rows(tmp_path / "usual.csv").x)

    del task["rows"]
    facts = {"quorate": "0.9.0", "splits": "stratified"}
    stored = run_folder.with_original_loading(resolve(tables, "wards", tmp_path), tmp_path, facts).task(tmp_path)
    assert torch.equal(stored.read_rows(tmp_path / "wide.csv").x, stored.read_rows(tmp_path / "unknown.csv").x)


def test_a_stored_run_keeps_two_categories(tmp_path):
    cells = ["no", widen("no"), widen("NA")]
    with use_split_options(OF_0_9):
        assert read_column(tmp_path, cells) == cells


def test_click_logs_hash_both_widths_alike_unless_they_began_with_0_9(tmp_path):
    rows = f"1,shop,12\n1,{widen('shop')},{widen('12')}\n".encode()
    (tmp_path / "a.csv").write_bytes(b"label,site,price\n" + rows)

    def count_different_rows():
        schema = Schema("label", ("price",), ("site",))
        x = BlockParser(read_layout(tmp_path / "a.csv", schema), schema, 20).parse(rows, 2).x
        return len(set(map(tuple, x)))

    assert count_different_rows() == 1
    with use_split_options(OF_0_9):
        assert count_different_rows() == 2


@pytest.mark.parametrize("listed", [None, [widen("f"), COMPOSED]])
def test_prepared_columns_count_both_spellings(listed):
    table = {widen("age"): ["1", widen("2.0"), "3", "6"], "kind": ["f", widen("f"), COMPOSED, DECOMPOSED]}
    columns = quorate.prepare_columns(table, numeric=["age"], categorical={"kind": listed}, min_count=1)
    assert columns.means == {"age": pytest.approx(3)}
    assert list(columns.counts["kind"].values()) == [2, 2]
    assert columns.transform(table)[:, 1:].sum(0).tolist() == [2, 2]


def test_columns_that_0_9_prepared_match_as_they_are_spelt(tmp_path):
    path = tmp_path / "columns.json"
    quorate.prepare_columns({"sex": ["f"]}, categorical=["sex"], min_count=1).save(path)
    path.write_text(path.read_text().replace('"format": 2', '"format": 1'))
    with pytest.warns(QuorateWarning, match="too rare or unknown"):
        assert quorate.PreparedColumns.load(path).transform({"sex": ["f", widen("f")]}).tolist() == [[1], [0]]
