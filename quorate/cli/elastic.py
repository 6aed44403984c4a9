"""The commands of elastic workers."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Annotated

import typer

from quorate.cli.declarations import Command
from quorate.cli.runs import log
from quorate.core.errors import QuorateError
from quorate.core.single_run import single_run


@Command(quiet=True)
@single_run()
def member(address: str, number: Annotated[int, typer.Option()] = 0) -> None:
    """Run one of the initial workers of an elastic run; started by `quorate run --elastic`."""
    from quorate.engines.processes.launcher import report_error
    from quorate.runs.elastic_worker import ElasticMember, record_failure

    launcher, joined = os.getppid(), None
    try:
        joined = ElasticMember(address)
        joined.run()
    except QuorateError as error:
        if os.getppid() == launcher:
            report_error(number, error)
        else:  # the launcher was killed, and can't record the failure
            log(f"error: {error}")
            if joined is not None:
                record_failure(joined, error)
        _exit_immediately(1)
    except KeyboardInterrupt:
        raise typer.Exit(130) from None


@Command("Try and run", 5, "join an elastic run as a worker", quiet=True)
@single_run()
def join(
    address: Annotated[str, typer.Argument(help="HOST:PORT, printed by `quorate run --elastic`.", show_default=False)],
    batch: Annotated[int, typer.Option(help="Batch size of this worker; 0 for the recipe's.", min=0)] = 0,
    data: Annotated[Path | None, typer.Option(envvar="QUORATE_DATA", help="Local folder of data sets.")] = None,
) -> None:
    """Join a running elastic run as a worker, from this machine or another, until it ends."""
    os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "FATAL")
    from quorate.runs.elastic_worker import ElasticMember

    joined = ElasticMember(address, batch, data, own_terminal=True)
    try:
        joined.run()
    except QuorateError as error:
        log(f"error: {error}")
        _exit_immediately(1)
    print(f"the run has ended: {joined.where}")


def _exit_immediately(status: int) -> None:
    """Exit this process at once: a normal exit would wait for threads that are blocked on a peer, or abort them."""
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(status)
