"""What the commands do for a federation whose workers run their own loops."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from quorate.cli.federation_identity import require_installed, write_output
from quorate.cli.options import RunFolder, err_console
from quorate.core.errors import RecipeError
from quorate.core.extras import require
from quorate.core.files import quote_path

if TYPE_CHECKING:
    from quorate.engines.grpc.control_plane import Status  # needs gRPC


def is_run_of_loops(run: Path) -> bool:
    """Return whether a folder is that of a server without a recipe."""
    from quorate.runs import run_folder

    if not (run / "run.json").is_file():
        return False
    facts = run_folder.read(run)
    return facts["recipe"] is None and facts["engine"] == "federation"


@contextmanager
def show_run(
    where: Path,
    page: str | None,
    metrics: str | None,
    hosts: Sequence[str],
    log: Callable[[str], None],
    query: Callable[[], Status],
) -> Iterator[None]:
    """Serve the live page and the metrics, each if it has an address, and note those for `quorate resume`."""
    from quorate.runs import run_folder

    with ExitStack() as served:
        if page is not None:
            from quorate.sites.pages import loops, server

            served.enter_context(server.serve_page(page, loops.make_page(where, query), log, hosts))
        if metrics is not None:
            require("metrics", "prometheus_client")
            from quorate.sites import loops_monitoring, monitoring

            served.enter_context(monitoring.serve_monitoring(metrics, loops_monitoring.watch_loops(query), log, hosts))
        run_folder.update(where, {"shown": {"page": page, "metrics": metrics, "hosts": list(hosts)}})
        yield


def write_report(runs: Sequence[Path], out: Path, has_figure: bool) -> Path:
    """Write the report of a run of loops, which must be the only one."""
    if len(runs) > 1 or has_figure:
        run = next(filter(is_run_of_loops, runs))
        raise RecipeError(
            f"`{run}` has no recipe, so it has only a report of its own", f"quorate report {quote_path(run)}"
        )
    require_installed()
    from quorate.sites.pages import loops

    return loops.write_report(runs[0], out)


def export_model(run: Path, out: Path, step: int | None, has_other_options: bool) -> None:
    """Write a model of a run of loops as a `state_dict`."""
    if has_other_options:
        raise RecipeError(
            f"the server of `{run}` has the weights, but not the code of the model",
            "--format safetensors, and then `model.load_state_dict(safetensors.torch.load_file(FILE))`",
        )
    require_installed()
    from quorate.loops.federation.server import steering

    for note in steering.export_model(run, step, out):
        err_console.print(note, markup=False)


def rewind(
    run: RunFolder,
    step: Annotated[int, typer.Option(min=0, help="The step of a model that the server has kept.", show_default=False)],
) -> None:
    """Take a stopped or finished run of your own loops back to an earlier model."""
    require_installed()
    from quorate.loops.federation.server import steering

    steering.rewind(run, step)
    write_output(f"the run is back at step {step}; `quorate resume {quote_path(run)}` continues from there")
    write_output("restart the workers whose scripts count their own steps or epochs, since these would end too early")
