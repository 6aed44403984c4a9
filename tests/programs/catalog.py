"""The programs that need no server, bound to small settings, and a comparison of their results."""

from __future__ import annotations

from functools import partial
from inspect import signature
from typing import get_type_hints

import torch

from quorate.core import registry
from quorate.exchange.exchange import Exchange
from quorate.exchange.redundancy_codes import Code
from quorate.exchange.redundancy_codes.repetition import Repetition
from quorate.exchange.topologies import Topology
from quorate.exchange.topologies.ring import ring
from quorate.exchange.topologies.star import star
from quorate.training.optimizer import Optimizer
from quorate.training.sync_periods import Period
from quorate.training.sync_periods.every import every

STEPS = 7
FOUND = {name: registry.find("program", name) for name in sorted(registry.names("program"))}
# Not all ranks train the whole model: their own tests have their laws.
WITH_SERVER = {"blind_vote", "pipeline", "server_rounds", "sparse_server", "split_learning", "vertical_split_learning"}
NAMES = [name for name, each in FOUND.items() if "node" in signature(each).parameters and name not in WITH_SERVER]
ADAM = Optimizer("adam", {"lr": 0.05})
PARTS = {Optimizer: ADAM, Period: partial(every, tau=3), Topology: ring, Code: Repetition(0)}
OWN = {"ad_psgd": {"topology": star, "barrier": 1}, "downpour": {"barrier": 1}, "gossip": {"consensus_step": 1.0}}
ASYNCHRONOUS = {"ad_psgd", "decoupled_diloco", "downpour"}  # the order of events, and so the result, follows the clock


def bound(name, made, exchange=None, **settings):
    """Return a program that needs a node only."""
    program = registry.find("program", name)
    hints = get_type_hints(program)
    filled = {key: PARTS[hints[key]] for key in registry.settings(program) if hints[key] in PARTS}
    filled |= {"steps": STEPS, "batch": 5} | OWN.get(name, {}) | settings
    return partial(program, training=made, exchange=exchange or Exchange(), **filled)


def assert_same(one, other):
    assert len(one) == len(other)
    assert all(torch.equal(a, b) for a, b in zip(one, other, strict=True))
