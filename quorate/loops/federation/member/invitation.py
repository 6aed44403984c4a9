"""The argument `federation`: an invitation or a shared secret, in a file or in an environment variable."""

from __future__ import annotations

import os
from pathlib import Path
from typing import NamedTuple

from quorate.core.errors import DataError
from quorate.core.files import quote_path
from quorate.network.identity import bundles
from quorate.network.identity.credentials import ClientIdentity

_VARIABLE = "env:"


class Invitation(NamedTuple):
    """What a worker connects with; if it `is_shared`, it only serves to get an identity of its own.

    Args:
        run: The name of the only run that it may join; None for any.
    """

    identity: ClientIdentity
    is_shared: bool
    run: str | None = None


def read_invitation(given: str | os.PathLike[str]) -> Invitation:
    """Read a file, unless all users can read it, or the variable NAME for "env:NAME"."""
    text = os.fspath(given)
    if text.lstrip().startswith("{"):  # an error about a missing file would show the key
        raise DataError("`federation` is the text of a secret, not its place", 'federation="env:NAME"')
    path = Path(text)
    if text.startswith(_VARIABLE):
        name = text.removeprefix(_VARIABLE)
        if not os.environ.get(name, "").strip():
            raise DataError(f"the environment variable `{name}` is not set", f'export {name}="$(cat secret.json)"')
        bundle = bundles._parse_bundle(os.environ[name].encode(errors="replace"), path)
    else:
        bundle = bundles.read(path, may_be_mounted=True)
        if _is_exposed(path):
            raise DataError(
                f"`{path}` holds a private key, but all users of this machine can read it",
                f'chmod 600 {quote_path(path)}; or put its text into a variable, and pass federation="env:NAME"',
            )
    is_shared = bundle.quorate == "secret"
    identity = ClientIdentity._from_bundle(bundle, path, "secret" if is_shared else "client")
    if text.startswith(_VARIABLE):
        identity.bundle = None  # there is no file for a renewed certificate
    return Invitation(identity, is_shared)


def _is_exposed(path: Path) -> bool:
    """Return whether anybody can read a file whose owner could change that; containers mount secrets read-only."""
    return bool(path.stat().st_mode & 0o004) and not os.statvfs(path).f_flag & os.ST_RDONLY
