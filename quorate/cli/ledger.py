"""The command that prints a party's privacy ledger, and sets its limit."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from rich.markup import escape
from rich.table import Table

from quorate.cli.declarations import Command
from quorate.cli.options import Json, out_console
from quorate.core.errors import DataError
from quorate.core.files import quote_path, to_json
from quorate.core.terminal import escape_line

if TYPE_CHECKING:
    from quorate.loops.privacy.register import Row
    from quorate.network.identity.credentials import ClientIdentity

_DELTA = 1e-5
_NOUNS = {"opacus": "Opacus step", "recipe": "recipe's update"}


@Command("Check privacy and security", 4, "print what a party's runs have spent, or set its limit")
def ledger(
    file: Annotated[Path, typer.Argument(help="The ledger, or the party's invitation NAME.json.", show_default=False)],
    limit: Annotated[
        float | None,
        typer.Option(metavar="EPSILON", help="Set the limit for all runs together. A missing ledger is created."),
    ] = None,
    delta: Annotated[float | None, typer.Option(help="The delta. Default: that of the limit, or 1e-5.")] = None,
    colluding: Annotated[
        int | None, typer.Option(help="The parties that may help the server. Default: that of the limit, or 1.")
    ] = None,
    people: Annotated[bool, typer.Option("--people", help="With --limit: each run must declare `people`.")] = False,
    replace: Annotated[
        bool, typer.Option("--replace", help="With --limit: begin a new ledger in place of one that is lost for good.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Print the register of all runs in a party's privacy ledger. --limit sets a limit that no script can raise."""
    from quorate.loops.federation.member.ledgers import create_folder, read_ledger, require_no_loss
    from quorate.loops.privacy.account import format_epsilon, require_unit
    from quorate.loops.privacy.guarantee import make_guarantee
    from quorate.loops.privacy.register import list_runs
    from quorate.privacy.differential.ledger import Ledger

    path, identity = _find_ledger(file)
    if not replace or limit is None:
        require_no_loss(path, identity)
    if limit is not None:
        make_guarantee(epsilon=limit, delta=_DELTA if delta is None else delta, colluding=colluding or 0)
        create_folder(path)
    elif not path.is_file():
        raise DataError(f"there is no ledger `{path}`", f"to begin one: quorate ledger {quote_path(file)} --limit 3")
    with Ledger(path, is_read_only=limit is None) as opened:
        own = read_ledger(opened)
        known = own.limit or make_guarantee(epsilon=1.0, delta=_DELTA)
        terms = make_guarantee(
            epsilon=limit or known.epsilon,
            delta=known.delta if delta is None else delta,
            colluding=known.colluding if colluding is None else colluding,
            has_people=people or known.has_people or any(each.has_people for each in own.entries),
        )
        if limit is not None:
            require_unit(own, terms.has_people)
            own.set_limit(terms)
            if replace:
                own.note_replacement()
    rows = list_runs(own, terms.delta, terms.colluding)
    spent = rows[-1].total if rows else 0.0
    if as_json:
        facts = {"ledger": str(path), "epsilon": spent, "delta": terms.delta, "colluding": terms.colluding}
        officers = None if own.limit is None else own.limit.epsilon
        print(to_json(facts | {"limit": officers, "runs": [each._asdict() for each in rows]}))
        return
    if rows:
        out_console.print(_make_table(rows))
    lines = [
        f"Ledger: {path}",
        f"Spent: {terms.model_copy(update={'epsilon': float(format_epsilon(spent))}).describe()}",
        f"Limit: {own.limit.describe() if own.limit else 'none, so only the `epsilon` of each script limits it'}",
    ]
    if own.is_replacement:
        lines.append("This ledger replaces a lost one, and lacks what that has recorded.")
    out_console.print("\n".join(lines), markup=False, soft_wrap=True)


def _find_ledger(file: Path) -> tuple[Path, ClientIdentity | None]:
    """Return a ledger itself, or that of an invitation with its identity."""
    from quorate.loops.federation.member.invitation import read_invitation
    from quorate.loops.federation.member.ledgers import find_default_ledger

    if file.suffix != ".json":
        return file, None
    if file.is_file() and file.read_bytes().startswith(b'{"privacy_ledger"'):
        return file, None
    identity = read_invitation(file).identity
    found = find_default_ledger(identity)
    if found is None:
        raise DataError(f"`{file}` is a shared secret, which has no ledger", "name the ledger's file")
    return found, identity


def _make_table(rows: Sequence[Row]) -> Table:
    from quorate.loops.privacy.account import format_epsilon

    table = Table("date (UTC)", "federation", "as", "run", "paid for", box=None, pad_edge=False)
    for title in ("least noise", "epsilon", "total"):
        table.add_column(title, justify="right")
    for row in rows:
        paid = ", ".join(f"{n:,} {_NOUNS.get(each, each)}{'s' * (n != 1)}" for each, n in row.charges.items())
        texts = (row.date[:16].replace("T", " "), row.federation, row.name, row.record.rpartition("-")[0], paid)
        numbers = (f"{row.noise:.4g}", format_epsilon(row.epsilon), format_epsilon(row.total))
        table.add_row(*(escape(escape_line(each)) or "-" for each in texts), *numbers)
    return table
