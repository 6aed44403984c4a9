"""`quorate federation auditor` for the function of a script."""

from __future__ import annotations

import inspect
import secrets
from collections.abc import Callable, Sequence
from contextlib import closing
from math import inf
from pathlib import Path

from quorate.core import registry
from quorate.core.errors import DataError, RecipeError
from quorate.loops.federation.audits.auditor import Auditor
from quorate.loops.federation.member.invitation import Invitation
from quorate.loops.federation.member.link import GrpcLink
from quorate.network.identity.credentials import ClientIdentity
from quorate.programs.rounds.messages import (
    Hello,
)
from quorate.runs.federation.auditor import AuditedClient
from quorate.runs.federation.auditor_keys import load_auditor_key


def audit_script(
    identity: ClientIdentity,
    function: str,
    home: Path,
    clients: Sequence[AuditedClient],
    give_up: float | None,
    log: Callable[[str], None],
) -> None:
    """Audit a run until it is over; `function` is FILE.py:NAME."""
    if function.endswith(".py"):
        raise RecipeError(
            f"`{function}` is not a recipe; name the function that returns its `Loop`", f"{function}:agreed"
        )
    if any(each.part for each in clients):
        raise DataError("`part` divides only a recipe's data", "give each client a folder of its own as `data`")
    create = registry.find("program", function)
    try:
        inspect.signature(create).bind(None)
    except TypeError:
        raise RecipeError(
            f"`{function}` must take one argument, the folder of a worker's data", "def agreed(folder):"
        ) from None
    key = load_auditor_key(home)
    auditor = Auditor(create, clients, key)
    hello = Hello(process=secrets.randbits(52), auditor=key.public.hex())
    invitation = Invitation(identity, is_shared=False)
    with closing(GrpcLink(invitation, auditor.setup, hello, inf if give_up is None else give_up, log)) as link:
        auditor.serve(link)
