"""Short simulations of `blind_vote`, with and without attackers."""

from __future__ import annotations

from functools import partial

from quorate.attacks import Adversary
from quorate.core.prng import Rand
from quorate.exchange.exchange import Exchange
from quorate.programs.blind_vote import blind_vote
from quorate.training.optimizer import Optimizer
from tests.programs.recorders import StepMetrics
from tests.tiny import simulate, training

SGD, ADAM = Optimizer("sgd", {"lr": 0.1}), Optimizer("adam", {"lr": 0.01})
STEPS, WORKERS = 3, 15
ONE_PER_GROUP = (0, 4, 8, 9, 14)


def run(
    workers=WORKERS,
    *,
    adversary=None,
    memory=None,
    judged=None,
    wrap=None,
    made=None,
    unequal=False,
    check_aliasing=False,
    **more,
):
    """Return the parameters of all ranks; `wrap` replaces their nodes."""
    made = made or training(size=workers, unequal=unequal)
    if adversary is not None:
        adversary.poison(made)
    given = {"optimizer": SGD, "steps": STEPS, "batch": 2} | more
    program = partial(blind_vote, training=made, exchange=Exchange(adversary=adversary, on_scores=judged), **given)
    return simulate(
        lambda node: program(node if wrap is None else wrap(node)),
        workers + 1,
        recorder=memory or StepMetrics(),
        check_aliasing=check_aliasing,
    )


def attacked_by(attack, ranks=ONE_PER_GROUP, workers=WORKERS, **more):
    return Adversary(attack, Rand(0), len(ranks), tuple(ranks), trainers=workers, **more)
