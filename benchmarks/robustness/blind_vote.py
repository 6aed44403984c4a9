"""Traffic and CPU time per step of a vote on masked updates, compared with a plain vote and averaging.

15 workers and a network of a million parameters, s = 1, no attack. Bytes are those of a simulated step. The CPU time is
that of all functions that a rank calls in a step, without gradients and transport, each the fastest of ten calls on one
thread. `--quick` has a tenth of the parameters.

Reading: In a vote, groups of three workers compute the same gradient, and the majority wins. `coded_sgd` votes on plain
updates, without a server; the server of `blind_vote` sums updates that it cannot read. `screen` adds a check that
withstands groups with a Byzantine majority. Under both votes, each worker computes three gradients, whose time is not
included.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import torch

from benchmarks.support.figures import figure, run
from quorate.core.prng import Rand
from quorate.engines.simulator.simulator import Simulator
from quorate.exchange.exchange import Exchange
from quorate.exchange.redundancy_codes.repetition import Repetition
from quorate.exchange.replica_votes import digest
from quorate.privacy.fixed_point import FixedPoint
from quorate.privacy.group_masks import pair_keys, public_key
from quorate.privacy.projections import inner_products, sketch
from quorate.programs.blind_vote import blind_vote
from quorate.programs.coded_sgd import coded_sgd
from quorate.programs.parameter_server import parameter_server
from quorate.tasks.digits import digits
from quorate.tasks.partitions.iid import iid
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training

Parts = dict[str, tuple[int, Callable[[], object]]]
"""What a rank computes in a step: how often, and what, by name."""


def traffic(program: Any, workers: int, size: int, hidden: int) -> tuple[list[int], list[int]]:
    """Return the bytes that each rank sends and receives in a step."""
    counts = []
    for steps in (1, 2):
        made = Training(digits(hidden=hidden), iid, workers, Rand(0))
        simulator = Simulator(size)
        optimizer = Optimizer("sgd", {"lr": 0.01})
        simulator.run(partial(program, training=made, exchange=Exchange(), optimizer=optimizer, steps=steps, batch=8))
        counts.append((list(simulator.trace.sent_bytes), list(simulator.trace.received_bytes)))
    sent, received = ([b - a for a, b in zip(*each, strict=True)] for each in zip(*counts, strict=True))
    return sent, received


def computations(d: int, workers: int) -> dict[str, tuple[Parts, Parts]]:
    """Return what a worker and the server compute, for each contender."""
    groups, code, key = workers // 3, Repetition(1), bytes(32)
    encoding, update = FixedPoint(32, 8.0, groups), torch.randn(d)
    words, publics = encoding.encode(update), [public_key(bytes([group]) * 32) for group in range(groups)]
    masks, total = pair_keys(bytes(32), 0, publics).masks(range(groups), "update", 0), words.clone()
    blind: Parts = {
        "encoding": (1, lambda: encoding.encode(update)),
        f"masks towards {groups - 1} groups": (1, lambda: masks.add(words)),
        "digests of the message and the sum": (2, lambda: digest(words)),
        "inner products of the update and the sum": (2, lambda: inner_products(words, key)),
        "decoding": (1, lambda: encoding.decode(words)),
    }
    adds: Parts = {f"digests of {groups} messages": (groups, lambda: digest(words))}
    adds["their sum"] = (groups, lambda: total.add_(words))
    sketches: Parts = {"sketches of the update and the sum": (2, lambda: sketch(words, key))}
    return {
        "plain averaging": ({}, {f"sum of {workers} updates": (workers, lambda: update.add_(update, alpha=0.0))}),
        "`coded_sgd`": (
            {
                f"digests of its result and {groups} others": (1 + groups, lambda: digest(update)),
                "their mean": (1, lambda: code.mean([update] * groups)),
            },
            {},
        ),
        "`blind_vote`": (blind, adds),
        "`blind_vote`, `screen`": (blind | sketches, adds | sketches),
    }


def milliseconds(parts: Parts) -> dict[str, float]:
    """Return the CPU time of each function that a rank calls."""
    found = {}
    for name, (count, call) in parts.items():
        spans = []
        for _ in range(10):
            start = time.process_time()
            call()
            spans.append(time.process_time() - start)
        found[name] = 1000 * count * min(spans)
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workers", type=int, default=15, help="a multiple of three, from nine on")
    parser.add_argument("--hidden", type=int, default=13_333, help="units of the hidden layer")
    parser.add_argument("--quick", action="store_true")
    given = parser.parse_args()
    workers, hidden = given.workers, 1_333 if given.quick else given.hidden
    torch.set_num_threads(1)
    d = hidden * 75 + 10
    contenders = {
        "plain averaging": (workers + 1, partial(parameter_server, colocated=False)),
        "`coded_sgd`": (workers, partial(coded_sgd, code=Repetition(1))),
        "`blind_vote`": (workers + 1, blind_vote),
        "`blind_vote`, `screen`": (workers + 1, partial(blind_vote, screen=100.0)),
    }
    costs = computations(d, workers)
    for name, (size, program) in contenders.items():
        sent, received = traffic(program, workers, size, hidden)
        place = {"table": f"{workers} workers, {d:,} parameters", "row": name}
        megabytes = [sum(each[:workers]) / workers / 1e6 for each in (sent, received)]
        figure(f"{name}: a worker sends", megabytes[0], unit="MB", column="a worker sends", **place)
        figure(f"{name}: a worker receives", megabytes[1], unit="MB", column="a worker receives", **place)
        parts = milliseconds(costs[name][0])
        figure(
            f"{name}: CPU time of a worker",
            sum(parts.values()),
            unit="ms",
            column="a worker's CPU time",
            parts=parts,
            **place,
        )
        if size > workers:
            figure(f"{name}: the server receives", received[-1] / 1e6, unit="MB", column="the server receives", **place)
            parts = milliseconds(costs[name][1])
            column = "the server's CPU time"
            figure(
                f"{name}: CPU time of the server", sum(parts.values()), unit="ms", column=column, parts=parts, **place
            )


if __name__ == "__main__":
    run(main)
