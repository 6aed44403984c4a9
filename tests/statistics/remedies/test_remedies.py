"""Each remedy that a study prints is followed literally, and gives what was withheld."""

import pytest

from tests.statistics.remedies import of_fits, of_results, of_screening, of_settings, of_sites, of_trainings
from tests.statistics.remedies.goals import estimates
from tests.statistics.remedies.source import is_printed, list_remedies
from tests.statistics.remedies.trials import regress

CLAUSES = list_remedies()
MODULES = (of_settings, of_fits, of_results, of_screening, of_sites, of_trainings)
REMEDIES = [each for module in MODULES for each in module.list_remedies()]
OF_WHOLE_STUDIES = (
    "checks/",
    "grouped_rows:",
    "omissions: `min_cell",
    "fit: lower",
    "notes: Choose fewer",
    "notes: Include more",
    "study_rules:",
)
"""The remedies that concern the checks of the data or a validation, which the other trials skip."""


def find_clauses(source):
    """Return the clauses of the package that a `Remedy.source` names."""
    file, words = source.split(": ", 1)
    return [(path, text) for path, text in CLAUSES if f"/{path}".endswith(f"/{file}.py") and words in f"{text}$"]


def test_each_remedy_of_the_source_has_a_test():
    followed = {clause for remedy in REMEDIES for clause in find_clauses(remedy.source)}
    assert [each for each in CLAUSES if each not in followed] == []


@pytest.mark.slow
@pytest.mark.parametrize("remedy", REMEDIES, ids=lambda each: each.source)
def test_a_remedy_gives_the_withheld_result(tmp_path, remedy):
    is_whole = remedy.source.startswith(OF_WHOLE_STUDIES)
    before = remedy.before.run(tmp_path / "before", is_whole)
    printed = before.text
    if before.study is not None:  # the report has these below its tables
        printed += " ".join(
            [*before.study.notes, *(text for each in before.study.validations for text in each.warnings)]
        )
    if before.study is not None and before.study.cohort is not None:
        printed += " ".join([*before.study.cohort.notes, *(each.note for each in before.study.survival)])
    clauses = find_clauses(remedy.source)
    assert clauses
    assert all(is_printed(text, printed) for _, text in clauses), printed
    assert remedy.says in before.text, before.text
    assert before.study is None or not remedy.goal(remedy.before, before.study), "the result was not withheld"

    trial = remedy.after(remedy.before, before.text) if callable(remedy.after) else remedy.after
    after = trial.run(tmp_path / "after", is_whole)
    assert after.study is not None, after.text
    assert remedy.goal(trial, after.study), after.text


@pytest.mark.slow
@pytest.mark.parametrize("person", [None, "key"])
@pytest.mark.parametrize("rules", [None, {}], ids=["simulated", "with rules"])
def test_overdispersed_counts_get_robust_errors(tmp_path, person, rules):
    trial = regress("visits ~ age + offset(log(dose))", program={"family": "poisson"}, rules=rules)
    trial = trial.plan(person=person) if person else trial
    result = trial.run(tmp_path)
    assert estimates(is_robust=True)(trial, result.study)


@pytest.mark.integration
@pytest.mark.parametrize("formula", ["cost ~ age", "sick ~ age"])
def test_other_families_get_robust_errors_only_on_request(tmp_path, formula):
    usual = regress(formula, study={"unadjusted": True}).plan(person="key", outputs=["cohort", "unadjusted"])
    assert estimates()(usual, usual.run(tmp_path / "usual").study)
    robust = usual.change(program={"robust": True})
    study = robust.run(tmp_path / "robust").study
    assert estimates(is_robust=True)(robust, study)
    assert study.regression.unadjusted[0].std_error == pytest.approx(study.regression.coefficients[1].std_error)


@pytest.mark.integration
def test_a_study_that_withholds_nothing_has_no_warning(tmp_path):
    assert regress("sick ~ age + ward").run(tmp_path, is_whole=True).text == ""
