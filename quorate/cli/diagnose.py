"""The command `quorate diagnose`: experiments on a run that has ended."""

from __future__ import annotations

import json
import sys
from typing import Annotated

import typer

from quorate.cli.declarations import Command
from quorate.cli.options import Data, Json, RunFolder, err_console, out_console
from quorate.core.errors import RunError
from quorate.core.files import quote_path
from quorate.core.log import print_event
from quorate.core.terminal import escape_line


@Command("Try and run", 4, "find out by experiments why a run's model is not better")
def diagnose(
    run: RunFolder,
    data: Data = None,
    yes: Annotated[bool, typer.Option("--yes", help="Run the experiments without asking.")] = False,
    as_json: Json = False,
) -> None:
    """Simulate a run again with one setting changed at a time, and name the cause of a bad result if one stands out.

    The command first says what the experiments cost. Their result replaces the diagnosis in run.json and the report.
    """
    from quorate.runs import result
    from quorate.runs.diagnosis.stored import diagnose_folder

    def confirm(cost: str) -> bool:
        """Show the cost of the experiments and ask for confirmation; raise RunError unless it is given."""
        if not yes and not sys.stdin.isatty():
            raise RunError(
                f"the experiments need confirmation, but there is no terminal to ask in. {cost}",
                f"quorate diagnose {quote_path(run)} --yes",
            )
        err_console.print(cost, markup=False)
        try:
            if yes or typer.confirm("Run them?", err=True):
                return True
        except typer.Abort:
            pass
        raise RunError("the experiments were not confirmed, and nothing was changed")

    found = diagnose_folder(run, data, confirm, print_event)
    for line in result.diagnosis_lines({"diagnosis": found}):
        out_console.print(escape_line(line), markup=False)
    if as_json:
        print(json.dumps(found))
