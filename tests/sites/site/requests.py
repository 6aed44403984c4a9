"""Recipes for a table, and sites that decide on them without reading any data."""

from functools import cache
from pathlib import Path

from quorate.runs.recipe.recipe import parse
from quorate.sites.home.site import Site, Training

TABLE = 'task = {name = "table", file = "ward.csv", target = "sick"}'
TRAINING = 'optimizer = {name = "sgd", lr = 0.1}\nprogram.name = "federated"\nprogram.rounds = 2'
REGRESSION = 'program.name = "regression"'
TRUE_ROWS = "study.true_rows = true"
LOCAL_NOISE = 'privacy = {clip_norm = 1.0, noise = "local", noise_multiplier = 4.0}'


@cache
def make_recipe(more="", program=TRAINING, task=TABLE):
    return parse("\n".join(["workers = 3", task, program, more]), "study", Path())


def make_planned_recipe():
    plan = 'plan = {name = "p", file = "ward.csv", outcomes = ["sick"], terms = ["age"]}'
    return make_recipe(plan, REGRESSION, 'task = {name = "table", formula = "sick ~ age"}')


def offer(home, text="seed = 0", **record):
    """Return the site in a folder, and a new training that waits for its operator."""
    site = Site(home)
    site.create()
    training = Training(id=f"{len(site.trainings()):016x}", name="study", **{"state": "asked"} | record)
    site.recipe(training.id).write_text(text)
    site.save(training)
    return site, training
