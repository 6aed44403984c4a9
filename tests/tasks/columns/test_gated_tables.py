"""Tasks get allowed columns only, whatever a recipe sets, and forbidden values change nothing."""

import gzip

import polars as pl
import pytest
import torch
import xlsxwriter

from quorate.core.errors import DataError
from quorate.tasks.columns.guard import guard_data
from quorate.tasks.columns.tables import read_rows
from quorate.tasks.data_gate import DataRefused, DataRules
from tests.tasks.data_gate.sites import load, load_guarded, names_of, table, ward, write

MAPPED = '[columns.hiv]\nfrom = "HIV-Status"\n'
NEVER = {"never": ("hiv",)}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("files", "rules", "settings"),
    [
        ({"ward.csv": ward(heading="H.I.V.")}, NEVER, {}),
        ({"ward.csv": ward()}, {"columns": ("Age", "sick")}, {}),
        ({"ward.csv": ward(heading="HIV-Status"), "site.toml": MAPPED}, NEVER, {}),
        ({"ward.csv": ward(heading="HIV-Status"), "site.toml": MAPPED}, {"never": ("hiv status",)}, {}),
        ({"ward.csv": ward(), "site.toml": '[columns.hiv]\nkind = "ignore"'}, {}, {}),
        ({"a/ward.csv": ward(heading="HIV-Status"), "a/site.toml": MAPPED}, NEVER, {"file": "a/ward.csv"}),
        (
            {
                "a/ward.csv": ward(heading="HIV-Status"),
                "site.toml": MAPPED,
                "a/site.toml": '[columns.lab]\nfrom = "HIV-Status"',
            },
            NEVER,
            {"file": "a/ward.csv"},
        ),
        ({"ward.csv": ward(heading="hiv,hiv", secret=lambda row: f"{row % 2},{row % 3}")}, NEVER, {}),
        ({"ward.csv": ward(heading="hiv,", secret=lambda row: f"{row % 2},{row % 3}")}, NEVER, {}),
        ({"ward.csv": ward(heading="Größe")}, {"never": ("größe",)}, {"encoding": "cp437"}),
        ({"ward.csv": ward(heading="Gro\u0308ße")}, {"never": ("größe",)}, {}),
        ({"ward.csv": ward(heading="ВИЧ").encode("cp1251")}, {"never": ("вич",)}, {"encoding": "latin-1"}),
        ({"ward.csv": ward()}, NEVER, {"encoding": "cp037"}),
        ({"ward.csv": ward().encode("utf-16")}, NEVER, {"encoding": "latin-1"}),
        ({"ward.csv": "Ward 3\n\n" + ward(separator=";")}, NEVER, {}),
        ({"ward.csv": "sep=|\n" + ward(separator="|")}, NEVER, {}),
        ({"ward.csv": gzip.compress(ward().encode())}, NEVER, {}),
    ],
)
def test_a_forbidden_column_is_withheld(tmp_path, files, rules, settings):
    task, gate = load_guarded(write(tmp_path / "data", files), table(**settings), **rules)
    expected = load(write(tmp_path / "plain", {"ward.csv": ward(heading="x", secret=lambda row: "")}), table())
    assert names_of(task) == ["age", "sick"]
    assert torch.equal(task.train.x, expected.train.x)
    assert (gate.columns, gate.unknown) == (("age", "sick"), ())
    assert gate.withheld


def test_the_record_has_common_names_and_misspelt_rules(tmp_path):
    mapping = MAPPED + '[columns.years]\nfrom = "age"'
    write(tmp_path, {"ward.csv": ward(heading="HIV-Status"), "site.toml": mapping})
    _, gate = load_guarded(tmp_path, table(), never=("hiv", "nmae"))
    assert (gate.columns, gate.withheld, gate.unknown) == (("years", "sick"), ("hiv",), ("nmae",))


def _vertical(**settings):
    return {"name": "vertical_table", "file": "ward.csv", "label": "sick", "columns": {"a": ["age"]}, **settings}


@pytest.mark.parametrize(
    ("task", "problem"),
    [
        (table(site="none.toml"), "`site.toml` is this site's own mapping"),
        (table(target="hiv"), "`never` does not allow the column `hiv`"),
        (table(owner="HIV-Status"), "`never` does not allow the column `HIV-Status`"),
        (table(categories={"hiv": ["pos"]}), "`never` does not allow the column `hiv`"),
        ({"name": "text", "file": "ward.csv", "column": "HIV-Status", "target": "sick"}, "`never` does not allow"),
        ({"name": "images", "file": "ward.csv", "path": "age", "target": "hiv"}, "`never` does not allow"),
        ({"name": "language_model", "file": "ward.csv", "column": "HIV-Status"}, "`never` does not allow"),
        (_vertical(columns={"a": ["HIV-Status"]}), "`never` does not allow"),
        (_vertical(header=["x", "age", "sick"]), "`never` relies on this site's own column names"),
        (_vertical(site="none.toml"), "`site.toml` is this site's own mapping"),
        *(
            ({"name": name, "file": "ward.csv"}, "`never` withholds columns")
            for name in ("shakespeare", "clicks", "movielens")
        ),
    ],
)
def test_no_task_setting_can_read_a_forbidden_column(tmp_path, task, problem):
    write(tmp_path, {"ward.csv": ward(heading="HIV-Status"), "site.toml": MAPPED})
    with pytest.raises(DataRefused) as error:
        len(load_guarded(tmp_path, task, **NEVER)[0].train)
    assert error.value.problem.startswith(problem)
    assert ("HIV-Status" in error.value.problem) <= ("HIV-Status" in str(task))


def test_tasks_cannot_bypass_ignored_or_renamed_columns(tmp_path):
    mapping = '[columns.hiv]\nkind = "ignore"\n[columns.years]\nfrom = "age"\nfactor = 2'
    write(tmp_path, {"ward.csv": ward(), "site.toml": mapping})
    with pytest.raises(DataRefused, match=r"`site\.toml` does not allow the column `hiv`"):
        load_guarded(tmp_path, {"name": "text", "file": "ward.csv", "column": "hiv", "target": "sick"})
    with pytest.raises(DataRefused, match=r"`site\.toml` gives the column `age` another name"):
        len(load_guarded(tmp_path, _vertical())[0].train)


@pytest.mark.parametrize("rules", [NEVER, {"columns": ("weight",)}])
@pytest.mark.parametrize(
    "content",
    [
        ward(separator="\t"),
        ward().encode("utf-16"),
        ward().partition("\n")[2],
        "A title\n" + ward(),
        [{"text": "a", "hiv": "pos"}],
        b"SQLite format 3\0 pos",
        b"unknown\0format",
    ],
)
def test_a_table_is_not_read_as_text_under_another_name(tmp_path, content, rules):
    write(tmp_path, {"a.txt": content})
    with pytest.raises(DataRefused, match="withholds columns"):
        load_guarded(tmp_path, {"name": "language_model", "file": "a.txt"}, **rules)


def test_prose_with_commas_is_not_mistaken_for_a_table(tmp_path):
    letter = "Dear colleague,\nwe saw your patient, who has flu, a cough, and no HIV.\nShe is well.\n\nYours,\nA. B.\n"
    write(tmp_path, {"a.txt": letter})
    assert len(load_guarded(tmp_path, {"name": "language_model", "file": "a.txt"}, **NEVER)[0].train)


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (ward().partition("\n")[2], "has no header"),
        (ward(separator=" "), "can't be told apart"),
        ("Export\n" + ward(separator=":"), "can't be told apart"),
        ([{"age": 1, "hiv": "pos", "sick": "no"}] * 3, "JSON"),
        ("first,second,third\n" + ward(), "can't be identified with certainty"),
    ],
)
def test_a_table_whose_columns_are_uncertain_is_refused(tmp_path, content, problem):
    with pytest.raises(DataRefused, match=f"^`never` .*{problem}"):
        load_guarded(write(tmp_path, {"ward.csv": content}), table(), **NEVER)


def test_a_table_of_one_column_is_read(tmp_path):
    write(tmp_path, {"a.csv": "text\n" + "a short note\n" * 12})
    _, gate = load_guarded(tmp_path, {"name": "language_model", "file": "a.csv"}, **NEVER)
    assert (gate.columns, gate.unknown) == (("text",), ("hiv",))


def test_a_site_can_name_the_columns_of_a_table_without_a_header(tmp_path):
    mapping = '[columns.hiv]\nfrom = "column 2"\n[columns.sick]\nfrom = "column 3"\n[columns.age]\nfrom = "column 1"'
    write(tmp_path, {"ward.csv": ward().partition("\n")[2], "site.toml": mapping})
    assert names_of(load_guarded(tmp_path, table(), **NEVER)[0]) == ["age", "sick"]


@pytest.mark.parametrize("secret", ["SECRET,SECRET", '"SECRET'])
def test_a_value_that_would_move_to_another_column_is_an_error_that_does_not_quote_it(tmp_path, secret):
    write(tmp_path, {"ward.csv": ward(secret=lambda row: secret if row == 3 else "x")})
    with pytest.raises(DataError, match="line 5") as error:
        load_guarded(tmp_path, table(), **NEVER)
    assert "SECRET" not in str(error.value)


def _save(path, rows):
    if path.suffix == ".parquet":
        pl.DataFrame(rows[1:], schema=dict.fromkeys(rows[0], pl.String), orient="row").write_parquet(path)
    elif path.suffix == ".xlsx":
        with xlsxwriter.Workbook(path) as workbook:
            sheet = workbook.add_worksheet()
            for number, row in enumerate([["A title"], *rows]):
                sheet.write_row(number, 0, row)
    else:
        path.write_bytes("".join(f"{','.join(row)}\n" for row in rows).encode("utf-8", "surrogateescape"))


@pytest.mark.integration
@pytest.mark.parametrize(
    ("name", "secrets"),
    [
        ("t.csv", ["", "Total", "a;b;c;d;e", "a|b\tc", "\udcfc", '5" tall', '"a\nb"', '"1,5"', "hiv", "x" * 200_000]),
        ("t.parquet", ["", "Total", "1,5"]),
        pytest.param("t.xlsx", ["", "Total"], marks=pytest.mark.integration),
    ],
)
def test_forbidden_values_change_nothing(tmp_path, name, secrets):
    allowed = [["1.625", " Köln"], ["", ""], ["2.500", "Bonn"], ["dose", "town"], ["3.125", ""]]
    for secret in secrets:
        _save(tmp_path / name, [["hiv", "dose", "town"], *([secret, *row] for row in allowed)])
        with guard_data(DataRules(tmp_path, **NEVER)):
            columns = read_rows(tmp_path, name).columns
        found = {name: each.values.to_list() for name, each in columns.items()}
        assert found == {"dose": [1.625, 2.5, 3.125], "town": ["Köln", "Bonn", None]}, secret[:9]


def test_allowed_cells_are_read_in_their_encoding(tmp_path):
    for encoding, given, town in (("cp1252", "", "Köln"), ("cp1250", "cp1250", "Łódź")):
        write(tmp_path, {"t.csv": f"hiv,Größe\npos,{town}\n".encode(encoding)})
        with guard_data(DataRules(tmp_path, **NEVER)):
            assert read_rows(tmp_path, "t.csv", encoding=given).columns["Größe"].values.to_list() == [town]


def test_the_fields_of_json_are_columns(tmp_path):
    chat = [{"role": "user", "content": "a"}, {"role": "assistant", "content": "b"}]
    write(tmp_path, {"a.jsonl": [{"text": f"note {n}", "hiv": "pos", "messages": chat} for n in range(12)]})
    task = {"name": "language_model", "file": "a.jsonl", "length": 8}
    _, gate = load_guarded(tmp_path, task, columns=("text",))
    assert (gate.columns, gate.withheld) == (("text",), ("hiv", "messages"))
    for settings in ({"column": "hiv"}, {"owner": "hiv"}, {"column": "other"}):
        with pytest.raises(DataRefused, match="`columns` does not allow the column"):
            load_guarded(tmp_path, task | settings, columns=("text",))
    write(tmp_path, {"a.jsonl": '{"text": "a"}\n["SECRET"]\n'})
    with pytest.raises(DataError, match=r"line 2 holds no object\n"):
        load_guarded(tmp_path, task, **NEVER)


def test_an_invalid_mapping_is_explained_to_the_site_only(tmp_path):
    write(tmp_path, {"ward.csv": ward(), "site.toml": "[columns.hiv]\nknid = 1"})
    with pytest.raises(DataError) as error:
        load_guarded(tmp_path, table())
    assert "hiv" not in error.value.problem
    assert "knid" in error.value.hint


def test_mixed_encodings_are_refused_in_allowed_cells_only(tmp_path):
    write(tmp_path, {"t.csv": b"hiv,town\n\xfc,K\xc3\xb6ln\n", "u.csv": b"hiv,town\npos,K\xc3\xb6ln\nneg,K\xf6ln\n"})
    with guard_data(DataRules(tmp_path, **NEVER)):
        assert read_rows(tmp_path, "t.csv").columns["town"].values.to_list() == ["Köln"]
        with pytest.raises(DataError, match="is partly UTF-8"):
            read_rows(tmp_path, "u.csv")
