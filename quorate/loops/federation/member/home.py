"""The folder beside a party's invitation, which has its key, its ledger and its records."""

from __future__ import annotations

import os
from contextlib import ExitStack
from pathlib import Path

from quorate.core.errors import QuorateError
from quorate.core.extras import require
from quorate.core.keys import KEY_BYTES, Signer
from quorate.loops.federation.member.invitation import Invitation
from quorate.loops.federation.member.ledgers import OwnLedger
from quorate.loops.privacy.account import Account
from quorate.loops.privacy.guarantee import DifferentialPrivacy
from quorate.privacy.secure_aggregation.common.vaults import identity
from quorate.runs.federation.home import _find_home, private_home


def open_home(invitation: Invitation) -> Path | None:
    """Create a party's folder, which only its user can read; None if the invitation is no file of its own."""
    bundle = invitation.identity.bundle
    if bundle is None or invitation.is_shared:
        return None
    home = _find_home(bundle)
    with private_home(home):
        return home


def open_ledger(privacy: DifferentialPrivacy, invitation: Invitation, stack: ExitStack) -> OwnLedger:
    """Open a party's ledger until `stack` is closed."""
    require("runs with `privacy`", "dp_accounting")
    if invitation.is_shared:
        raise QuorateError(
            "`privacy` keeps an account for each party by its name, which a shared secret does not give",
            "give each party a file of its own: quorate federation invite FOLDER NAME --out NAME.json",
        )
    return OwnLedger(privacy._ledger, invitation, stack)


def open_account(privacy: DifferentialPrivacy, invitation: Invitation, stack: ExitStack) -> Account:
    """Do the same, and return the ledger under the script's guarantee."""
    return Account(open_ledger(privacy, invitation, stack).ledger, privacy._settings)


def load_signer(invitation: Invitation, pinned: frozenset[bytes] | None, is_known: bool) -> Signer:
    """Return the key by which others know this worker; a new one unless it `is_known`."""
    if not is_known:
        return Signer(os.urandom(KEY_BYTES))
    bundle = invitation.identity.bundle
    if bundle is None:
        raise QuorateError(
            "`members` and `audits` know each worker by a key beside its invitation, which a shared secret or a"
            " variable lacks",
            "give each worker a file of its own: quorate federation invite FOLDER NAME --out NAME.json",
        )
    hint = f"give the others the output of `quorate federation key {bundle}`"
    if not (_find_home(bundle) / "identity.key").exists():
        raise QuorateError(f"this worker has no key in `{_find_home(bundle)}`", hint)
    signer = identity(_find_home(bundle))
    if pinned is not None and signer.public not in pinned:
        raise QuorateError(
            f"`members` lacks this worker's own key, {signer.public.hex()}", "give all workers the same whole list"
        )
    return signer
