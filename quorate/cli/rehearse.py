"""The command that tells how a script would do on several machines."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from quorate.cli.declarations import Command
from quorate.cli.options import Json
from quorate.core.files import to_json
from quorate.core.log import print_event


@Command("Plan", 0, "forecast a script's time and loss on several machines")
def rehearse(
    script: Annotated[Path, typer.Argument(help="A script with `quorate.distributed`.", show_default=False)],
    machines: Annotated[
        int, typer.Option(metavar="N", min=2, help="Number of machines, each like this one.", show_default=False)
    ],
    link: Annotated[
        str, typer.Option(metavar="RATE", help="Each machine's link, such as 100Mbit/s.", show_default=False)
    ],
    arguments: Annotated[
        list[str] | None, typer.Argument(help="The script's own arguments, after `--`.", show_default=False)
    ] = None,
    round_trip: Annotated[str, typer.Option(metavar="TIME", help="The time that `ping` shows.")] = "20ms",
    as_json: Json = False,
) -> None:
    """Run a script on this machine as if on several, and print the expected time and the loss beside its own.

    The script runs twice to its end: in a single process, and then in N. Both runs write the files that it writes.
    """
    from quorate.analyses import rehearsal

    results = rehearsal.rehearse(script, arguments or [], rehearsal.read_link(machines, link, round_trip), print_event)
    if as_json:
        print(to_json({"loops": [each.to_json() for each in results]}))
    else:
        print("\n\n".join(each.describe() for each in results))
