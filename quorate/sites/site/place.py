"""Where a site has its identity, home, data and code."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from quorate.sites.site.account import Account
from quorate.sites.site.site import Site


@dataclass(frozen=True)
class Place:
    """Where a site has what a training needs.

    Args:
        bundle: the client's identity.
        home: the site's home folder.
        data: the site's data folder.
        code: the folder of its copies of code that may run; None: there are none.
        account_copy: the copy of its privacy account outside the home; None: there is none.
    """

    bundle: Path
    home: Path
    data: Path
    code: Path | None = None
    account_copy: Path | None = None

    @property
    def site(self) -> Site:
        """What the site keeps."""
        return Site(self.home)

    def open_account(self) -> Account:
        """Return the site's privacy account, after its copies and the trainings of version 0.3 are merged.

        Raises:
            DataError: if it is damaged.
        """
        account = Account(self.home, self.account_copy)
        account.add(self.site.rebuild_account())
        return account
