"""The server keeps an encrypted copy of each site's privacy account, for a site whose machine is restored."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path

from quorate.core.files import write_atomically
from quorate.network.background import suppress_and_report
from quorate.sites.protocol import Notice, Report, digest_deposit

FOLDER = "accounts"
"""The folder of the copies, in that of the federation."""
Answer = Callable[[int, Report], Awaitable[Notice]]


def keep_deposits(answer: Answer, federation: Path, log: Callable[[str], None]) -> Answer:
    """Wrap the function that answers sites so that it also stores and returns their encrypted privacy accounts.

    A site can replace only the copy that it has seen, and so has merged into its own account.
    """

    async def answer_with_deposit(number: int, report: Report) -> Notice:
        """Store a site's encrypted privacy account and answer its report, attaching a copy it has not seen."""
        path, stored = federation / FOLDER / str(number), None
        with suppress_and_report("keeping the sites' privacy accounts", log):
            stored = path.read_bytes().decode("ascii", "replace") if path.exists() else ""
            if report.deposit and report.seen_deposit == digest_deposit(stored):
                path.parent.mkdir(exist_ok=True)
                write_atomically(path, report.deposit.encode())
                stored = report.deposit
        if stored is None or report.seen_deposit == digest_deposit(stored):
            return await answer(number, report)
        notice = await answer(number, report.model_copy(update={"seen": -1}))  # at once
        return notice.model_copy(update={"deposit": stored})

    return answer_with_deposit
