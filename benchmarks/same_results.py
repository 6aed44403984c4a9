"""Do recipes and interrupted runs give the same parameters as at an earlier commit?

    python -m benchmarks.same_results 29c536c                          # all; needs QUORATE_DATA, takes an hour
    python -m benchmarks.same_results 29c536c --divide 10 federated/   # recipes with this path, a tenth of the steps
    python -m benchmarks.same_results 29c536c --resume                 # interrupted runs only: two minutes

Compared are HEAD and the other commit, by default the one before it, bit by bit. Each run has one core. Runs of the
other commit that are killed on each engine are resumed by both. `--quick` runs three recipes for a tenth of the steps.

The other commit's digests of recipes are kept in the system's folder of temporary files, so that a second comparison
runs HEAD only, on all cores.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import re
import tempfile
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from benchmarks.support.commits import Checkout, checkout
from benchmarks.support.figures import figure, machine, run
from benchmarks.support.killed_runs import resumed

QUICK = ("first_run", "compressed/top_k", "federated/fed_avg.")
KEPT = Path(tempfile.gettempdir()) / f"quorate-digests-{os.getuid()}"


def shorten(recipe: Path, divisor: int) -> None:
    """Divide the steps or rounds of a recipe."""
    text = recipe.read_text()
    shorter = re.sub(
        r"^(steps|rounds) = ([\d_]+)",
        lambda found: f"{found[1]} = {max(2, int(found[2]) // divisor)}",
        text,
        flags=re.M,
    )
    recipe.write_text(shorter)


def kept_digest(commit: Checkout, recipe: str, out: Path) -> str:
    """Return the digest of a recipe's parameters, from an earlier comparison if there was one on this machine."""
    facts = [commit.commit, (commit.tree / recipe).read_text(), machine()]
    file = KEPT / hashlib.sha256(repr(facts).encode()).hexdigest()
    if not file.exists():
        found = commit.digest("run", recipe, "--out", out)
        if found.startswith("error"):
            return found
        KEPT.mkdir(mode=0o700, exist_ok=True)
        file.with_suffix(".new").write_text(found)
        file.with_suffix(".new").replace(file)
    return file.read_text()


class Comparison:
    """Prints digests side by side, and counts those that are equal.

    Args:
        what: is compared.
    """

    def __init__(self, what: str) -> None:
        self.what, self.same, self.different = what, 0, list[str]()

    def add(self, name: str, then: str, now: str) -> None:
        """Compare two digests."""
        if then == now and not then.startswith("error"):
            self.same += 1
            print(f"{name:45} same {then[:16]}", flush=True)
        else:
            self.different.append(name)
            print(f"{name:45} DIFFERENT: {then[:200]} then, {now[:200]} now", flush=True)

    def end(self, commit: str) -> None:
        """Record the result."""
        figure(f"{self.what} with the same parameters", self.same, commit=commit)
        figure(
            f"{self.what} with other parameters", len(self.different), 0, at_least=False, **{self.what: self.different}
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("commit", nargs="?", default="HEAD~1", help="to compare with; default: the one before HEAD")
    parser.add_argument("paths", nargs="*", default=[""], help="parts of the paths of recipes; default: all")
    parser.add_argument("--divide", type=int, default=1, help="divide the number of steps or rounds")
    parser.add_argument("--resume", action="store_true", help="compare interrupted runs only")
    parser.add_argument("--quick", action="store_true")
    given = parser.parse_intermixed_args()
    paths, divisor = (QUICK, 10) if given.quick else (given.paths, given.divide)
    with tempfile.TemporaryDirectory() as folder:
        then, now = checkout(given.commit, Path(folder, "then")), checkout("HEAD", Path(folder, "now"))
        if not given.resume:
            compare_recipes(then, now, paths, divisor, Path(folder, "runs")).end(given.commit)
        if given.resume or paths == [""]:
            killed = Comparison("resumed runs")
            for name, *digests in resumed(then, now, Path(folder, "killed")):
                killed.add(name, *digests)
            killed.end(given.commit)


def compare_recipes(then: Checkout, now: Checkout, paths: tuple[str, ...], divisor: int, runs: Path) -> Comparison:
    """Run the recipes that both commits have."""
    recipes, found = Comparison("recipes"), dict[str, list[Future[str]]]()
    with ThreadPoolExecutor(int(machine()["cores"])) as cores:
        for path in sorted(now.tree.glob("recipes/**/*.toml")):
            recipe = str(path.relative_to(now.tree))
            if any(part in recipe for part in paths) and (then.tree / recipe).exists():
                for each in (then, now):
                    shorten(each.tree / recipe, divisor)
                found[recipe] = [
                    cores.submit(kept_digest, then, recipe, runs / "then" / recipe),
                    cores.submit(now.digest, "run", recipe, "--out", runs / "now" / recipe),
                ]
        for recipe, digests in found.items():
            recipes.add(recipe, *(each.result() for each in digests))
    return recipes


if __name__ == "__main__":
    run(main)
