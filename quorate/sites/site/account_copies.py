"""Keeps the copies of a site's privacy account up to date: on its own machine, and at the server.

The server must not read its copy, because the cost of DP-SGD reveals how many rows one person has.
"""

from __future__ import annotations

import base64
import os
import zlib
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryFile

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from quorate.core.errors import QuorateError
from quorate.core.log import Problem
from quorate.network import background
from quorate.network.identity.credentials import ClientIdentity
from quorate.sites.home.account import Account, locate_copy, merge, parse, serialize
from quorate.sites.home.site import Site
from quorate.sites.protocol import LONGEST_DEPOSIT, Notice, Report, digest_deposit

_NAME = "the privacy account"
_NONCE = 12  # bytes
_BLOCK = 4096  # bytes to which a copy is padded: its length must not reveal the numbers in it


class AccountCopies:
    """Synchronizes the copies of a connected site's privacy account.

    The server's copy is encrypted with a key that is derived from the site's private key. The server can neither read
    it nor increase it. It can withhold it, and then the other copies still apply.

    Args:
        log: Is called with each event, as a line of text.
    """

    def __init__(self, site: Site, identity: ClientIdentity, log: Callable[[str], None]) -> None:
        """Prepare to synchronize copies of the privacy account, with a cipher derived from the client's key."""
        self._site, self._identity, self._log = site, identity, log
        self._cipher = ChaCha20Poly1305(HKDF(SHA256(), 32, None, b"quorate privacy account").derive(identity.key))
        self.local: Path | None = None
        """The copy outside the home; None if there is none."""
        self._seen = digest_deposit("")  # of the server's copy
        self._deposited: str | None = None  # its content; None until that is merged into the account
        self._received = ""
        self._modified = 0

    def open(self) -> None:
        """Merge the account's copies on this machine, and import the costs of training runs of version 0.3."""
        copy = locate_copy(self._identity.ca, self._identity.name)
        try:
            copy.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            TemporaryFile(dir=copy.parent).close()
            self.local = copy
        except OSError as error:
            self._log(
                Problem(
                    f"no copy of the privacy account can be kept in `{copy.parent}` ({error.strerror}), so only the"
                    " server's copy completes a restored home; set XDG_STATE_HOME to a folder that can be written"
                )
            )
        try:
            account, old = Account(self._site.home, self.local), self._site.rebuild_account()
            at_home = parse(account.path.read_bytes()) if account.path.exists() else {}
            account.add(old)
            if account.read() != merge(at_home or {}, old):
                self._note_restoration(f"in the home was incomplete; its copy `{copy}` completes it")
        except QuorateError as error:
            self._note_problem(error)

    def has_changed(self) -> bool:
        """Return whether the account has changed since the last call."""
        path = Account(self._site.home).path
        before, self._modified = self._modified, path.stat().st_mtime_ns if path.exists() else 0
        return before != self._modified

    def attach(self, report: Report) -> Report:
        """Return the report with the encrypted account attached, if the server's copy is out of date."""
        deposit = ""
        if self._deposited is not None:
            try:
                entries = Account(self._site.home, self.local).read()
                background.clear(_NAME)
                deposit = self._seal(text) if entries and (text := serialize(entries)) != self._deposited else ""
            except QuorateError as error:
                self._note_problem(error)
        fits = len(deposit) <= LONGEST_DEPOSIT
        if not fits:
            self._note_problem(QuorateError("the privacy account has become too large for a copy at the server"))
        return report.model_copy(update={"deposit": deposit if fits else "", "seen_deposit": self._seen})

    def receive(self, notice: Notice) -> None:
        """Merge the server's copy into the account; if the local account is damaged, retry with a later notice."""
        if notice.deposit is not None:
            self._seen, self._deposited = digest_deposit(notice.deposit), None
            text = self._unseal(notice.deposit) if notice.deposit else ""
            if text is None:
                self._log(
                    Problem(
                        "the server's copy of the privacy account is damaged or was encrypted with another key:"
                        " replaced"
                    )
                )
            self._received = text or ""
        if self._deposited is not None:
            return
        try:
            entries = parse(self._received) if self._received else None
            if entries and Account(self._site.home, self.local).add(entries):
                self._note_restoration("on this machine was incomplete; the server's copy completes it")
            self._deposited = self._received
        except QuorateError as error:
            self._note_problem(error)

    def _note_restoration(self, how: str) -> None:
        """Record that the home folder is older than the account, and mark the charged training runs as started."""
        self._site.note_restoration()
        days = dict[str, str]()
        for entry in sorted(Account(self._site.home).read().values(), key=lambda each: each.day):
            days.setdefault(entry.training, f"{entry.day}T00:00:00+00:00")
        for training in self._site.trainings():
            if training.id in days and not training.started:
                self._site.save(training.model_copy(update={"started": days[training.id], "accounted": True}))
        self._log(Problem(f"the privacy account {how}"))

    def _note_problem(self, error: QuorateError) -> None:
        """Report an error in synchronizing the account's copies as a failure of a background task."""
        background.report(_NAME, background.describe(error), self._log)

    def _seal(self, text: str) -> str:
        """Compress, pad and encrypt the serialized account, and return it as base64."""
        content, nonce = zlib.compress(text.encode()), os.urandom(_NONCE)
        padded = content + bytes(-len(content) % _BLOCK)
        return base64.b64encode(nonce + self._cipher.encrypt(nonce, padded, None)).decode()

    def _unseal(self, deposit: str) -> str | None:
        """Decrypt and decompress the server's copy; None if it is damaged or was encrypted with another key."""
        try:
            sealed = base64.b64decode(deposit)
            return (
                zlib.decompressobj().decompress(self._cipher.decrypt(sealed[:_NONCE], sealed[_NONCE:], None)).decode()
            )
        except (InvalidTag, ValueError):
            return None
