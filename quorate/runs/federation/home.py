"""A client's home: the folder of its state, which holds secrets and information derived from its data."""

from __future__ import annotations

import re
from contextlib import AbstractContextManager
from pathlib import Path

from quorate.core.files import private_folder
from quorate.privacy.differential.ledger import require_no_limit
from quorate.runs.privacy_ledger import LEDGER

_ENTRY = (  # a folder for each run, and files
    rf"[0-9a-f]{{32}}|lock|(identity|auditor)\.key|{re.escape(LEDGER)}(\.model|\.prepared)?"
    r"|columns|trainings|reports|alive|attending|(events|sent|restorations)\.jsonl|site\.json|account\.(json|lock)"
    r"|prepared-\d+\.json"
)


def private_home(home: Path) -> AbstractContextManager[None]:
    """Create a client's folder with access for this user only.

    An existing folder is made private unless it has other files.
    """
    return private_folder(home, lambda name: re.fullmatch(_ENTRY, name) is not None)


def choose_recipe_home(bundle: Path, home: Path | None) -> Path:
    """Return the home of a recipe's client, given `--home`.

    Raises:
        RunError: If the officer has limited the ledger there or beside the bundle, which only scripts can follow.
    """
    for each in (_find_home(bundle), home or _find_home(bundle)):
        require_no_limit(each / LEDGER, "a recipe", "train with a script that has `privacy=`")
    return home or _find_home(bundle)


def _find_home(bundle: Path) -> Path:
    """Return the default home of a client: the folder `NAME-home` next to its bundle."""
    return bundle.with_name(f"{bundle.stem}-home")
