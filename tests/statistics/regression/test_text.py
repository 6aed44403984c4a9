"""The console's table of coefficients can be read, whatever the columns' units."""

from quorate.statistics.regression.text import describe
from quorate.statistics.results import Coefficient
from tests.runs.report.study.studies import make_study


def list_lines(family, estimate, error, p_value=0.5, first=2):
    interval = {"lower": estimate - 2 * error, "upper": estimate + 2 * error}
    term = Coefficient(term="x", variable="x", estimate=estimate, std_error=error, p_value=p_value, **interval)
    regression = make_study().regression.model_copy(update={"family": family, "coefficients": (term,), "warnings": ()})
    return [" ".join(each.split()) for each in describe(regression)[first:]]


def test_an_unreadable_ratio_is_given_per_power_of_ten():
    assert list_lines("cox", 5e-7, 1e-7) == ["x 1.65 1.35 to 2.01 0.500 per 1e+06 units"]  # exp of 0.5, 0.3 and 0.7
    assert list_lines("logistic", 500.0, 100.0) == ["x 1.65 1.35 to 2.01 0.500 per 0.001 units"]


def test_the_ends_of_a_narrow_interval_differ():
    assert list_lines("linear", 1000.0, 0.001) == ["x 1000 999.998 to 1000.002 0.500"]


def test_the_intervals_of_ridge_are_not_passed_off_as_confidence_intervals():
    assert "not confidence intervals" in list_lines("linear", 1.0, 0.1, p_value=None, first=1)[0]
