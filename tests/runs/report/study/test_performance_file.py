"""`performance.csv` holds each measure of each design and site."""

from __future__ import annotations

import csv

from quorate.runs.report.study.performance_file import write_performance
from tests.runs.report.study.studies import make_study, write_study_run


def test_withheld_values_are_empty_and_names_cannot_inject_formulas(tmp_path):
    run = write_study_run(tmp_path / "run", make_study(sites=2, name="=x"))
    write_performance(run)
    rows = list(csv.DictReader((run / "performance.csv").read_text().splitlines()))
    assert [(row["design"], row["site"], row["estimate"]) for row in rows if row["measure"] == "auc"] == [
        ("leave_one_site_out", "", "0.8"),
        ("leave_one_site_out", "'=x site 0", "0.7"),
        ("leave_one_site_out", "'=x site 1", ""),
        ("apparent", "", "0.9"),
    ]
    assert [row["note"] for row in rows if row["measure"] == "auc_gain"] == ["can't tell"] * 2
