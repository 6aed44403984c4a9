"""Recipes within and outside their analysis plan."""

from pathlib import Path

import pytest
import tomli_w

from quorate.core.errors import RecipeError
from quorate.runs.recipe import recipe as recipes
from quorate.runs.recipe.plans import find_plan
from quorate.sites.queue.entries import Queue
from quorate.tasks.disclosure.tables.plan import read_plan

PLAN = {
    "name": "trial: part 1",
    "file": "table.csv",
    "rows": {"age": {"min": 18}, "ward": "east"},
    "outcomes": ["sick", "Surv(days, died)"],
    "terms": ["rcs(age, knots=[40, 60, 80])", "arm * sex", "C(stage)"],
    "subgroups": ["sex"],
    "risk_at": [365],
    "folds": 5,
}


def build_tables(task=(), **tables):
    task = {"name": "table", "formula": "Surv(days, died) ~ age + sex:arm", **dict(task)}
    return {"plan": PLAN, "task": task, "program": {"name": "regression"}, **tables}


def test_study_has_the_complete_rows_of_its_plan_also_when_it_is_stored():
    first = recipes.resolve(build_tables(study={"risk_at": [365]}), "study", Path())
    stored = recipes.parse(first.to_toml(), "study", Path())
    assert list(stored.tables["task"]["rows"]) == ["age", "ward", "sick", "died", "days", "arm", "sex", "stage"]
    assert find_plan(stored).id == read_plan(PLAN).id
    assert recipes.parse_tables(stored.to_toml(), "") == recipes.parse_tables(first.to_toml(), "")


def test_hash_ignores_spaces_and_defaults_but_not_the_order_of_criteria():
    id = read_plan(PLAN).id
    assert read_plan(PLAN | {"outcomes": ["sick", "Surv(days,died)"], "outputs": ["curves", "cohort"]}).id == id
    assert read_plan(PLAN | {"rows": dict(reversed(PLAN["rows"].items()))}).id != id


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"task": {"formula": "died ~ age"}}, "the outcome `died`"),
        ({"task": {"formula": "sick ~ age:sex"}}, "the term `age:sex`"),
        ({"task": {"formula": "sick ~ rcs(age, knots=[40, 61, 80])"}}, "with these knots"),
        ({"task": {"formula": "sick ~ sex + offset(age)"}}, "the term `offset"),
        ({"task": {"formula": "sick ~ stage"}}, r"has `C\(stage\)`"),
        ({"task": {"rows": {"age": {"min": 19}}}}, "`rows`"),
        ({"task": {"test": 0.1}}, "`test`"),
        ({"task": {"event": 0}}, "`event`"),
        ({"task": {"group": "ward"}}, "`group`"),
        ({"task": {"categories": {"arm": ["a"]}}}, "`categories`"),
        ({"task": {"test_file": "other.csv"}}, "`test_file`"),
        ({"task": {"site": "other.toml"}}, "`site`"),
        ({"task": {"subgroup": {"arm": "a"}}}, "subgroups by `arm`"),
        ({"task": {"subgroup": {"sex": "f"}}}, "single value"),
        ({"task": {"subgroup": {"sex": "f"}, "formula": "sick ~ age"}, "study": {"describe": True}}, "`describe`"),
        (
            {"task": {"subgroup": {"sex": "f"}, "formula": "Surv(days, died) ~ age"}, "study": {"risk_at": [365]}},
            "in a subgroup can't have `risk_at`",
        ),
        ({"task": {"formula": "sick ~ agee"}}, "did you mean `age`"),
        ({"seed": 1}, "`seed`"),
        ({"partition": {"name": "iid"}}, "`partition`"),
        ({"study": {"min_cell": 6}}, "`min_cell`"),
        ({"study": {"risk_at": [366]}}, "risk_at"),
        ({"study": {"folds": 5}}, "but its first"),
        ({"study": {"medians": True}}, "the output `medians`"),
        ({"study": {"curves_by": "ward"}}, "the column `ward`"),
        ({"federation": {"purpose": "marketing"}}, "`purpose`"),
        ({"program": {"name": "federated"}}, "for regressions"),
        ({"plan": PLAN | {"subgroups": ["I(age > 60)", "I(age > 61)"]}}, "twice"),
        ({"plan": PLAN | {"terms": ["age) * (sex"]}}, "not valid"),
        ({"plan": PLAN | {"terms": ["age + sick"]}}, "is an outcome"),
        ({"plan": "absent.toml"}, "there is no plan"),
    ],
)
def test_study_outside_its_plan_is_refused(changes, text):
    with pytest.raises(RecipeError, match=text):
        recipes.resolve(build_tables(**changes), "study", Path())


def test_queue_keeps_the_content_of_a_shared_plan(tmp_path):
    (tmp_path / "plan.toml").write_text(tomli_w.dumps({"plan": PLAN}))
    (tmp_path / "study.toml").write_text(tomli_w.dumps(build_tables(plan="plan.toml")))
    (tmp_path / "queue").mkdir()
    Queue(tmp_path / "queue").submit(tmp_path / "study.toml")
    queued = recipes.load(tmp_path / "queue" / "study.toml")
    assert find_plan(queued).id == find_plan(recipes.load(tmp_path / "study.toml")).id
