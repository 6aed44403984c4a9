"""Drawn scripts in a process group of any size, with gains up to that size."""

from __future__ import annotations

import os
import random
import warnings
from contextlib import contextmanager
from functools import partial

import pytest
import torch.distributed as dist

import quorate
from quorate.programs.auto_choice import choice
from tests.integrations.launch import run_cases
from tests.loops.transports import gather, join
from tests.loops.work.drawn_scripts import Habits, require_one_machines_results, run_script
from tests.loops.work.scripts import STREAM


@contextmanager
def name_case(name):
    try:
        with pytest.MonkeyPatch.context() as patch, warnings.catch_warnings():
            yield patch
    except BaseException as error:
        error.add_note(name)
        raise


def set_link(patch, bits):
    """Let `auto` find steps of a second, and a link with a budget."""

    async def measure_links(node, training, timings):
        return timings.with_links(0.0, 8 / bits / training.layout.numel)

    async def measure(chooser, *_):
        size = chooser.node.size
        return await measure_links(None, chooser.training, choice.Timings((chooser.total / size,) * size, size))

    async def skip_trials(*_):
        pass

    patch.setattr(choice, "measure_links", measure_links)
    patch.setattr(choice.Chooser, "_measure", measure)
    patch.setattr(choice.Forecaster, "time_exchanges", skip_trials)
    patch.setattr("quorate.loops.work.step_times.StepTimes.fixed_share", 0.0)


def case_scripts_give_one_machines_results(folder):
    rank = join()
    size = dist.get_world_size()
    for seed in range(*map(int, os.environ["SEEDS"].split())):
        habits = Habits.draw(seed)
        draws = random.Random(seed)
        gain = draws.choice([size, draws.uniform(1.5, size)])
        settings = draws.choice([{}, {"program": "auto"}, STREAM, STREAM | {"fragments": 3, "codec": "int2"}])
        with name_case(f"seed {seed}, gain {gain}, {settings}: {habits}") as patch:
            patch.setattr("quorate.programs.scaling.rule.find_gain", lambda *_, gain=gain: gain)
            if habits.accumulation > 1:  # by the real times of such short steps, "auto" may rightly not divide them
                set_link(patch, 1e6)
            warnings.filterwarnings("ignore", "the script's last validation came before")  # as these runs are short
            runs = gather(run_script(habits, rank, partial(quorate.distributed, **settings)))
            if rank == 0:
                follows_speeds = settings.get("program") == "auto"
                require_one_machines_results(habits, runs, gain if settings else 1, True, follows_speeds)


if __name__ == "__main__":
    run_cases(globals())
