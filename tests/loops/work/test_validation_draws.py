"""A validation draws the same numbers on all ranks, and a training batch different ones, also before `train()`."""

from __future__ import annotations

import random
import sys
from textwrap import dedent

import pytest
import torch

import quorate
from tests.loops.work.stand_ins import Worker, run_script

FUNCTIONS = """
def draw():
    return torch.rand(()).item()
def validate():
    validations.append(draw())
    model(torch.ones(1))
def evaluate():
    model.eval()
    with torch.no_grad():
        validate()
def train_on(batch):
    batches.append(batch)
    step()
"""
SCRIPTS = {
    "a batch after the branch": """
        for index in split(range(30)):
            if index % 10 == 0:
                model.eval()
                validate()
            batch = draw()
            model.train()
            train_on(batch)
    """,
    "functions that validate and train": """
        def train():
            batch = draw()
            model.train()
            train_on(batch)
        for index in split(range(30)):
            if index % 10 == 0:
                evaluate()
            train()
    """,
    "a validation without random numbers": """
        for index in split(range(30)):
            if index % 10 == 0:
                model.eval()
                validations.append(model(torch.ones(1)).shape)
            batch = draw()
            model.train()
            train_on(batch)
    """,
    "the next batch within the branch": """
        batch = draw()
        for index in split(range(30)):
            train_on(batch)
            batch = draw()
            if index % 10 == 0:
                evaluate()
                offset = draw()
                batch = offset + 1
                validate()
                model.train()
    """,
    "an order at the start of each epoch": """
        for epoch in range(3):
            order = torch.rand(10).tolist()
            model.train()
            for index in split(range(10)):
                train_on(order[index])
            evaluate()
    """,
    "an order right after the validation": """
        order = list(range(1000))
        for epoch in range(3):
            if epoch:
                evaluate()
                random.shuffle(order)
                model.train()
            else:
                random.shuffle(order)
            for index in split(range(10)):
                train_on(order[index])
    """,
    "several validations before train()": """
        for index in split(range(30)):
            if index % 10 == 0:
                evaluate()
                for _ in range(2):
                    batch = draw()
                    with torch.no_grad():
                        model(torch.ones(1))
                    validations.append(batch)
                batch = draw()
                validations.append(batch)
            if index % 20 == 0:
                validate()
            model.train()
            batch = draw()
            train_on(batch)
    """,
    "a branch that only sets the mode": """
        for epoch in range(3):
            for phase in ("train", "validation"):
                if phase == "train":
                    model.train()
                else:
                    model.eval()
                if phase == "train":
                    for index in split(range(10)):
                        train_on(draw())
                offset = 0
                if phase != "train":
                    validate()
    """,
}


def run(text, rank):
    worker = Worker(gain=2)
    torch.manual_seed(rank)
    random.seed(rank)

    def step():
        worker._script.between_passes.close()
        worker.step()

    names = {"torch": torch, "random": random, "split": quorate.split_work, "model": worker.model, "step": step}
    names |= {"validations": [], "batches": []}
    with worker.open():
        run_script(FUNCTIONS + dedent(text), names)
        worker._script.between_passes.close()
    assert sys.gettrace() is None
    return names["validations"], names["batches"], [each for each in worker.link.warnings if "draws random" in each]


@pytest.mark.parametrize("name", SCRIPTS)
def test_validations_are_equal_and_all_training_batches_differ(name):
    validations, batches, warnings = run(SCRIPTS[name], 0)
    other_validations, other_batches, _ = run(SCRIPTS[name], 1)
    assert validations
    assert validations == other_validations
    assert all(own != other for own, other in zip(batches, other_batches, strict=True))
    assert not warnings or name == "several validations before train()"


HIDDEN_DRAW = """
    state = {{"batch": draw()}}
    def prepare():
        state["batch"] = draw()
    for index in split(range(30)):
        if index % 10 == 0:
            evaluate()
            {first}
            {second}
        train_on(state["batch"])
"""


@pytest.mark.parametrize("last", ["model.train()", "pass"])
def test_a_draw_in_a_function_after_the_validation_gets_a_warning_with_its_line(last):
    text = HIDDEN_DRAW.format(first="prepare()", second=last)
    line = (FUNCTIONS + dedent(text)).lstrip().splitlines().index("        prepare()") + 1
    (warning,) = run(text, 0)[2]
    assert warning.startswith(f"line {line} draws random numbers")


def test_following_that_warning_ends_it_and_gives_different_batches():
    text = HIDDEN_DRAW.format(first="model.train()", second="prepare()")
    _, batches, warnings = run(text, 0)
    assert not warnings
    assert set(batches).isdisjoint(run(text, 1)[1])


def test_sampling_from_the_model_gets_no_warning():
    text = """
        for index in split(range(30)):
            if index % 10 == 0:
                model.eval()
                for _ in range(3):
                    model(torch.ones(1))
                    validations.append(draw())
                model.train()
            train_on(draw())
    """
    assert not run(text, 0)[2]
