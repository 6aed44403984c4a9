"""A party's call of `prepare_columns` in a federation: its ledger, its connection, and its copy of the result."""

from __future__ import annotations

import asyncio
import os
import threading
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from math import sqrt
from pathlib import Path
from typing import NamedTuple

import torch.distributed as dist
from pydantic import BaseModel, ValidationError

from quorate.core.errors import QuorateError, RecipeError, RunError
from quorate.core.files import write_atomically
from quorate.core.log import print_event
from quorate.loops.columns.exact import compute_exactly
from quorate.loops.columns.noisy import find_deviation
from quorate.loops.columns.prepared import Preparation
from quorate.loops.columns.privacy_check import make_exact_error, require_private_inputs
from quorate.loops.columns.request import Request
from quorate.loops.columns.terms import OwnColumns, Stages
from quorate.loops.federation.member.home import load_signer, open_account, open_home
from quorate.loops.federation.member.invitation import Invitation, read_invitation
from quorate.loops.federation.member.ledgers import require_unlimited
from quorate.loops.federation.preparation.client import Preparer
from quorate.loops.federation.preparation.messages import Preparing
from quorate.loops.federation.preparation.payer import Payer
from quorate.loops.federation.trust_settings import EXAMPLES
from quorate.loops.privacy.account import Account, choose_preparation_noise
from quorate.loops.privacy.guarantee import DifferentialPrivacy

_CALLS: Counter[str] = Counter()  # that have ended, by invitation
RESULTS: dict[str, list[Preparation]] = {}
"""What this process has prepared, by the name of its party, for the party's record."""


class Options(NamedTuple):
    """The arguments `federation`, `members`, `run` and `timeout`."""

    invitation: str | os.PathLike[str]
    members: Sequence[str] | None
    run: str | None
    timeout: float


class _Copy(BaseModel):
    """What a party keeps in its folder, with the digest of the rows that it had then."""

    digest: str
    preparation: Preparation


def prepare_with_server(
    request: Request, own: OwnColumns, people: Sequence[int], privacy: DifferentialPrivacy | None, options: Options
) -> Preparation:
    """Return the result of all parties, or that which the run has stored."""
    if not isinstance(options.invitation, str | os.PathLike):
        raise QuorateError(f"`federation` must be a path, got {options.invitation!r}", 'federation="invitation.json"')
    invitation = read_invitation(options.invitation)
    if invitation.is_shared:
        raise QuorateError(
            "`prepare_columns` needs each party once, but a shared secret does not tell them apart",
            "give each party a file of its own: quorate federation invite FOLDER NAME --out NAME.json",
        )
    key = os.fspath(options.invitation)
    opening = Preparing(call=_CALLS[key], request=request, keys=None, run=options.run)
    pinned = _read_members(options.members)
    is_first = (dist.get_rank() if dist.is_initialized() else int(os.environ.get("RANK", "0"))) == 0
    with ExitStack() as stack:
        account = None
        payer = None
        if privacy is None:
            require_unlimited(invitation, "`prepare_columns`")
            compute_exactly(request, own, people).close()  # which refuses wrong values before the others wait
        elif is_first:
            account = open_account(privacy, invitation, stack)
            payer = Payer(account, request, own, people)

        def begin(tickets: Sequence[str]) -> Stages:
            if privacy is None:
                return compute_exactly(request, own, people)
            assert payer is not None
            return payer.begin(tickets)

        ticket = None if payer is None else payer.ticket
        signer = load_signer(invitation, pinned, pinned is not None) if is_first else None
        preparer = Preparer(invitation.identity, opening, signer, pinned, ticket, begin, print_event)
        found = _run_in_thread(preparer, options.timeout)
        found = _follow_copy(found, invitation, opening, own, is_new=bool(preparer.names))
        if payer is not None:
            payer.note_result()
        if is_first:
            _describe(found, preparer.names, account)
    _CALLS[key] += 1
    RESULTS.setdefault(invitation.identity.name, []).append(found)
    return found


def require_private_columns(invitation: Invitation) -> None:
    """Raise a `RunError` if this process has columns that epsilon does not cover; the server knows earlier ones."""
    results = RESULTS.get(invitation.identity.name, ())
    if any(each.format == 1 for each in results):  # a run of 0.9 keeps its rules, and its record names such columns
        return
    if any(each.request.privacy is None for each in results):
        raise make_exact_error()
    require_private_inputs()


def _read_members(members: Sequence[str] | None) -> frozenset[bytes] | None:
    try:
        return None if members is None else frozenset(map(bytes.fromhex, members))
    except (TypeError, ValueError):
        raise RecipeError(f"`members` is {members!r:.60}", EXAMPLES["members"]) from None


def _run_in_thread(preparer: Preparer, timeout: float) -> Preparation | None:
    """Run the connection on an event loop of its own, since a notebook's thread has one already."""
    result: Future[Preparation | None] = Future()
    is_abandoned = threading.Event()

    async def run() -> None:
        task = asyncio.create_task(preparer.run(timeout))
        while not (task.done() or is_abandoned.is_set()):
            await asyncio.wait([task], timeout=0.1)
        task.cancel()
        try:
            result.set_result(await task)
        except BaseException as error:
            result.set_exception(error)

    thread = threading.Thread(target=lambda: asyncio.run(run()), name="preparation", daemon=True)
    thread.start()
    try:
        return result.result()
    finally:
        is_abandoned.set()
        thread.join()


def _follow_copy(
    found: Preparation | None, invitation: Invitation, opening: Preparing, own: OwnColumns, is_new: bool
) -> Preparation:
    """Keep a new result beside the invitation; return that copy if the server has lost the result."""
    path: Path | None = None
    copy = None
    with suppress(OSError, ValidationError):  # a read-only folder only lacks the copy
        if (home := open_home(invitation)) is not None:
            path = home / f"prepared-{opening.call + 1}.json"
            copy = _Copy.model_validate_json(path.read_bytes())
    if found is None:
        if copy is None or opening.request.describe_difference(copy.preparation.request):
            raise RunError(
                "the run is training already, but neither its server nor this party has the result of this call of"
                " `prepare_columns`",
                "put a file of `PreparedColumns.save` into the server's folder as `columns.json`; for a new run, start"
                " the server with another --out",
            )
        found = copy.preparation
    digest = own.compute_digest()
    if not is_new and copy is not None and copy.preparation == found:
        if copy.digest != digest:
            raise RunError(
                "this party's rows have changed since the run has prepared its columns",
                "to prepare them again, start the server with another --out; to go on with the run's columns, delete"
                f" {path}",
            )
    elif path is not None:
        with suppress(OSError):
            write_atomically(path, _Copy(digest=digest, preparation=found).model_dump_json().encode(), private=True)
    return found


def _describe(found: Preparation, names: Sequence[str], account: Account | None) -> None:
    request = found.request
    columns = f"{len(request.numeric)} numeric and {len(request.categorical)} categorical columns"
    source = f"under masks, with {', '.join(names)}" if names else "as the run has stored them"
    print_event(f"prepared {columns} of {found.statistics.rows:,} rows, {source}")
    if account is None or request.privacy is None:
        return
    share = find_deviation(request, choose_preparation_noise(request.privacy))
    noise = share * sqrt(request.workers / (request.workers - request.privacy.colluding))
    print_event(
        f"each count has noise of about {noise:.2g}, and each mean of about"
        f" {noise / max(1, found.statistics.rows) / 2:.1%} of its range; {account.describe()}"
    )
