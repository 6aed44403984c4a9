"""Writes the best strategy as a ready-to-run recipe file."""

from __future__ import annotations

from pathlib import Path

from quorate.analyses.advice.costs import cluster_objectives
from quorate.analyses.advice.search import Advice
from quorate.core import bundled
from quorate.core.errors import RunError
from quorate.core.files import write_atomically
from quorate.runs.recipe.builders import VALIDATION_SHARE
from quorate.runs.recipe.recipe import parse, read_text
from quorate.runs.recipe.recipe_tables import Tables, format_recipe

NAME = "advised.toml"
_MARK = "# Written by `quorate advise`"


def choose_output_path(path: Path, out: Path | None) -> Path:
    """Return the path at which the advised recipe will be written.

    By default it is next to the user's recipe, so that relative paths stay valid, or in the current folder for a
    bundled recipe.

    Args:
        path: path of the user's recipe, or the name of a bundled recipe.
        out: output folder given by the user, which overrides the default.

    Raises:
        RunError: if there is another file of that name.
    """
    found, _ = read_text(path)
    ready = found.resolve().is_relative_to(bundled.folder("recipes").resolve())
    place = (out or (Path() if ready else found.parent)) / NAME
    if place.exists() and (place.samefile(found) or _MARK not in place.read_text(encoding="utf-8", errors="replace")):
        raise RunError(f"`{place}` would be overwritten", "rename it, or name a folder with --out")
    return place


def write_recipe(advice: Advice, place: Path) -> Path:
    """Write the best strategy's recipe to the path `place`, and return that path.

    Raises:
        QuorateError: if the recipe can't be written, or refers to files that are not in its folder.
    """
    text = format_recipe(build_best_tables(advice), format_header_comment(advice))
    parse(text, place.stem, place.resolve().parent)
    place.parent.mkdir(parents=True, exist_ok=True)
    write_atomically(place, text.encode())
    return place


def build_best_tables(advice: Advice) -> Tables:
    """Return the best strategy's recipe tables, set to stop at the goal's step and to evaluate on test data."""
    best = advice.best
    tables = best.strategy.tables
    program = {key: value for key, value in tables["program"].items() if key != "epochs"}
    record = {**tables.get("record", {}), "evaluate": advice.evaluate}
    task = {key: value for key, value in tables["task"].items() if key != VALIDATION_SHARE}
    return {**tables, "task": task, "program": {**program, "steps": best.steps}, "record": record}


def format_header_comment(advice: Advice) -> str:
    """Return the advised recipe's header comment, which states the strategy, the goal and the cost."""
    best, objective = advice.best, cluster_objectives(advice.recipe.cluster)[advice.least]
    cost = f"{objective.title} {objective.write(best.own_costs[advice.least])}"
    lines = [f"{advice.recipe.name} by {best.strategy.name}: {advice.goal}, {cost}."]
    if best.strategy.left_out:
        lines.append(
            f"Ranks are renumbered without {_format_ranks(best.strategy.left_out)}, whose data go to the other workers."
        )
    return "\n".join([*lines, f"{_MARK.removeprefix('# ')} for the machines in [cluster]."])


def _format_ranks(ranks: tuple[int, ...]) -> str:
    return f"rank{'s' * (len(ranks) > 1)} {', '.join(map(str, ranks))}"
