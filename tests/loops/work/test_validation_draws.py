"""A validation draws the same numbers on all ranks, and a training batch different ones, also before `train()`."""

from __future__ import annotations

import random
from contextlib import ExitStack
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
                validate()
                batch = draw()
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
            model.train()
            batch = draw()
            train_on(batch)
    """,
    "a draw in a function after the validation": """
        state = {"batch": draw()}
        def prepare():
            state["batch"] = draw()
        for index in split(range(30)):
            if index % 10 == 0:
                evaluate()
            prepare()
            model.train()
            train_on(state["batch"])
    """,
    "sampling from the model": """
        for index in split(range(30)):
            if index % 10 == 0:
                model.eval()
                for _ in range(3):
                    validations.append(draw())
                    model(torch.ones(1))
                model.train()
            train_on(draw())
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
    with worker.open(), ExitStack() as stack:
        worker.script.uses.watch(worker.model, [], stack)
        run_script(FUNCTIONS + dedent(text), names)
    assert worker.link.warnings == []
    return names["validations"], names["batches"]


@pytest.mark.parametrize("name", SCRIPTS)
def test_validations_are_equal_and_training_batches_differ_once_a_validation_has_been_seen(name):
    validations, batches = run(SCRIPTS[name], 0)
    other_validations, other_batches = run(SCRIPTS[name], 1)
    assert validations
    assert validations == other_validations
    assert all(own != other for own, other in zip(batches[20:], other_batches[20:], strict=True))
