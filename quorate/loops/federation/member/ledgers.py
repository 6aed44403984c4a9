"""Finds a party's ledger, and notices if it is lost or an older copy.

Two witnesses remember how far a ledger has come: a folder of the user on this machine, and the federation's server.
Neither has anything of the data.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from pathlib import Path

from pydantic import BaseModel, ValidationError

from quorate.core.errors import DataError, QuorateError
from quorate.core.files import quote_path, write_atomically
from quorate.core.log import print_event
from quorate.loops.federation.member.invitation import Invitation
from quorate.loops.privacy.guarantee import EXAMPLE
from quorate.loops.privacy.party_ledger import PartyLedger, Sharing, Source
from quorate.network.identity.credentials import ClientIdentity
from quorate.privacy.differential.ledger import Ledger, has_limit, require_no_limit
from quorate.programs.rounds.messages import LedgerMark
from quorate.runs.federation.home import _find_home, private_home
from quorate.runs.privacy_ledger import LEDGER

_NAME_ONE = 'name a file on a disk that lasts, as in `quorate.DifferentialPrivacy(..., ledger="privacy.jsonl")`'
_COLLUDING = re.compile(r"against the server (?:alone|together with (\d+) part)")  # in a record of 0.9


class _Memo(BaseModel):
    """What this machine knows of the ledger at a path, or of the one that an invitation has by default."""

    format: int = 1
    path: Path
    start: str
    charges: int
    is_named: bool = False


class _Members(BaseModel):
    members: list[str] = []


def _locate_memo(key: bytes) -> Path:
    state = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
    return Path(state, "quorate", "ledgers", f"{hashlib.sha256(key).hexdigest()[:32]}.json")


def _locate_own_memo(identity: ClientIdentity) -> Path:
    return _locate_memo(identity.ca + identity.name.encode())


def _read_memo(file: Path) -> _Memo | None:
    try:
        return _Memo.model_validate_json(file.read_bytes())
    except (OSError, ValidationError):
        return None


def _write_memo(file: Path, memo: _Memo) -> None:
    with suppress(OSError):  # a container may have no such folder, and then has only the server as a witness
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomically(file, memo.model_dump_json().encode(), private=True)


def _make_loss_error(path: Path, witness: str, charges: int) -> DataError:
    return DataError(
        f"the privacy ledger `{path}` is lost, or an older copy: {witness} has seen it with {charges} charges, and an"
        " epsilon without them would be too low",
        "restore the file, or name its present place as `ledger`. If it is lost for good, or the rows are of other"
        " people, remove any copy, and let the officer begin a new one with the epsilon that is left:"
        f" quorate ledger {quote_path(path)} --limit EPSILON --replace",
    )


def _continues(ledger: PartyLedger, start: str, charges: int, may_be_replaced: bool = True) -> bool:
    """Return whether a ledger has all that a witness has seen, or is one by which the officer has replaced that."""
    if ledger.start == start or not charges:
        return ledger.count_charges() >= charges
    return may_be_replaced and ledger.is_replacement and ledger.start > start


def find_default_ledger(identity: ClientIdentity) -> Path | None:
    """Return the ledger that an invitation has used, or else the one in its folder; None if it is no file."""
    memo = _read_memo(_locate_own_memo(identity))
    own = None if identity.bundle is None else _find_home(identity.bundle) / LEDGER
    has_own = own is not None and own.exists()
    if memo is not None and (not has_own or (memo.path.exists() and not memo.is_named)):
        return memo.path if own is None or memo.path.exists() else own
    if own is None or has_own:
        return own
    for other in sorted(own.parent.parent.glob(f"*-home/{LEDGER}")):  # as after the invitation's file was renamed
        with suppress(QuorateError, OSError), Ledger(other, is_read_only=True) as file:
            sources = read_ledger(file).sources.values()
            if any(each.name == identity.name and each.federation in ("", identity.federation) for each in sources):
                return other
    return own


def require_unlimited(invitation: Invitation, what: str) -> None:
    """Raise a `RunError` if a party whose officer has set a limit would send something without noise."""
    if not invitation.is_shared:
        require_no_limit(find_default_ledger(invitation.identity), f"{what} without `privacy`", f"pass {EXAMPLE}")


def require_no_loss(path: Path, identity: ClientIdentity | None) -> None:
    """Raise a `DataError` if a file is missing that this machine knows as a ledger, also as an invitation's."""
    files = [_locate_memo(os.fsencode(path.resolve())), *([] if identity is None else [_locate_own_memo(identity)])]
    for memo in filter(None, map(_read_memo, files)):
        if memo.charges and not path.exists():
            raise _make_loss_error(path, "this machine", memo.charges)


def read_ledger(file: Ledger, home: Path | None = None) -> PartyLedger:
    """Return a party's ledger. How runs of 0.9 have shared their noise is only in their records, in a home."""
    sharings = []
    for page in ((home or file.path.parent) / "reports").glob("*.html"):
        with suppress(OSError, ValueError):
            if found := _COLLUDING.search(page.read_text("utf-8")):
                members = _Members.model_validate_json(page.with_suffix(".json").read_bytes()).members
                sharings.append((len(members), int(found[1] or 0)))
    sizes = {max(3, parties) for parties, _ in sharings}
    colluding = min((each for _, each in sharings), default=0)
    return PartyLedger(file, Sharing(3 if sizes == {3} else None, colluding))


def create_folder(path: Path) -> None:
    """Create the folder of a ledger if it is a party's home, which only its user may read."""
    if path.name == LEDGER and path.parent.name.endswith("-home"):
        with private_home(path.parent):
            return


class OwnLedger:
    """A party's ledger, which is open until `stack` is closed.

    Args:
        named: The argument `ledger`.

    Raises:
        QuorateError: If it has no place, is damaged or in use, or lacks what this machine has seen in it.
    """

    def __init__(self, named: Path | None, invitation: Invitation, stack: ExitStack) -> None:
        identity = invitation.identity
        path = named or find_default_ledger(identity)
        if path is None:
            raise QuorateError("the privacy ledger belongs beside the invitation, but that is no file", _NAME_ONE)
        if named is not None and not has_limit(named):
            require_no_limit(
                find_default_ledger(identity),
                f"a run that is charged to `{named}`",
                f"leave out `ledger`, or let the officer limit it: quorate ledger {quote_path(named)} --limit EPSILON",
            )
        self._path = path.resolve()
        self._is_named = named is not None
        self._place = "" if named is None else hashlib.sha256(os.fsencode(named)).hexdigest()[:16]
        self._memo_files = [_locate_memo(os.fsencode(self._path))]
        own = _read_memo(_locate_own_memo(identity))
        if named is None or own is None or own.is_named:
            self._memo_files.append(_locate_own_memo(identity))
        memos = [_read_memo(self._memo_files[0])]
        if named is None and own is not None and not (own.is_named and own.path != self._path and path.exists()):
            memos.append(own)
        known = [each for each in memos if each is not None and each.charges]
        if known and not path.exists():
            raise _make_loss_error(known[-1].path, "this machine", known[-1].charges)
        try:
            create_folder(path)
        except OSError as error:
            raise QuorateError(f"the privacy ledger can't be kept beside the invitation: {error}", _NAME_ONE) from error
        home = None if identity.bundle is None else _find_home(identity.bundle)
        self.ledger = read_ledger(stack.enter_context(Ledger(path)), home if self._is_named else None)
        for memo in known:
            if not _continues(self.ledger, memo.start, memo.charges):
                raise _make_loss_error(path, "this machine", memo.charges)
        if not self.ledger.start and not self.ledger.entries:
            print_event(
                f"this party begins the privacy ledger `{path}`. If the same people's rows have another one, as in"
                " another federation, stop, and use that"
            )
        if not self.ledger.entries:  # an earlier ledger at this place may have paid for the preparation that it names
            path.with_name(f"{path.name}.prepared").unlink(missing_ok=True)
            self.ledger.begin()  # a ledger of 0.9 stays as it is until a server has admitted the party
        self.ledger.source = Source(identity.federation, identity.name)
        self._remember()
        self.ledger.on_first_charge = self._remember
        stack.callback(self._remember)

    def _remember(self) -> None:
        ledger = self.ledger
        if not ledger.start:
            return
        memo = _Memo(path=self._path, start=ledger.start, charges=ledger.count_charges(), is_named=self._is_named)
        for file in self._memo_files:
            if _read_memo(file) != memo:
                _write_memo(file, memo)

    def join(self, training: int, marks: Iterable[LedgerMark]) -> None:
        """Charge a training from now on, or raise if the ledger lacks what the server has seen in it."""
        for mark in marks:
            is_same_run = mark.training == training
            if not is_same_run and mark.place != self._place:  # another `ledger`, for other people's rows
                continue
            if not _continues(self.ledger, mark.start, mark.charges, may_be_replaced=not is_same_run):
                raise _make_loss_error(self.ledger.path, "the server", mark.charges)
        self.ledger.begin()
        self._remember()
        self.ledger.source = self.ledger.source._replace(training=training)

    def make_mark(self) -> LedgerMark | None:
        """Return what the server is to remember; None until the ledger has passed `join`."""
        ledger = self.ledger
        if not ledger.source.training:
            return None
        return LedgerMark(self._place, ledger.start, ledger.count_charges(), ledger.source.training)
