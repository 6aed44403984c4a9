"""A mean that is rounded to hide a count shows no false decimal."""

import csv

import numpy as np
import pytest

from quorate.runs.report.cohort_files import write_cohort_files
from quorate.runs.report.study.cohort import build_tables
from quorate.statistics.results import Cell, Cohort, CohortColumn, CohortRow, Study
from quorate.statistics.suppression import round_coarsely


@pytest.mark.parametrize("least_step", [0.003, 0.01, 0.04, 0.1, 0.15, 0.3, 0.9])
def test_each_decimal_is_that_of_the_true_value(least_step):
    for values in np.random.default_rng(0).uniform(1, 30, (50, 2)):
        for rounded, true in zip(round_coarsely(*values, least_step), values, strict=True):
            decimals = len(f"{rounded:g}".partition(".")[2])
            assert rounded == round(true, decimals)
            assert 10.0**-decimals >= least_step


def test_a_deviation_is_not_rounded_to_zero():
    assert np.isnan(round_coarsely(8.23, 0.3, 0.15)[1])


def test_the_report_and_the_file_add_no_decimal(tmp_path):
    mean, std = round_coarsely(8.23, 2.4, 0.3)
    row = CohortRow(variable="dose", kind="mean", cells=(Cell(mean=mean, std=std),))
    study = Study(sites={0: "a"}, target="y", cohort=Cohort(columns=(CohortColumn(),), rows=(row,), min_cell=5))
    assert build_tables(study, study.cohort)[0].rows[0].cells[0][0] == "\N{ALMOST EQUAL TO}8 (\N{ALMOST EQUAL TO}2)"
    write_cohort_files(tmp_path, study)
    (written,) = csv.DictReader((tmp_path / "cohort.csv").read_text("utf-8-sig").splitlines())
    assert (written["mean"], written["std"]) == ("8", "2")
