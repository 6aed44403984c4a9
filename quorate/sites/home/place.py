"""The paths of a site's identity, home folder, data and code."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from quorate.sites.home.account import Account
from quorate.sites.home.site import Site


@dataclass(frozen=True)
class Place:
    """The paths of everything that a site needs for a training run.

    Args:
        bundle: path of the client's certificate bundle.
        home: the site's home folder.
        data: the site's data folder.
        code: the folder of the site's copies of code that may run; None: there are none.
        account_copy: the copy of its privacy account outside the home; None: there is none.
    """

    bundle: Path
    home: Path
    data: Path
    code: Path | None = None
    account_copy: Path | None = None

    @property
    def site(self) -> Site:
        """The records in the site's home folder."""
        return Site(self.home)

    def open_account(self) -> Account:
        """Return the site's privacy account, after merging its copies and the training runs of version 0.3.

        Raises:
            DataError: if it is damaged.
        """
        account = Account(self.home, self.account_copy)
        account.add(self.site.rebuild_account())
        return account
