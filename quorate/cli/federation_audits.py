"""The commands `quorate federation key` and `auditor`, for audits under secure aggregation."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from quorate.cli.federation_identity import require_installed, write_output
from quorate.cli.options import INTERRUPTED, Proxy, Seed, err_console
from quorate.core.errors import RecipeError
from quorate.core.log import format_log_line

Bundle = Annotated[Path, typer.Argument(help="The bundle created by `quorate federation invite`.", show_default=False)]
Home = Annotated[
    Path | None,
    typer.Option(help="Folder that holds the private key. Default: a folder next to the bundle.", show_default=False),
]


def key(
    bundle: Bundle,
    auditor: Annotated[
        bool, typer.Option("--auditor", help="Print the auditor's key instead of the client's.")
    ] = False,
    home: Home = None,
) -> None:
    """Print a client's public key (for `members` and for its auditor), or an auditor's (for `auditors`)."""
    require_installed()
    from quorate.network.identity.credentials import ClientIdentity
    from quorate.privacy.secure_aggregation.common.vaults import identity
    from quorate.runs.federation.auditor_keys import load_auditor_key
    from quorate.runs.federation.home import private_home

    ClientIdentity.load(bundle)
    folder = _choose_home(bundle, home)
    with private_home(folder):
        write_output((load_auditor_key(folder) if auditor else identity(folder)).public.hex())


def audit(
    bundle: Bundle,
    recipe: Annotated[
        Path,
        typer.Argument(
            help="The run's recipe; or FILE.py:FUNCTION, which returns a script's `Loop` for a folder of data.",
            show_default=False,
        ),
    ],
    clients: Annotated[
        Path,
        typer.Option(
            help="TOML file with an array of tables named `client`. Each has a client's `number`, its public `key`, and"
            " the folder with the copy of its `data`.",
            show_default=False,
        ),
    ],
    home: Home = None,
    give_up: Annotated[
        float | None,
        typer.Option(
            metavar="SECONDS",
            min=0,
            help="Exit after this many seconds without contact with the server. Default: never.",
        ),
    ] = None,
    proxy: Proxy = None,
    seed: Seed = None,
) -> None:
    """Run an auditor, which recomputes updates from copies of the clients' data and reports if they match."""
    require_installed()
    from quorate.loops.federation.audits.command import audit_script
    from quorate.network.identity.credentials import ClientIdentity
    from quorate.network.proxy import use_proxy
    from quorate.network.signals import run_until_signal
    from quorate.runs import run as runs
    from quorate.runs.federation.auditor import read_clients, run_auditor
    from quorate.runs.federation.home import private_home
    from quorate.runs.recipe.private_defaults import with_private_defaults
    from quorate.tasks.data import readable

    is_script = recipe.name.partition(":")[0].endswith(".py")
    if is_script and seed is not None:
        raise RecipeError(
            f"`--seed {seed}` overrides a recipe's seed, but `{recipe}` is a script", "leave out `--seed`"
        )
    use_proxy(proxy)
    identity = ClientIdentity.load(bundle)
    chosen = None if is_script else with_private_defaults(runs.load_recipe(recipe, seed, None))
    listed = read_clients(clients)
    folder = _choose_home(bundle, home)
    try:
        with private_home(folder), readable():
            if chosen is None:
                audit_script(identity, str(recipe), folder, listed, give_up, _log)
            else:
                run_until_signal(run_auditor(identity, chosen, folder, listed, give_up=give_up, log=_log))
    except KeyboardInterrupt:
        _log("disconnected; the same command reconnects")
        raise typer.Exit(INTERRUPTED) from None
    write_output("the run is finished")


def _choose_home(bundle: Path, home: Path | None) -> Path:
    """Return `home`, or by default the folder `NAME-home` next to the bundle."""
    from quorate.runs.federation.home import _find_home

    return home or _find_home(bundle)


def _log(text: str) -> None:
    """Print a formatted log line to standard error."""
    err_console.print(format_log_line(text), markup=False, soft_wrap=True)
