"""A script in a file of its own, since a divided batch anywhere in a loop's file causes a warning."""

from __future__ import annotations

import quorate


def train(run, world_size=2):
    batch_size = 64 // world_size
    for step in quorate.split_work(range(4)):
        run.step()
        if step * batch_size % 1000 == 0:
            run.note(step)
