"""How often the diagnosis finds the cause of a bad training run.

    python -m benchmarks.diagnostics.diagnosis --quick     # 4 broken and 2 healthy trainings
    python -m benchmarks.diagnostics.diagnosis             # 60 broken and 40 healthy ones
    python -m benchmarks.diagnostics.diagnosis --seed 1    # other trainings

Reading: Each run is drawn at random from ten families of tasks and six programs. A broken run also gets one of 21 kinds
of injected faults, three of which the diagnosis cannot recognise.

A run counts as healthy if it improves on a constant prediction by at least 90 % as much as a plain PyTorch loop does.
Any cause that the diagnosis names for such a run is a false alarm.
"""

import argparse
import contextlib
import copy
import hashlib
import io
import json
import os
import random
import tempfile
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from unittest.mock import patch

import torch
from sklearn.metrics import roc_auc_score

import quorate
from benchmarks.diagnostics.faults import CAUSES, rate_too_high, rate_too_low
from benchmarks.diagnostics.random_trainings import FAMILIES, PROGRAMS, Training, draw_training, format_task, write_case
from benchmarks.support import figures
from quorate import cli
from quorate.runs.diagnosis import SWITCH

SEED = 90217
HEALTHY_SHARE = 0.9
LOST_SHARE = 0.35
SMALLEST_GAIN = 0.12
VERIFYING = {"diagnosis": {"trials": 0}, "self_check": {"enabled": False}, "record": {"checkpoint": 0, "evaluate": 0}}


def run_recipe(recipe: Path, out: Path) -> tuple[dict, str]:
    """Call `quorate run` in this process, and return its `run.json`, if there is one, and what it has printed."""
    printed = io.StringIO()
    with (
        patch("sys.argv", ["quorate", "run", str(recipe), "--out", str(out)]),
        contextlib.redirect_stdout(printed),
        contextlib.redirect_stderr(printed),
        contextlib.suppress(SystemExit),
    ):
        cli.main()
    file = out / "run.json"
    return json.loads(file.read_text()) if file.exists() else {}, printed.getvalue()


def load_task(t: Training) -> dict:
    """Return the names that the user's script defines."""
    names: dict = {}
    exec(format_task(t), names)
    return names


def measure(t: Training, output: torch.Tensor, y: torch.Tensor) -> float | None:
    """Return the metric of the family; None if the outputs are not finite."""
    if not output.isfinite().all():
        return None
    if t.metric == "accuracy":
        return float((output.argmax(1) == y).float().mean())
    if t.metric == "auc":
        return float(roc_auc_score(y.numpy(), output.numpy()))
    return float(1 - (output.double() - y).square().mean() / y.var(correction=0))


def train_plainly(t: Training) -> dict:
    """Return the metric and loss of a constant guess, and the best metric in 300 steps of Adam on all data."""
    task, loss = load_task(t), getattr(torch.nn.functional, t.loss)
    x, y, x_test, y_test = (task[name] for name in ("x_train", "y_train", "x_test", "y_test"))
    if t.metric == "accuracy":
        guess = (y.bincount(minlength=t.outputs) + 0.5).log()
    else:
        guess = y.mean(0).logit() if t.metric == "auc" else y.mean(0)
    guess = guess.expand(len(y_test), -1)
    model, values = task["model"](), []
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01, fused=True)
    for step in range(1, 301):
        rows = torch.randint(len(x), (96,))
        optimizer.zero_grad()
        loss(model.train()(x[rows]), y[rows]).backward()
        optimizer.step()
        if step % 60 == 0:
            values.append(measure(t, model.eval()(x_test).detach(), y_test))
    return {"constant": measure(t, guess, y_test), "constant_loss": float(loss(guess, y_test)), "plain": max(values)}


def simulate(t: Training) -> dict:
    """Train with Quorate, and return the metric and the test loss, or the error."""
    extra = VERIFYING | ({"comparison": {"clients": 0, "pooled": False}} if t.program == "federated" else {})
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        recipe = write_case(t, folder, hashlib.sha256(name.encode()).hexdigest()[:12], extra)
        run, printed = run_recipe(recipe, folder / "run")
        if run.get("status") != "finished":
            return {"value": None, "error": str(run.get("error") or printed[-400:]).replace(name, "")}
        task = load_task(t)
        with torch.no_grad():
            output = quorate.load(folder / "run").model.eval()(task["x_test"])
    loss = float(getattr(torch.nn.functional, t.loss)(output, task["y_test"]))
    return {"value": measure(t, output, task["y_test"]), "loss": loss, "error": None}


def has_diverged(result: dict) -> bool:
    """Tell a run whose numbers are no longer finite from one that was refused."""
    if result["error"] is None:
        return result["value"] is None
    return any(words in result["error"].lower() for words in ("diverge", "not finite", " nan", "infinite"))


class Generator:
    """Draws trainings, and keeps those that are shown to be healthy or broken. A twin is a broken one's origin."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.twins: list[tuple[Training, dict]] = []
        self.uses: Counter = Counter()

    def admit(self, t: Training) -> bool:
        """Verify a training, and keep it if it is healthy."""
        result = simulate(t)
        if result["value"] is None:
            return False
        plain = train_plainly(t)
        gain, best = result["value"] - plain["constant"], plain["plain"] - plain["constant"]
        if gain < max(SMALLEST_GAIN, HEALTHY_SHARE * best) or result["loss"] >= plain["constant_loss"]:
            return False
        self.twins.append((t, {"constant": plain["constant"], "plain": plain["plain"], "twin": result["value"]}))
        return True

    def draw_healthy(self, index: int) -> Training:
        """Draw a healthy case; families take turns."""
        rng = random.Random(f"{self.seed} healthy {index}")
        family = FAMILIES[index % len(FAMILIES)]
        for _ in range(40):
            if self.admit(draw_training(rng, family, rng.choice([*PROGRAMS, "synchronous_sgd", "federated"]))):
                return self.twins[-1][0]
        raise RuntimeError(f"no healthy training of {family.__name__} was found")

    def choose_twin(self, rng: random.Random, fault: Callable, tried: set[int]) -> int:
        """Choose a seldom used twin to which the fault applies, or draw a new one."""

        def applies(t: Training) -> bool:
            return fault(random.Random(0), copy.deepcopy(t)) is not None

        free = [i for i, (t, _) in enumerate(self.twins) if i not in tried and self.uses[i] < 2 and applies(t)]
        if free:
            return min(free, key=lambda i: (self.uses[i], rng.random()))
        while True:
            t = draw_training(rng, rng.choice(FAMILIES), rng.choice(PROGRAMS))
            if applies(t) and self.admit(t):
                return len(self.twins) - 1

    def draw_broken(self, index: int, fault: Callable, tried: set[int]) -> Training:
        """Draw a broken case with this fault, from a twin that was not tried with it."""
        rng = random.Random(f"{self.seed} broken {index}")
        for _ in range(40):
            number = self.choose_twin(rng, fault, tried)
            tried.add(number)
            t, values = copy.deepcopy(self.twins[number])
            fault(rng, t)
            result = simulate(t)
            limit = values["twin"] - LOST_SHARE * (values["twin"] - values["constant"])
            if has_diverged(result) or (result["value"] is not None and result["value"] <= limit):
                self.uses[number] += 1
                return t
        raise RuntimeError(f"no training was broken by {fault.__name__}")


def diagnose(t: Training, name: str) -> dict:
    """Run a training with all experiments allowed, as `quorate diagnose` does, and return its diagnosis."""
    with tempfile.TemporaryDirectory() as folder:
        return run_recipe(write_case(t, Path(folder), name, {"diagnosis": {"trials": 1000}}), Path(folder, "run"))[0][
            "diagnosis"
        ]


def judge(fault: Callable | None, found: dict) -> str:
    """Return the verdict on a diagnosis."""
    if fault is None:
        return "alarm" if found["cause"] or "unknown" in found["sentence"] else "quiet"
    if found["cause"] is None:
        return "unknown"
    direction = {rate_too_high: "too large", rate_too_low: "too small"}.get(fault, "")
    return "right" if found["cause"] in CAUSES[fault] and direction in found["sentence"] else "wrong"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    broken, healthy = (4, 2) if options.quick else (60, 40)
    os.environ[SWITCH] = "1"
    torch.set_num_threads(1)
    generator, rng, kinds = Generator(SEED + options.seed), random.Random(SEED + options.seed), list(CAUSES)
    faults = kinds * (broken // len(kinds)) + rng.sample(kinds, broken % len(kinds))
    rng.shuffle(faults)
    tried, tally = {fault: set[int]() for fault in kinds}, Counter[str]()
    for index, fault in enumerate([None] * healthy + faults):
        t = generator.draw_broken(index, fault, tried[fault]) if fault else generator.draw_healthy(index)
        found = diagnose(t, str(index))
        tally[verdict := judge(fault, found)] += 1
        print(
            f"{verdict:8}", t.family, t.program, fault.__name__ if fault else "healthy", found["sentence"], flush=True
        )
    for row, verdict, target in (
        (f"correct cause, of {broken} broken runs", "right", broken // 2),
        (f"no cause named, of {broken} broken runs", "unknown", None),
        (f"wrong cause, of {broken} broken runs", "wrong", broken // 20),
        (f"false alarm, of {healthy} healthy runs", "alarm", 1),
    ):
        count = tally[verdict]
        figures.figure(
            row,
            count,
            target,
            at_least=verdict == "right",
            table="outcome of the diagnosis (number of runs)",
            row=row,
            text=str(count),
        )


if __name__ == "__main__":
    figures.run(main)
