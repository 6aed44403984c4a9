"""Claims on withstanding and detecting workers that cheat."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from statistics import mean
from typing import Any

from torch.nn.utils import vector_to_parameters

from benchmarks.claims.claim import Evidence, Outcome, claim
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


@claim(
    "Clipped gossip (He 2022)",
    "withstands Byzantine neighbours",
    "papers/gossip_2022_*",
    "The paper's dissensus attack, which is designed against gossip, was not run.",
)
def equivocation(quick: bool) -> Outcome:
    """Against plain gossip without an attack, the worst honest worker loses at most 3 points; unclipped, over 10."""
    unattacked = _worst_honest_accuracy("plain", quick, without=("attack", "adversary"))
    clipped = _worst_honest_accuracy("clipped", quick)
    plain = _worst_honest_accuracy("plain", quick)
    figures = {
        "worst honest worker's accuracy under attack": f"{clipped:.0f} %",
        "the same without clipping": f"{plain:.0f} %",
        "the same without clipping or attack": f"{unattacked:.0f} %",
    }
    holds = clipped >= unattacked - 3 and plain < unattacked - 10
    return Outcome(figures, holds, "against one attack, equivocation, with a clipping radius that we chose")


def _read_draco_speed_ups(code: str, quick: bool) -> dict[str, float]:
    """Return a code's speed-up over the paper's median, by attack; 0 if the accuracy was not reached."""
    if quick:
        require_data("mnist")
        figures = run_quick_form("draco_table")
        cases = {"reversed": "2nn, reversed, 1"}
    else:
        figures = read_stored("draco_table")
        cases = {"constant": "fc, constant, 5", "reversed": "fc, reversed, 5"}
    return {
        attack: figures[f"{case} Byzantine: {code} over the paper's median"]["value"] or 0.0
        for attack, case in cases.items()
    }


def _compare_draco(codes: Sequence[str], least_published: float, quick: bool) -> Outcome:
    """Return the speed-ups of some variants of a code; the first one is judged."""
    speed_ups = {code: _read_draco_speed_ups(code, quick) for code in codes}
    figures = {
        f"simulated speed-up of {code}, {attack} attack, one seed": f"{speed_up:.1f}x"
        for code in codes
        for attack, speed_up in speed_ups[code].items()
    }
    return Outcome(figures, min(speed_ups[codes[0]].values()) >= least_published)


@claim(
    "DRACO, repetition (Chen 2018)",
    "3.1x to 6.1x as fast as the geometric median",
    "robustness.draco_table",
    "Most of our gain comes from our own protocol, which sends far fewer bytes than the median's workers, each of"
    " which gathers all gradients. In the paper, one server gathers them for both methods. The time is simulated,"
    " and there is one seed.",
    Evidence.INSUFFICIENT,
)
def draco_repetition(quick: bool) -> Outcome:
    """Under each attack, the code reaches the least published speed-up."""
    return _compare_draco(["`repetition`"], 3.1, quick)


@claim(
    "DRACO, cyclic",
    "2.7x to 4.7x as fast as the geometric median",
    "robustness.draco_table",
    "The gain comes from our committees and our real-valued code. With `digests = false`, each worker gathers all"
    " messages, as for the median, and the code is slower. The time is simulated, and there is one seed.",
    Evidence.INSUFFICIENT,
)
def draco_cyclic(quick: bool) -> Outcome:
    """Under each attack, the code with real numbers reaches the least published speed-up."""
    codes = ["`cyclic`, real numbers", "`cyclic`"]
    if not quick:
        codes.append("`cyclic`, `digests = false`")
    return _compare_draco(codes, 2.7, quick)


@claim(
    "Audits (ours)",
    "checking a fifth of the replies finds a cheat after 5 on average",
    "robust/audited",
    "The mean follows from the probability of an audit. No publication is reproduced.",
    Evidence.CHECK,
)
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
    figures = {
        f"replies until a cheat is found, mean of {len(waits)} cheats": f"{mean(waits):.1f}",
        "wrong verdicts": str(mistakes),
    }
    return Outcome(figures, holds)


@claim(
    "Proof of learning (Jia 2021)",
    "forgeries are rejected",
    "proofs.forgeries",
    "Our implementation of the published verifier accepts most of our forgeries. Quorate's verifier rejects them,"
    " but only because it adds commitments and random challenges.",
)
def proof_of_learning(quick: bool) -> Outcome:
    """The published verifier accepts no forgery. Ours is shown beside it, and does not count."""
    if quick:
        ours, original, accepts_honest = _verify_short_proofs()
    else:
        stored = read_stored("forgeries")
        ours = [bool(stored[f"{name}: Quorate"]["value"]) for name in forgeries.ROWS]
        original = [bool(stored[f"{name}: Jia et al. 2021"]["value"]) for name in forgeries.ROWS]
        accepts_honest = stored["honest proofs accepted, bit by bit"]["value"] == 100
    figures = {
        "forgeries that the published verifier rejects": f"{original.count(False)} of {len(original)}",
        "forgeries that Quorate's verifier rejects": f"{ours.count(False)} of {len(ours)}",
        "Quorate's verifier accepts all honest proofs": "yes" if accepts_honest else "no",
    }
    return Outcome(figures, not any(original))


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


@claim(
    "Encrypted proofs (ours)",
    "forgeries are rejected",
    "federated/encrypted_proofs",
    "We wrote both the protocol and the forgeries, so this is no evidence against other attacks. No publication is"
    " reproduced.",
    Evidence.CHECK,
)
def encrypted_proofs(quick: bool) -> Outcome:
    """No honest proof fails, and each kind of forgery fails at least 99 % of its checks."""
    figures = run_quick_form("encrypted_forgeries") if quick else read_stored("encrypted_forgeries")
    failed = {name: each["value"] for name, each in figures.items() if name.startswith("failed checks")}
    honest = failed.pop("failed checks: none: an honest client")
    rejected = min(failed.values())
    shown = {"rejected proofs, least of all kinds of forgery": f"{100 * rejected:.0f} %"}
    return Outcome(shown, honest == 0 and rejected >= 0.99)


CLAIMS = (equivocation, draco_repetition, draco_cyclic, audits, proof_of_learning, encrypted_proofs)
