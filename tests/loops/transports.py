"""Runs a script on two workers with either transport: in this process's group, or in a virtual federation."""

from __future__ import annotations

import io
from contextlib import contextmanager, redirect_stderr
from dataclasses import replace
from functools import partial

import pytest
import torch.distributed as dist

import quorate
from quorate.programs.auto_choice import choice, drift
from tests.loops.federation.virtual import World


def join():
    if not dist.is_initialized():
        dist.init_process_group("gloo")
    return dist.get_rank()


def gather(value):
    found = [None] * dist.get_world_size()
    dist.all_gather_object(found, value)
    return found


def run_in_group(script):
    """Return each rank's `script(rank, distribute, pause)`; all ranks call this."""
    return gather(script(join(), quorate.distributed, lambda: None))


def run_in_federation(script, workers=2):
    """Return the same of a federation whose steps take a second; any rank may call this alone."""

    def work(machine, federation):
        distribute = partial(quorate.distributed, federation=federation, workers=workers)
        return script(machine.number, distribute, partial(machine.sleep, 1.0))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("quorate.loops.distributed._count_processes", lambda: 1)
        world = World(patch)
        for number in range(workers):
            world.start(work, number)
        return world.run(until=1e5)


@contextmanager
def on_slow_link(finds_drift=False):
    """Let `auto` measure 4 bits for each parameter and step, and perhaps data that rule out local steps."""

    async def measure_links(node, training, timings):
        return replace(timings, latency=0.01, rate=5 * training.layout.numel)

    async def measure_speeds(chooser):
        size = chooser.node.size
        return choice.Timings((chooser.total / size / 0.1,) * size, 0.1 * size)

    async def skip_trials(*_):
        pass

    def adapt_to_drift(limits, measured, *others):
        return adapt(limits, replace(measured, systematic=1.0), *others)

    adapt = drift.Limits.adapt_to_drift
    with pytest.MonkeyPatch.context() as patch, redirect_stderr(io.StringIO()) as output:
        patch.setattr(choice, "measure_links", measure_links)
        patch.setattr(choice, "_COSTLY_CHECK", float("inf"))
        patch.setattr(choice.Chooser, "_measure_loop_speeds", measure_speeds)
        patch.setattr(choice.Forecaster, "time_exchanges", skip_trials)
        if finds_drift:
            patch.setattr(drift.Limits, "adapt_to_drift", adapt_to_drift)
        yield output
