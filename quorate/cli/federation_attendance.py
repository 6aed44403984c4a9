"""The commands `quorate federation ...` of a site that stays connected: attend, approve, log and report."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager, ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from quorate.cli.devices import TrainingDevice, TrainingThreads
from quorate.cli.federation_identity import require_installed, write_output
from quorate.cli.federation_queue import MetricsAddress, PageAddress, check_allowed_hosts
from quorate.cli.options import INTERRUPTED, AllowHost, Json, Proxy, err_console, out_console
from quorate.core.errors import RecipeError
from quorate.core.extras import require
from quorate.core.files import to_json
from quorate.core.log import format_log_line
from quorate.core.terminal import escape_line

if TYPE_CHECKING:
    from quorate.sites.site.attend import Attendant  # needs gRPC

Home = Annotated[Path, typer.Argument(help="The client's home folder, such as `north-home`.", show_default=False)]


def attend(
    bundle: Annotated[
        Path, typer.Argument(help="The client's bundle, created by `quorate federation invite`.", show_default=False)
    ],
    data: Annotated[
        Path, typer.Option(envvar="QUORATE_DATA", help="Folder of this client's data.", show_default=False)
    ],
    rules: Annotated[
        Path,
        typer.Option(
            help="File with this site's rules. The site only joins training runs that they allow.", show_default=False
        ),
    ],
    home: Annotated[
        Path | None,
        typer.Option(help="Folder for this client's state. Default: a folder next to the bundle.", show_default=False),
    ] = None,
    code: Annotated[
        Path | None,
        typer.Option(help="Folder with this site's copies of code that the rules allow.", show_default=False),
    ] = None,
    proxy: Proxy = None,
    page: PageAddress = None,
    metrics: MetricsAddress = None,
    allow_host: AllowHost = None,
    device: TrainingDevice = None,
    threads: TrainingThreads = None,
) -> None:
    """Stay connected, and join every training run that this site's rules allow. The data stays on this machine."""
    require_installed()
    from quorate.network.proxy import use_proxy
    from quorate.network.signals import run_until_signal
    from quorate.sites.site.attend import Attendant

    hosts = check_allowed_hosts(allow_host, page, metrics)
    use_proxy(proxy)
    folder = home or bundle.with_name(f"{bundle.stem}-home")
    try:
        attendant = Attendant(bundle, folder, data, rules, code, _log, device=device, threads=threads)
        with ExitStack() as served:
            if page is not None:
                served.enter_context(_serve_page(page, attendant, rules, bundle, hosts))
            if metrics is not None:
                served.enter_context(_serve_metrics(metrics, attendant, bundle, hosts))
            run_until_signal(attendant.run())
    except KeyboardInterrupt:
        _log("disconnected; the same command reconnects")
        raise typer.Exit(INTERRUPTED) from None


def _serve_page(
    address: str, attendant: Attendant, rules: Path, bundle: Path, hosts: Sequence[str]
) -> AbstractContextManager[str]:
    """Return a context manager that serves the site's live web page at `address`."""
    from quorate.network.identity.credentials import ClientIdentity
    from quorate.sites.pages import server, site_page

    shown = site_page.page(attendant.site, rules, ClientIdentity.load(bundle), lambda: attendant.connected)
    return server.serve_page(address, shown, _log, hosts)


def _serve_metrics(
    address: str, attendant: Attendant, bundle: Path, hosts: Sequence[str]
) -> AbstractContextManager[str]:
    """Return a context manager that serves the site's Prometheus metrics at `address`."""
    require("metrics", "prometheus_client")
    from quorate.network.identity.credentials import ClientIdentity
    from quorate.sites import monitoring

    watched = monitoring.watch_site(attendant.site, ClientIdentity.load(bundle), lambda: attendant.connected)
    return monitoring.serve_monitoring(address, watched, _log, hosts)


def _log(text: str) -> None:
    """Print a formatted log line to standard error."""
    err_console.print(format_log_line(text), markup=False, soft_wrap=True)


def approve(
    home: Home,
    training: Annotated[str, typer.Argument(help="Name or id of the training run.", show_default=False)],
    refuse: Annotated[bool, typer.Option("--refuse", help="Refuse to take part.")] = False,
    why: Annotated[str, typer.Option(help="Reason for the decision; shown to the federation's operator.")] = "",
    by: Annotated[
        str, typer.Option(help="Name of the person who decides, for the reports. Default: the current user.")
    ] = "",
    withdraw: Annotated[
        bool, typer.Option("--withdraw", help="Withdraw the approval of this training run's analysis plan.")
    ] = False,
) -> None:
    """Approve or refuse this site's participation in a training run that is waiting for manual approval."""
    from quorate.sites.home.promise import read_promise
    from quorate.sites.home.site import Site

    if withdraw:
        write_output(f"studies in the plan of `{Site(home)._withdraw_plan(training, by).name}` wait for approval again")
        return
    decided = Site(home).decide(training, refuse, why, by)
    promise = read_promise(Site(home))
    if promise and not refuse:
        write_output(promise)
    if decided.plan and not refuse:
        write_output(f"this site takes part in all studies within the analysis plan of `{decided.name}`")
        return
    if decided.state == "ended":
        write_output(f"this site sends the withheld results if the server repeats `{decided.name}`")
        return
    write_output(f"this site {'does not take part' if refuse else 'takes part'} in `{decided.name}`")


def log(
    home: Home,
    last: Annotated[int, typer.Option(help="Number of most recent lines to show; 0 shows all.", min=0)] = 50,
    problems: Annotated[bool, typer.Option("--problems", help="Show only events that need attention.")] = False,
    as_json: Json = False,
) -> None:
    """Show this site's event log, with what each training run asks of the site."""
    from quorate.sites.home.site import Site
    from quorate.sites.site.event_log import format_events, select_events

    site = Site(home)
    events = select_events(site, last, problems)
    if as_json:
        for event in events:
            print(to_json(event))
        return
    for line in format_events(site, events):
        out_console.print(escape_line(line))


def report(
    home: Home,
    training: Annotated[
        str, typer.Option(help="Name of the training run to report on. Default: a register of all runs of a year.")
    ] = "",
    year: Annotated[
        int | None, typer.Option(help="Year that the register covers. Default: this year.", show_default=False)
    ] = None,
    withdrawn: Annotated[
        str,
        typer.Option(
            metavar="DAY", help="Report what to do about a consent that was withdrawn on this day, such as 2026-05-01."
        ),
    ] = "",
    person: Annotated[
        str,
        typer.Option(
            metavar="TEXT", help="With --withdrawn: the person who withdrew consent, as written in the site's table."
        ),
    ] = "",
    out: Annotated[
        Path | None, typer.Option(help="HTML file to write. Default: a file in the current folder.", show_default=False)
    ] = None,
) -> None:
    """Write an HTML report for the data protection officer on a training run, a year, or a withdrawn consent."""
    from quorate.sites.officer import report as reports
    from quorate.sites.officer import withdrawal

    if person and not withdrawn:
        raise RecipeError("--person needs the day on which the consent was withdrawn", "--withdrawn 2026-05-01")
    if withdrawn:
        written = [withdrawal.write(home, withdrawn, person, out)]
    else:
        written = list(reports.write(home, training, year, out))
    for path in written:
        write_output(str(path))
