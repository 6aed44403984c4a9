"""Runs frameworks in the process of the tests, which must keep its global state."""

from __future__ import annotations

import os
import warnings
from contextlib import contextmanager
from unittest import mock

from quorate.core.global_generators import seed_all_temporarily
from tests.loops.work.stand_ins import Worker


@contextmanager
def keep_global_state():
    """Undo what importing or running a framework does to the environment, to warnings and to generators."""
    with (
        mock.patch.dict(os.environ),
        mock.patch.object(warnings, "formatwarning", warnings.formatwarning),
        warnings.catch_warnings(action="ignore"),
        seed_all_temporarily(0),
    ):
        yield


class Distributed:
    """Stands for `quorate.distributed`, and keeps its last arguments and loop. The other workers are made up."""

    def __init__(self):
        self.arguments = None
        self.loop = None
        self.reports = []

    @contextmanager
    def __call__(self, model, optimizer, **arguments):
        self.arguments = arguments
        self.loop = Worker(optimizer=getattr(optimizer, "optimizer", None) or optimizer[0])
        schedulers = arguments.get("scheduler") or []
        with self.loop.open(schedulers if isinstance(schedulers, list) else [schedulers], arguments.get("steps")):
            self.loop.link.has_server = arguments["federation"] is not None
            yield self.loop
