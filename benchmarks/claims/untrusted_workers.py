"""Claims on withstanding and detecting workers that cheat."""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import replace
from statistics import mean
from typing import Any

from torch.nn.utils import vector_to_parameters

from benchmarks.claims.claim import Outcome, claim
from benchmarks.claims.measuring import read_stored, require_data, run_quick_form, seeds, temporary_run
from benchmarks.proofs import forgeries
from quorate.core import checkpoint
from quorate.core.prng import Rand
from quorate.core.trees import leaf
from quorate.federated.round_log import excluded_clients, read_rounds
from quorate.tasks.digits import digits

EQUIVOCATORS = (9, 16)  # as in the recipes
CHEATS = (1, 5, 9, 13, 17)
AUDIT_PROBABILITY = 0.2  # two of ten replies, as in the recipe
DRACO_GOAL = 1.5  # the speed-up over our own geometric median, which is faster than the paper's


def _worst_honest_accuracy(variant: str, quick: bool, **options: Any) -> float:
    """Return the lowest accuracy of an honest replica before the final averaging, in percent, as a mean of seeds."""
    steps = 40 if quick else 200
    task = digits()
    model = task.model()
    worst = []
    for seed in seeds(quick):
        with temporary_run(f"papers/gossip_2022_{variant}", seed=seed, steps=steps, **options) as run:
            states = checkpoint.read(run.folder / "checkpoints", steps, writers=1).own
        accuracies = []
        for rank in states.keys() - EQUIVOCATORS:
            vector_to_parameters(leaf(states[rank], "parameters"), model.parameters())
            accuracies.append(float((model(task.test.x).argmax(1) == task.test.y).float().mean()))
        worst.append(100 * min(accuracies))
    return mean(worst)


@claim("Clipped gossip (He 2022)", "withstands Byzantine neighbours", "papers/gossip_2022_*")
def equivocation(quick: bool) -> Outcome:
    """Against plain gossip without an attack, the worst honest worker loses at most 3 points; unclipped, over 10."""
    unattacked = _worst_honest_accuracy("plain", quick, without=("attack", "adversary"))
    clipped = _worst_honest_accuracy("clipped", quick)
    plain = _worst_honest_accuracy("plain", quick)
    text = f"worst accuracy under equivocation {clipped:.0f} % (unclipped {plain:.0f}, unattacked {unattacked:.0f})"
    return Outcome(text, clipped >= unattacked - 3 and plain < unattacked - 10)


def _draco_speed_ups(code: str, baseline: str, quick: bool) -> list[float]:
    """Return a code's speed-up under each attack; 0 if the accuracy was not reached."""
    if quick:
        require_data("mnist")
        figures = run_quick_form("draco_table")
        cases = ["2nn, reversed, 1"]
    else:
        figures = read_stored("draco_table")
        cases = ["fc, constant, 5", "fc, reversed, 5"]
    return [figures[f"{case} Byzantine: {code} over {baseline}"]["value"] or 0.0 for case in cases]


def _judge_draco(code: str, least_published: float, quick: bool, condition: str = "") -> Outcome:
    over_paper = _draco_speed_ups(code, "the paper's median", quick)
    over_ours = _draco_speed_ups(code, "our median", quick)
    text = " to ".join(f"{each:.1f}x" for each in sorted(over_paper))
    return Outcome(text, min(over_paper) >= least_published and min(over_ours) >= DRACO_GOAL, condition)


@claim("DRACO, repetition (Chen 2018)", "3.1x to 6.1x over the paper's median", "robustness.draco_table")
def draco_repetition(quick: bool) -> Outcome:
    """Under each attack, the code reaches the least published speed-up, and the goal against our median."""
    return _judge_draco("`repetition`", 3.1, quick)


@claim("DRACO, cyclic", "2.7x to 4.7x", "robustness.draco_table")
def draco_cyclic(quick: bool) -> Outcome:
    """Under each attack, the code reaches the least published speed-up, and the goal against our median."""
    real = _judge_draco("`cyclic`, real numbers", 2.7, quick, "with our committees and real numbers")
    return replace(real, text=f"{real.text}; complex numbers {_judge_draco('`cyclic`', 2.7, quick).text}")


@claim("Audits (ours)", "checking a fifth finds a cheat in 5 replies on average", "robust/audited")
def audits(quick: bool) -> Outcome:
    """Exactly the cheats are excluded, and the mean wait is within 3 standard errors of a geometric distribution's."""
    options: dict[str, Any] = {
        "rounds": 80,
        "epochs": 1,
        "batch": "full",
        "adversary": {"ranks": CHEATS},
        "comparison": {"clients": 0},
    }
    waits = []
    mistakes = 0
    for seed in range(4 if quick else 30):
        with temporary_run("robust/audited", seed=seed, **options) as run:
            excluded = {each["client"] for each in excluded_clients(run.folder)}
            accepted = Counter(client for line in read_rounds(run.folder) for client in line["accepted"])
        mistakes += len(excluded.symmetric_difference(CHEATS))
        waits += [accepted[client] + 1 for client in CHEATS]
    error = math.sqrt((1 - AUDIT_PROBABILITY) / len(waits)) / AUDIT_PROBABILITY
    holds = not mistakes and abs(mean(waits) - 1 / AUDIT_PROBABILITY) <= 3 * error
    return Outcome(f"{mean(waits):.1f} replies; {len(waits)} cheats, {mistakes} wrong verdicts", holds)


@claim("Proof of learning (Jia 2021)", "forgeries are rejected", "proofs.forgeries")
def proof_of_learning(quick: bool) -> Outcome:
    """All honest proofs are accepted, and no forgery is."""
    if quick:
        ours, original, accepts_honest = _verify_short_proofs()
    else:
        stored = read_stored("forgeries")
        ours = [bool(stored[f"{name}: Quorate"]["value"]) for name in forgeries.ROWS]
        original = [bool(stored[f"{name}: Jia et al. 2021"]["value"]) for name in forgeries.ROWS]
        accepts_honest = stored["honest proofs accepted, bit by bit"]["value"] == 100
    condition = "with our commitments and challenges" if any(original) else ""
    text = f"{ours.count(False)} of {len(ours)}; original method: {original.count(False)}"
    return Outcome(text, accepts_honest and not any(ours), condition)


def _verify_short_proofs() -> tuple[list[bool], list[bool], bool]:
    """Return whether we accept each of two forgeries, whether the original does, and whether an honest proof passes."""
    data = forgeries.images(require_data("cifar10"))
    steps = forgeries.EPOCH
    agreed = forgeries.loop(data, steps)
    forge = forgeries.Forger(data, steps, 1).all()
    forged = [forge[name]() for name in ("data", "old proof")]
    ours = [forgeries.ours(each, agreed, 1)[0] for each in forged]
    original = [forgeries.original(each, agreed.begin(Rand(99)))[0] for each in forged]
    return ours, original, forgeries.honest(data, runs=1, steps=2, every=1) == 1


@claim("Encrypted proofs (ours)", "forgeries are rejected", "federated/encrypted_proofs")
def encrypted_proofs(quick: bool) -> Outcome:
    """No honest proof fails, and each kind of forgery fails at least 99 % of its checks."""
    figures = run_quick_form("encrypted_forgeries") if quick else read_stored("encrypted_forgeries")
    failed = {name: each["value"] for name, each in figures.items() if name.startswith("failed checks")}
    honest = failed.pop("failed checks: none: an honest client")
    rejected = min(failed.values())
    return Outcome(f"{100 * rejected:.0f} % of each kind", honest == 0 and rejected >= 0.99)


CLAIMS = (equivocation, draco_repetition, draco_cyclic, audits, proof_of_learning, encrypted_proofs)
