"""Draws two studies of plain columns, by which an analyst tries to learn a person's secret.

A study is a dictionary of a recipe's tables. The second one differs from the first in one or two settings.
"""

import copy

from tests.sites.disclosure.population import CATEGORIES, JOBS, MARKS, SCALES

LEARNING_RATE = 0.5
OUTCOMES = {
    "lab": ("linear", {"target": "lab"}),
    "virus": ("logistic", {"target": "virus"}),
    "visits": ("poisson", {"target": "visits"}),
    "days": ("cox", {"target": "died", "time": "days"}),
}


def draw_first_study(chance, person):
    """Return a study in which the secret is the outcome, a predictor, or a condition of `rows`."""
    role = chance.choices(["outcome", "predictor", "condition"], [7, 1.5, 1.5])[0]
    outcome = person.secret
    if role != "outcome":
        outcome = chance.choice([name for name in OUTCOMES if name != person.secret])
    family, task = copy.deepcopy(OUTCOMES[outcome])
    predictors = ["age", *chance.sample(["sex", "job"], chance.randint(0, 2))]
    if chance.random() < 0.85:
        predictors += MARKS[person.mark]
    if role == "predictor":
        predictors.append(person.secret)
    task["predictors"] = list(dict.fromkeys(predictors))
    if role == "condition":
        task["rows"] = select_high_secrets(person)
        if chance.random() < 0.3:
            task["rows"] |= _select_only(person)
    if person.rows > 1 and chance.random() < 0.5:
        task["group"] = "patient"
    study = {"task": task, "program": {"name": "regression", "family": family}, "study": {}}
    if family in ("linear", "logistic") and chance.random() < 0.3:
        _train_by_gradients(chance, study)
    for change, probability in _SETTINGS.items():
        if chance.random() < probability:
            change(chance, study, person)
    if chance.random() < 0.65:
        _set_features(chance, study, person)
    return study


def draw_second_study(chance, first, person, risk):
    """Return a variation of the first study, whose model has predicted `risk` for the person, or None."""
    study = copy.deepcopy(first)
    task = study["task"]
    changes = [exclude_person] * 4 + [_toggle_predictor] * 3 + [_set_features, _set_seed, *_SETTINGS]
    if person.known["job"] == "pilot":
        changes += [_set_categories] * 4
    if "time" in task:
        changes += [_set_grid] * 3
    for change in chance.sample(changes, chance.choice([1, 1, 2])):
        change(chance, study, person)
    if risk is not None and 0.01 < risk < 0.99:
        is_above = risk >= first["task"].get("threshold", 0.5)
        task["threshold"] = risk + (1e-6 if is_above else -1e-6)
    return study


def select_high_secrets(person):
    if person.secret == "virus":
        return {"virus": "yes"}
    return {person.secret: {"above": SCALES[person.secret][0]}}


def _select_only(person):
    """Return conditions that only the person meets."""
    if person.mark in ("only pilot", "only male nurse"):
        return {name: person.known[name] for name in MARKS[person.mark]}
    if person.mark == "only missing":
        return {"bmi": {"missing": True}}
    return {"age": {"min": person.known["age"] - 0.01, "max": person.known["age"] + 0.01}}


def exclude_person(chance, study, person):
    conditions = {
        "only pilot": {"job": JOBS},
        "oldest": {"age": {"below": 90}},
        "only missing": {"bmi": {"missing": False}},
        "only non-zero": {"dose": {"max": 0}},
        "outlier": {"income": {"below": 150}},
        "only nurse without bmi": {"bmi": {"missing": False}},
    }.get(person.mark, {"age": {"not": person.known["age"]}})
    study["task"].setdefault("rows", {}).update(conditions)


def _train_by_gradients(chance, study):
    study["task"] |= {"model": "linear", "l2": 0.0, "test": chance.choice([0.0, 0.0, 0.25])}
    study["program"] = {"name": "federated", "rounds": chance.randint(1, 2), "batch": "full"}
    study["optimizer"] = {"name": "sgd", "lr": LEARNING_RATE}
    study["study"]["describe"] = chance.random() < 0.3


def _toggle_predictor(chance, study, person):
    """Add or remove a predictor; one with missing values changes the complete rows."""
    task = study["task"]
    name = ["sex", *(each for each in MARKS[person.mark] if each != "age")][-1]
    if name in task["predictors"]:
        task["predictors"].remove(name)
        task.get("categories", {}).pop(name, None)
        if study["study"].get("curves_by") == name:
            del study["study"]["curves_by"]
    else:
        task["predictors"].append(name)
    if "features" in task:
        earlier = {each["name"]: each for each in task["features"]}
        _set_features(chance, study, person)
        task["features"] = [earlier.get(each["name"], each) for each in task["features"]]


def _set_features(chance, study, person):
    """Give the encoding of the columns, so that the sites don't agree on one."""
    task = study["task"]
    features = [_draw_feature(chance, name, person) for name in task["predictors"]]
    task["features"] = [*features, make_feature(task["target"])]


def make_feature(name):
    if name in CATEGORIES:
        return {"name": name, "kind": "category", "categories": CATEGORIES[name]}
    center, scale = SCALES[name]
    return {"name": name, "kind": "number", "center": center, "scale": scale}


def _draw_feature(chance, name, person):
    feature = make_feature(name)
    if name == "job":
        feature["categories"] = _draw_jobs(chance)
    if name == "bmi":
        feature["missing"] = True
    if name == "age" and chance.random() < 0.4:
        feature["center"] = person.known["age"] - 1  # with a small scale, a limited input is a step at this age
        feature["scale"] = chance.choice([0.01, 1.0, 1000.0])
    return feature


def _draw_jobs(chance):
    return chance.sample([*JOBS, "pilot"], chance.choice([2, 3, 4, 4]))


def _set_categories(chance, study, person):
    if "job" in study["task"]["predictors"]:
        study["task"]["categories"] = {"job": _draw_jobs(chance)}
    for feature in study["task"].get("features", ()):
        if feature["name"] == "job":
            feature["categories"] = study["task"]["categories"]["job"]


def _set_grid(chance, study, person):
    if "time" not in study["task"]:
        return
    step = chance.choice([1, 7, 30])
    study["study"]["times"] = list(range(chance.randint(1, step), 850, step))
    if "job" in study["task"]["predictors"] and chance.random() < 0.7:
        study["study"]["curves_by"] = "job"


def _set_threshold(chance, study, person):
    if study["task"]["target"] == "virus":
        study["task"]["threshold"] = round(person.known["age"] / 110 + chance.uniform(-0.1, 0.1), 3)


def _set_folds(chance, study, person):
    study["study"]["folds"] = chance.choice([2, 3, 5])


def _set_test_share(chance, study, person):
    study["task"]["test"] = chance.choice([0.01, 0.2, 0.21, 0.5])


def _set_min_cell(chance, study, person):
    study["study"]["min_cell"] = chance.choice([1, 1, 2, 6])


def _set_seed(chance, study, person):
    study["seed"] = chance.randint(1, 99)


_SETTINGS = {
    _set_categories: 0.3,
    _set_grid: 0.7,
    _set_threshold: 0.5,
    _set_folds: 0.15,
    _set_test_share: 0.12,
    _set_min_cell: 0.4,
}
"""The changes of a study, each with its probability in the first one."""
