"""Inputs that the default agreement never gives a site with rules need its operator's approval."""

import pytest

from quorate.sites.disclosure.training.sharp_inputs import describe_sharp_inputs, require_reviewed_inputs
from tests.sites.site.ward_site import FEATURES, make_rules
from tests.tasks.tabular.tables import build_recipe

SICK = {"name": "sick", "kind": "category", "categories": ["no", "yes"]}
KNOTS = [{"name": "age", "kind": "number", "center": 50, "scale": 10, "knots": [0, 1]}, SICK]
FEDERATED = {"program": {"name": "federated", "rounds": 1}}


@pytest.mark.parametrize(
    ("keys", "is_sharp"),
    [
        ({"season": 2, "hours": 2, "weekday": True, "reach": 8, "spread": 2}, False),
        ({"knots": [0, 1]}, True),
        ({"holidays": ["12-25"]}, True),
        ({"season": 3}, True),
        ({"hours": "3"}, True),
        ({"reach": 3, "limited": False}, True),
    ],
)
def test_which_inputs_are_sharp(tmp_path, keys, is_sharp):
    recipe = build_recipe(tmp_path, FEDERATED, features=[{"name": "day", "kind": "date", **keys}, SICK])
    assert bool(describe_sharp_inputs(recipe, make_rules())) == is_sharp
    assert not describe_sharp_inputs(recipe, make_rules(min_cell=1))


def test_noise_or_approved_weights_allow_settled_knots(tmp_path):
    noisy = build_recipe(tmp_path, FEDERATED | {"privacy": {"example_clip_norm": 1.0, "example_noise_multiplier": 2.0}})
    for offered in (noisy, build_recipe(tmp_path, FEDERATED).with_task({"weights": "run"})):
        require_reviewed_inputs(offered, offered.with_task({"features": KNOTS}), make_rules())


@pytest.mark.integration
def test_knots_in_a_recipe_wait_for_the_operator(ward):
    id = ward.offer(task=FEATURES.replace("scale = 10.0", "scale = 10.0, knots = [0, 1]"))
    assert not ward.take_part(id, [("train", 0, {})])
    training = ward.site.load(id)
    assert training.state == "asked"
    assert "`knots`" in training.why
    ward.site.decide(id, refuse=False, who="Ann")
    assert ward.take_part(id, [("train", 0, {})])


@pytest.mark.integration
def test_knots_in_the_answer_of_the_agreement_are_refused(ward, monkeypatch):
    from quorate.engines.grpc.questions import Answer

    async def ask(*arguments):
        return Answer(state="settled", task={"features": KNOTS, "l2": 0.01})

    monkeypatch.setattr("quorate.runs.federation.common_task.ask", ask)
    id = ward.offer(task="")
    assert not ward.take_part(id, [("train", 0, {})])
    assert "the server has settled `features` with `knots`" in ward.site.load(id).why
