"""What the report shows of a study."""

from __future__ import annotations

import re
from base64 import b64decode
from html import unescape
from xml.etree import ElementTree

import pytest

from quorate.core.errors import DataError
from quorate.runs.report.page import write_report
from quorate.runs.result import Run
from quorate.statistics.results import Coefficient
from tests.runs.report.study.studies import make_study, term, write_study_run

pytestmark = pytest.mark.integration


def report(folder, study, **facts):
    return write_report([write_study_run(folder / "run", study, **facts)], folder / "page.html").read_text()


def text_of(page):
    return " ".join(unescape(re.sub(r"<[^>]*>", " ", re.sub("</?code>", "", page[page.index("<main>") :]))).split())


def without_figures(sites=4, **parts):
    """Return a study with no figures but those of `parts`, because each takes a tenth of a second."""
    return make_study(sites).model_copy(update={"survival": (), "regression": None, "validations": ()} | parts)


def with_terms(*coefficients, family="logistic"):
    changes = {"coefficients": coefficients, "family": family}
    return without_figures(regression=make_study().regression.model_copy(update=changes))


@pytest.fixture(scope="module")
def page(tmp_path_factory):
    return report(tmp_path_factory.mktemp("study"), make_study(), readers={"server": "sums of `x`"})


def test_the_study_is_the_report_of_a_regression(page):
    assert re.findall("<h2>(.*?)</h2>", page) == [
        *("Summary", "Cohort", "Kaplan-Meier curves", "Odds ratios", "How well does the model predict?"),
        *("Leave-one-site-out validation", "Apparent performance (optimistic)"),
        *("Is federating worth it for this site?", "Methods", "Who could read what", "The run"),
    ]
    assert len(page) < 200_000
    assert "`" not in page


def test_warnings_come_before_results(page):
    text = text_of(page)
    assert text.index("x separates the outcomes.") < text.index("4 sites took part, with 1,200 rows.")
    assert "the AUC was 0.800 (95% CI 0.760 to 0.840). Among the 3 sites that report it, it ranged from 0.700" in text


def test_warnings_on_the_data_are_in_the_summary(tmp_path):
    text = text_of(report(tmp_path, with_terms(), data_warnings=["`id` repeats"]))
    assert "Read this first id repeats. x separates" in text


def test_the_coarse_curve_of_all_rows_is_not_drawn_beside_those_of_groups(tmp_path):
    study = make_study()
    curves = tuple(study.survival[0].model_copy(update={"label": label}) for label in ("everybody", "arm A", "arm B"))
    text = text_of(report(tmp_path, without_figures(survival=curves)))
    assert "Number at risk arm A 1,200 900 450 † arm B" in text
    assert "everybody" not in text


def test_hundreds_of_sites_are_left_to_the_csv_file(tmp_path):
    text = text_of(report(tmp_path, without_figures(101, cohort=None, validations=make_study(101).validations[1:])))
    assert "The metrics of the 101 sites are in performance.csv." in text
    assert "x site 50" not in text


def test_the_cohort_has_means_counts_and_marks_for_withheld_cells(page):
    text = text_of(page)
    assert (
        "All n = 1,200 x: x n = 300 age x mg, mean (SD) ≈53.5 (≈9.4) ≈53.5 (≈9.4) sex x n (%) x 726 (60.5%) †" in text
    )
    assert "† Withheld to protect groups of fewer than 5 people" in text


def test_ratios_have_units_references_and_notes(page):
    text = text_of(page)
    assert (
        "age x per 1 mg 1.030 (1.010 to 1.050) 0.003 x female x 1 (reference) male x 4.00 (2.70 to 5.92) <0.001" in text
    )
    assert "not estimable ‡" in text
    assert "‡ twice x: collinear with x." in text


def test_a_linear_regression_has_coefficients_instead_of_ratios(tmp_path):
    found = Coefficient(term="a", variable="a", estimate=-1300.4, lower=-1500.2, upper=-1100.6, p_value=0.5)
    text = text_of(report(tmp_path, with_terms(found, family="linear")))
    assert "a per unit -1,300 (-1,500 to -1,100) 0.50" in text.replace("\N{MINUS SIGN}", "-")


def test_an_interval_beyond_all_floats_is_cut_with_an_arrow(tmp_path):
    text = text_of(report(tmp_path, with_terms(term("a", 1e9, 5000.0, "b", "c"))))
    assert "to ∞)" in text
    assert "An arrow marks" in text


def test_each_figure_can_be_saved_as_a_valid_file(tmp_path):
    page = report(tmp_path, make_study(name="<a&\x07\ufffe"))
    files = dict(re.findall(r'download="(.*?)" href="data:image/svg\+xml;base64,(.*?)"', page))
    texts = {name: list(ElementTree.fromstring(b64decode(each)).itertext()) for name, each in files.items()}
    assert len(texts) == 8
    assert "4.00 (2.70 to 5.92)" in texts["odds-ratios.svg"]
    assert {"Number at risk", "1,200", "450", "†"} <= set(texts["kaplan-meier-curves.svg"])


def test_many_sites_are_divided_among_tables_that_fit_a_page(tmp_path):
    page = report(tmp_path, make_study(sites=30))
    assert max(head.count("<th ") for head in re.findall("<thead>.*?</thead>", page)) == 6
    assert all(f"x site {site} <small>n = 300" in page for site in range(30))


def test_a_trained_model_keeps_its_curves(tmp_path):
    page = report(tmp_path, without_figures(), program="federated", workload="federated")
    assert page.index("<h2>Cohort") < page.index("<h2>Learning curves")


@pytest.mark.parametrize("content", ["{", '{"sites": 3}', '{"version": 2}'])
def test_a_damaged_file_is_named(content, tmp_path):
    run = write_study_run(tmp_path / "run", make_study())
    (run / "study.json").write_text(content)
    with pytest.raises(DataError, match=r"study.json` is damaged"):
        write_report([run], tmp_path / "page.html")


def test_python_and_notebooks_have_the_study(tmp_path):
    run = Run(write_study_run(tmp_path / "run", make_study(name="<i>")))
    assert run.study == make_study(name="<i>")
    assert "4.00 (2.70 to 5.92)" in run._repr_html_()
    assert "<i>" not in run._repr_html_()
    assert Run(tmp_path).study is None


def test_an_unreadable_ratio_is_given_per_power_of_ten(tmp_path):
    shown = text_of(report(tmp_path, with_terms(term("income", 1.65**1e-5, 1e-6))))
    assert "income per 100,000 units 1.65 (1.36 to 2.01)" in shown  # 1.65 times exp(-0.196) and exp(0.196)
