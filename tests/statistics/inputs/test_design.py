"""The family follows from the target, and settings that don't fit the columns are refused."""

import numpy as np
import pytest

from quorate.core.errors import RecipeError
from quorate.statistics.inputs.design import RegressionSettings, build_design
from quorate.statistics.regression.summary import describe_model
from quorate.tasks.records import Records, Schema, Variable

PREDICTORS = (Variable("age"), Variable("ward", ("1", "2")))
NUMBER, BINARY = Schema(PREDICTORS, Variable("y")), Schema(PREDICTORS, Variable("y", ("no", "yes")), 1)
COUNT = Schema(PREDICTORS, Variable("y"), time=Variable("days"))
SURVIVAL = Schema(PREDICTORS, BINARY.target, 1, Variable("days"))
GRADES = Schema(PREDICTORS, Variable("y", ("0", "1", "2")))


def test_the_family_follows_from_the_target_and_the_time():
    found = [build_design(each, RegressionSettings(), 3).family for each in (NUMBER, BINARY, COUNT, SURVIVAL)]
    assert found == ["linear", "logistic", "poisson", "cox"]


@pytest.mark.parametrize(
    ("schema", "settings", "says"),
    [
        (GRADES, {}, "`y` has 3 classes"),
        (Schema(PREDICTORS, Variable("y", ("a", "b", "c"))), {"family": "linear"}, "`y` has 3 classes"),
        (NUMBER, {"family": "logistic"}, "needs a target with two classes"),
        (BINARY, {"family": "cox"}, "needs the time"),
        (SURVIVAL, {"family": "logistic"}, "has no use for the task's `time`"),
        (SURVIVAL, {"site_effects": True}, "baseline hazard of its own"),
        (BINARY, {"ties": "breslow"}, "a setting of Cox regression"),
        (BINARY, {"reference": {"wart": 1}}, "`wart`, which is not a predictor"),
        (BINARY, {"reference": {"age": 1}}, "holds numbers"),
        (BINARY, {"reference": {"site": "north"}, "site_effects": True}, "invited first"),
        (BINARY, {"reference": {"ward": 3}}, "has no category `3`"),
        (BINARY, {"ridge": float("nan")}, "`ridge` must be"),
        (BINARY, {"max_rounds": 1}, "`max_rounds` must be"),
        (Schema(tuple(Variable(f"x{each}") for each in range(200)), NUMBER.target), {}, "201 terms"),
    ],
)
def test_settings_that_do_not_fit_are_refused(schema, settings, says):
    with pytest.raises(RecipeError, match=says):
        build_design(schema, RegressionSettings(**settings), 3)


@pytest.mark.parametrize("family", ["linear", "poisson"])
@pytest.mark.parametrize(("codes", "event", "expected"), [(("1", "2"), 1, [0, 1, 1]), (("0", "1"), 0, [1, 0, 0])])
def test_the_event_counts_as_one_whatever_its_code(family, codes, event, expected):
    design = build_design(Schema(PREDICTORS, Variable("y", codes), event), RegressionSettings(family), 3)
    records = Records(np.zeros((3, 2)), np.array([0.0, 1.0, 1.0]), np.ones(3), np.arange(3), np.arange(3))
    assert design.read_outcome(records).tolist() == expected
    assert describe_model(design).endswith(f"`y` = `{codes[event]}`")
