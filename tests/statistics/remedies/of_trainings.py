"""Remedies of the studies that follow a training by gradients."""

from tests.statistics.remedies.goals import has_validation
from tests.statistics.remedies.trials import ROWS, TRAINING, Remedy, regress

TRAINED = regress("", task={"formula": None, "target": "sick", "predictors": ["age", "dose"]}, **TRAINING)


def list_remedies():
    noisy = regress("sick ~ age", privacy={"noise_multiplier": 1.0, "clip_norm": 1.0})
    trained = TRAINED.change(privacy=noisy.recipe["privacy"])
    yield Remedy("checks: train a model", noisy, trained, _has_no_figures)

    attacked = TRAINED.change(attack={"name": "label_flip"}, study={"describe": True})
    yield Remedy("records: leave out --tune", attacked, TRAINED, has_validation("held_out"))

    divided = TRAINED.change(partition={"name": "dirichlet", "alpha": 5.0})
    held_out = divided.change(program={"held_out": 0.2})
    yield Remedy("federation/study: `held_out = 0.2`", divided, held_out, _has_results_by_site)

    natural = TRAINED.change(partition={"name": "natural"})
    copied = natural.change(task={"test_file": "site-*/test.csv"}, test_rows=ROWS[120:])
    goal = has_validation("held_out")
    yield Remedy("methods: Remove the copies", copied, copied.change(rows=ROWS[:120]), goal)
    for changes in ({"program": {"held_out": 0.2}}, {"task": {"test": 0.2}}):
        yield Remedy("methods: leave out the test data", copied, natural.change(**changes), goal)


def _has_no_figures(trial, study):
    """The training has finished, since there is a study, and no exact sum has left a site."""
    return study.regression is None and study.cohort is None and not study.validations


def _has_results_by_site(trial, study):
    return [bool(each.measures) for each in study.validations[0].by_site.values()] == [True] * 3
