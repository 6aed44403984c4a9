"""A `site.toml` holds for all tables in its folder and below it."""

import pytest
import torch

from quorate.core.errors import DataError
from quorate.tasks.columns.tables import read_rows
from quorate.tasks.table import table
from tests.tasks.data_gate.sites import names_of, ward, write
from tests.tasks.language.whole_documents import read_documents


def test_the_nearest_file_decides_each_column(tmp_path):
    outer = "[columns.a]\nfactor = 2\n[columns.b]\nfactor = 2\n[columns.c]\nfactor = 2"
    inner = '[columns.b]\nfactor = 3\n[columns.d]\nfrom = "c"'
    write(tmp_path, {"site.toml": outer, "x/site.toml": inner, "x/y/t.csv": "a,b,c\n1,1,1\n"})
    columns = read_rows(tmp_path, "x/y/t.csv").columns
    assert {name: each.values[0] for name, each in columns.items()} == {"a": 2, "b": 3, "d": 1}


def test_described_column_may_belong_to_another_table(tmp_path):
    write(tmp_path, {"site.toml": "[columns.dose]\nfactor = 2", "ward.csv": ward()})
    with pytest.raises(DataError, match="no column `dose`"):
        read_rows(tmp_path, "ward.csv")
    write(tmp_path, {"drugs/t.csv": "dose,x\n4,1\n"})
    assert read_rows(tmp_path, "ward.csv").notes == ["ward.csv: has no column `dose`, which site.toml describes"]
    assert read_rows(tmp_path, "drugs/t.csv").columns["dose"].values.to_list() == [8]


def test_the_file_beside_a_table_holds_for_training_and_for_new_rows(tmp_path):
    mapping = '[columns.age]\nfactor = 0.001\n[columns.hiv]\nkind = "ignore"'
    write(tmp_path, {"data/study/t.csv": ward(), "data/study/site.toml": mapping, "new.csv": ward()})
    task = table(
        file="st*/t.csv", test_file="study/t.csv", target="sick", recipe_folder=tmp_path, data=tmp_path / "data"
    )
    assert names_of(task) == ["age", "sick"]
    assert 0.03 < task.settled["features"][0]["center"] < 0.07
    assert torch.equal(task.read_rows(tmp_path / "new.csv").x, task.train.x)


def test_the_file_of_the_data_folder_holds_for_a_language_models_table(tmp_path):
    write(tmp_path, {"site.toml": '[columns.text]\nfrom = "Brief"', "a/t[1].csv": "Brief,n\nhello,1\n"})
    assert [each.content for each in read_documents(tmp_path, "a/t*.csv", "text", "")[0]] == ["hello"]
