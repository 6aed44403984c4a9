from __future__ import annotations

import csv

import polars
import pytest

from quorate.core.errors import RecipeError
from quorate.runs.report.table_file import as_text, as_text_column, write
from quorate.runs.report.target import Target
from tests.runs.report.runs import write_run


@pytest.fixture
def folders(tmp_path):
    return [write_run(tmp_path / name, steps=steps) for name, steps in (("slow_one", 20), ("50% | less", 10))]


def test_latex_is_escaped_and_the_best_is_bold(folders, tmp_path):
    text = write(folders, tmp_path / "results.tex").read_text()
    assert text.startswith("\\begin{tabular}{lrr")
    assert text.endswith("\n\\end{tabular}\n")
    head, first, second = text.splitlines()[1:-1]
    assert head.startswith("run & accuracy & loss & steps & clock")
    assert head.endswith(r" \\ \hline")
    assert first.startswith(r"slow\_one & ")
    assert second.startswith(r"50\% | less & ")
    assert r"\textbf{" in first + second
    assert len({line.replace(r"\&", "").count("&") for line in (head, first, second)}) == 1


def test_markdown_has_a_row_per_run(folders, tmp_path):
    lines = write(folders, tmp_path / "results.md").read_text().splitlines()
    assert lines[0].startswith("| run | accuracy |")
    assert lines[1].startswith("| --- | ---: |")
    assert lines[3].startswith(r"| 50% \| less | ")
    assert len(lines) == 4


def test_csv_has_full_numbers(folders, tmp_path):
    target = Target("accuracy", 0.0)
    with write(folders, tmp_path / "results.csv", target).open(newline="") as file:
        rows = list(csv.DictReader(file))
    assert [row["run"] for row in rows] == ["slow_one", "50% | less"]
    assert float(rows[0]["clock (s)"]) > 0
    assert "sent (B)" in rows[0]


def test_other_formats_are_refused(folders, tmp_path):
    with pytest.raises(RecipeError, match=r"can't be written to `.*results\.xlsx`\nhint: `.*results\.tex`, or \.md or"):
        write(folders, tmp_path / "results.xlsx")


@pytest.mark.parametrize("name", ["=1+1", "+x", "-x", "@x"])
def test_the_name_of_a_run_cannot_inject_a_formula(name, tmp_path):
    text = write([write_run(tmp_path / name, steps=3)], tmp_path / "results.csv").read_text()
    assert list(csv.reader(text.splitlines()))[1][0] == f"'{name}"


def test_negative_number_is_not_escaped_as_a_formula():
    cells, expected = ["-0.85", "-1e-07", "-1+2", "-1\n=2", "=1"], ["-0.85", "-1e-07", "'-1+2", "'-1\n=2", "'=1"]
    assert [as_text(each) for each in cells] == expected
    assert as_text_column(polars.Series([*cells, None])).to_list() == [*expected, None]
