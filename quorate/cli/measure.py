"""The command that measures machines, and writes their cluster file."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from quorate.cli.declarations import Command
from quorate.cli.options import Data, Json, RecipeFile, err_console
from quorate.core.errors import QuorateError, RecipeError, RunError
from quorate.core.files import quote_path, to_json

if TYPE_CHECKING:
    from collections.abc import Sequence

    from quorate.runs.recipe.cluster_text import Machine
    from quorate.runs.recipe.recipe import Recipe


@Command("Plan", 4, "measure machines and their links, for simulations")
def measure(
    recipe: RecipeFile,
    workers: Annotated[
        int | None, typer.Option(metavar="N", help="Measure this machine with N processes.", show_default=False)
    ] = None,
    out: Annotated[
        Path | None, typer.Option(help="Cluster file to write. Default: standard output.", show_default=False)
    ] = None,
    data: Data = None,
    as_json: Json = False,
) -> None:
    """Measure machines and their links for a recipe, and write a cluster file. Use --workers N, or torchrun."""
    from quorate.analyses import measurement
    from quorate.core.torchrun import under_torchrun
    from quorate.engines.processes.process_group import group
    from quorate.runs import run as runs

    if under_torchrun():
        if workers is not None:
            raise RecipeError("under torchrun, the number of workers is set by torchrun", "leave out --workers")
        with group() as node, measurement.announce_failure(node):
            chosen = runs.load_recipe(recipe, None, node.size)
            chosen.require_training("a measurement of machines")
            if node.rank == 0:
                measurement.require_writable(out)
            machines = measurement.measure(chosen, node, data)
        if node.rank == 0:
            _output_cluster_file(chosen, recipe, machines, out, as_json)
        return
    if workers is None:
        raise RecipeError(
            "no machines to measure were given",
            "--workers 4 to measure processes on this machine, or start torchrun on each machine",
        )
    chosen = runs.load_recipe(recipe, None, workers)
    chosen.require_training("a measurement of machines")
    if workers == 1:
        raise RunError("a single worker has no link that could be measured", "--workers 2")
    measurement.require_writable(out)
    _output_cluster_file(chosen, recipe, measurement.measure_locally(recipe, workers, data), out, as_json)


def _output_cluster_file(
    chosen: Recipe, recipe: Path, machines: Sequence[Machine], out: Path | None, as_json: bool
) -> None:
    """Write the measured cluster to `out` or to standard output, and print it as JSON if requested."""
    from quorate.analyses import measurement

    if out is not None:
        before = measurement.write(out, chosen, machines)
        kept = "" if before is None else f"; the previous file was kept as `{before}`"
        err_console.print(f"written: {out}{kept}", markup=False)
        err_console.print(
            f"next: quorate run {quote_path(recipe)} --simulate {len(machines)} --cluster {quote_path(out)}",
            markup=False,
        )
    elif not as_json:
        print(measurement.format_cluster_file(chosen, machines), end="")
    if as_json:
        print(
            to_json({"cluster": None if out is None else str(out), "machines": measurement.machines_to_json(machines)})
        )


@Command(quiet=True)
def measurer(recipe: Path, rank: int, size: int, private: Path, data: Data = None) -> None:
    """Run one rank of a measurement; started by `quorate measure --workers`."""
    from quorate.analyses import measurement
    from quorate.engines.processes.launcher import die_with_parent, report_error
    from quorate.runs import run as runs

    die_with_parent()
    try:
        measurement.run_measuring_rank(runs.load_recipe(recipe, None, size), rank, size, private, data)
    except QuorateError as error:
        report_error(rank, error)
        raise typer.Exit(1) from error
    except KeyboardInterrupt:
        raise typer.Exit(130) from None
