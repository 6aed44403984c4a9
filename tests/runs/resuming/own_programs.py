"""A user's program whose workers each have a momentum, which it may wrongly commit as shared."""

import tomli_w

from tests.programs.split_tasks import TASK

PROGRAM = """
from pathlib import Path

from quorate.core.errors import QuorateError


async def descend(node, training, exchange, *, steps: int, is_own: bool):
    def divide(parameters, momentum):
        if is_own:
            return {"parameters": parameters}, {"momentum": momentum}
        return {"parameters": parameters, "momentum": momentum}, {}

    start, shared, own = node.restore(*divide(training.initial(), 0 * training.initial()))
    parameters = shared["parameters"]
    momentum = {**shared, **own}["momentum"]
    for step in range(start, steps):
        if step == 6 and Path(__file__).with_name("fail").exists():
            raise QuorateError("the machine has failed")
        loss, gradient = await node.compute(training.gradient, parameters, training.batch(node.rank, step, 8))
        momentum = 0.9 * momentum + gradient
        parameters = parameters - 0.01 * await node.all_reduce(momentum.sign())
        node.commit(step + 1, loss, *divide(parameters, momentum))
    return parameters
"""


def write_momentum_recipe(folder, is_own, **tables):
    """Write a recipe that fails after its first checkpoint, as long as the file `fail` exists."""
    (folder / "blobs.py").write_text(TASK)
    (folder / "descend.py").write_text(PROGRAM)
    (folder / "fail").touch()
    whole = {
        "workers": 2,
        "task": {"name": "blobs.py:blobs"},
        "program": {"name": "descend.py:descend", "steps": 10, "is_own": is_own},
        "record": {"checkpoint": 4},
    }
    (folder / "recipe.toml").write_text(tomli_w.dumps(whole | tables))
    return folder / "recipe.toml"
