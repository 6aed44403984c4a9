"""What the results of an evaluation say about the regression that it has scored."""

from types import SimpleNamespace

import pytest
import tomli_w

from quorate.core.files import write_json
from quorate.runs import run_folder
from quorate.runs.federation import evaluation_results
from quorate.statistics.results import Estimate, Performance, Study, Validation, read_study

ADULTS = {"age": {"min": 18}}


@pytest.fixture
def record(tmp_path, monkeypatch):
    """A function that records the evaluation of a fit to 100 rows, and returns the stored study."""
    monkeypatch.setattr(evaluation_results, "add_task_warnings", lambda study, recipe: study)
    apparent = {name: {"value": 0.25} for name in ("brier", "rmse", "concordance", "accuracy")}
    fit = {"rows": 100, "validations": {"apparent": apparent}}
    write_json(tmp_path / "run.json", dict.fromkeys(run_folder._NEEDED) | {"regression": fit})

    def record_study(rows=100, fitted=(), task=(), **values):
        (tmp_path / "recipe.toml").write_text(tomli_w.dumps({"task": dict(fitted)}))
        program = SimpleNamespace(keywords={"split": "test"})
        recipe = SimpleNamespace(
            folder=tmp_path.parent, program=program, tables={"task": {"weights": tmp_path.name, **dict(task)}}
        )
        run = SimpleNamespace(recipe=recipe, where=tmp_path, facts={"engine": "federation"})
        pooled = Performance(rows=rows, measures={name: Estimate(value=each) for name, each in values.items()})
        validation = Validation(design="external", pooled=pooled, warnings=("earlier",))
        evaluation_results.record_evaluation(run, Study(sites={}, target="y", validations=(validation,)), {})
        return read_study(tmp_path)

    return record_study


@pytest.mark.parametrize(
    ("found", "is_same"),
    [
        ({"brier": 0.250001}, True),
        ({"rmse": 0.25}, True),
        ({"concordance": 0.25}, True),
        ({"brier": 0.25001}, False),
        ({"brier": 0.25, "rows": 101}, False),
        ({"accuracy": 0.25}, False),
    ],
)
def test_the_rows_of_the_fit_are_recognised_by_their_number_and_metric(record, found, is_same):
    *added, earlier = record(**found).validations[0].warnings
    assert any("no external validation" in each for each in added) == is_same
    assert earlier == "earlier"


@pytest.mark.parametrize(
    ("fitted", "task", "named"),
    [
        ({"rows": ADULTS}, {}, ["rows"]),
        ({"rows": ADULTS}, {"rows": ADULTS}, []),
        ({"rows": {"age": {"missing": False}}, "subgroup": {"sex": "f"}}, {}, ["subgroup"]),
    ],
)
def test_a_selection_that_only_the_fit_has_made_is_named(record, fitted, task, named):
    *added, _ = record(fitted=fitted, task=task).validations[0].warnings
    assert [each.split("`")[1] for each in added] == named


def test_the_scope_names_the_complete_cases_and_the_formula(record):
    (scope,) = record(task={"regression": {"family": "linear"}, "formula": "y ~ age"}).notes
    assert "on the complete cases among their test data" in scope
    assert "`y ~ age`" in scope
