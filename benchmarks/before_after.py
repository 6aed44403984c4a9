"""How do a benchmark's figures compare with those of an earlier commit?

    python -m benchmarks.before_after v0.2 --pairs 5 overlap --quick

runs the benchmark as it was at that commit and as it is now, in turn, and prints each figure that both have: the
medians, and the median over pairs of the ratio, with its quartiles. With `--todays-script`, both times the benchmark is
that of today, and only the package differs. Nothing is stored.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from rich.console import Console
from rich.table import Table

from benchmarks.support.figures import PRINT_ONLY, data_folder, quartiles
from benchmarks.support.paths import BENCHMARKS, ROOT, find_scripts, module_name


@contextmanager
def checkout(commit: str) -> Iterator[Path]:
    """Check out a commit beside this one while the context lasts."""
    with tempfile.TemporaryDirectory() as folder:
        place = Path(folder) / "before"
        subprocess.run(["git", "worktree", "add", "--quiet", "--detach", str(place), commit], cwd=ROOT, check=True)
        try:
            yield place
        finally:
            subprocess.run(["git", "worktree", "remove", "--force", str(place)], cwd=ROOT, check=True)


def link_todays_scripts(root: Path) -> None:
    """Replace the `benchmarks/` of another checkout by a link to this one's."""
    shutil.rmtree(root / "benchmarks", ignore_errors=True)
    (root / "benchmarks").symlink_to(BENCHMARKS)


def command_in(root: Path, name: str) -> list[str]:
    """Return the command that runs a checkout's benchmark from that checkout's root."""
    owner = (root / "benchmarks").resolve().parent
    script = find_scripts(owner).get(name)
    if script is None:
        raise SystemExit(f"error: there is no benchmark `{name}` in {owner}; for a new one, add --todays-script")
    if (owner / "benchmarks" / "__init__.py").exists():
        return [sys.executable, "-m", module_name(script, owner)]
    return [sys.executable, str(script)]  # up to release 0.3, all scripts were in one folder, and were run by path


def figures_of(root: Path, name: str, words: list[str]) -> dict[str, float]:
    """Run a benchmark with the package of a checkout, and return its figures by name."""
    data = data_folder()
    environment = os.environ | {"PYTHONPATH": str(root), PRINT_ONLY: "1"}
    environment |= {} if data is None else {"QUORATE_DATA": str(data)}
    command = [*command_in(root, name), *words]
    done = subprocess.run(command, cwd=root, env=environment, stdout=subprocess.PIPE, text=True)
    lines = [json.loads(line) for line in done.stdout.splitlines() if line.startswith("{")]
    found = {line["figure"]: line["value"] for line in lines if line.get("value") is not None}
    if not found:
        raise SystemExit(f"error: {' '.join(command)} has printed no figure (exit status {done.returncode})")
    return found


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("commit")
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--todays-script", action="store_true")
    parser.add_argument("benchmark", help="the name of its file, without folder and suffix")
    options, words = parser.parse_known_args()
    before, now = list[dict[str, float]](), list[dict[str, float]]()
    with checkout(options.commit) as old:
        if options.todays_script:
            link_todays_scripts(old)
        for pair in range(options.pairs):
            for root, found in [(old, before), (ROOT, now)][:: 1 if pair % 2 == 0 else -1]:
                found.append(figures_of(root, options.benchmark, words))
    table = Table("figure", "before", "now", "now / before", box=None, pad_edge=False)
    for name in now[0]:
        pairs = [(one[name], other[name]) for one, other in zip(before, now, strict=True) if name in one.keys() & other]
        if pairs:
            old_value, value = (quartiles([pair[place] for pair in pairs])[1] for place in (0, 1))
            low, middle, high = quartiles([new / old if old else float(new == old) for old, new in pairs])
            table.add_row(name, f"{old_value:.4g}", f"{value:.4g}", f"{middle:.3g} [{low:.3g}, {high:.3g}]")
    Console(width=160).print(table, markup=False)


if __name__ == "__main__":
    main()
