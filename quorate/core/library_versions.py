"""Checks of the installed versions of other libraries, and of the private names that Quorate uses in them."""

from __future__ import annotations

import re
from functools import cache, reduce
from importlib import metadata

from quorate.core.errors import QuorateError, RecipeError

OLDEST = {
    "bitsandbytes": "0.50",
    "cryptography": "45.0.1",
    "dp-accounting": "0.6",
    "grpcio": "1.74",
    "lightning": "2.4",
    "onnx": "1.19",
    "onnxscript": "0.6.2",
    "peft": "0.19",
    "polars": "1.32.3",
    "torch": "2.8",
    "torchft": "0.2",
    "transformers": "5.7",
}
"""The lower bounds of pyproject.toml that are also checked at use: pip ignores those of extras that nobody names."""

OLDEST_FOR_TRAINER = {"transformers": "4.47", "accelerate": "1.0"}
"""The integration with `Trainer` loads no models, so it works with older versions than the extra `pretrained`."""


@cache
def find_version(distribution: str) -> str | None:
    """Return the installed version of a distribution without importing it; None if no installer has recorded one."""
    try:
        return metadata.version(distribution)
    except metadata.PackageNotFoundError:
        return None


def _parse_release(version: str) -> list[int]:
    """Return the first three numbers of a version. Vendors' builds, such as `2.8.0a0+nv25`, count as their release."""
    release = re.split(r"[^\d.]", version)[0]
    numbers = [int(each) for each in release.split(".") if each]
    return [*numbers, 0, 0][:3]


def is_older(distribution: str, version: str) -> bool:
    """Return whether a distribution is known to be installed in a version before the given one."""
    installed = find_version(distribution)
    return installed is not None and _parse_release(installed) < _parse_release(version)


def require_version(what: str, distribution: str, version: str) -> None:
    """Raise `RecipeError` if a distribution is older than a feature needs; `what` names the feature, in the plural."""
    if is_older(distribution, version):
        raise RecipeError(
            f"{what} need {distribution} {version} or later, but {find_version(distribution)} is installed",
            f"pip install '{distribution}>={version}'",
        )


def require_supported(what: str, *distributions: str) -> None:
    """Raise `RecipeError` if a distribution is older than its bound in `OLDEST`, if it has one."""
    for each in distributions:
        if each in OLDEST:
            require_version(what, each, OLDEST[each])


def require_attributes(distribution: str, owner: object, *paths: str) -> None:
    """Raise `QuorateError` unless an object of a library has the attributes that Quorate reads or replaces.

    Any release may rename a private attribute, and assigning to the old name would then have no effect.

    Args:
        paths: Names of attributes, with dots between those of nested objects.
    """
    for path in paths:
        try:
            reduce(getattr, path.split("."), owner)
        except AttributeError:
            name = getattr(owner, "__name__", type(owner).__name__)
            raise make_missing_error(distribution, f"{name}.{path}") from None


def make_missing_error(distribution: str, member: str) -> QuorateError:
    """Return the error for a private member that the installed version of a library lacks."""
    version = find_version(distribution) or "as installed here"
    return QuorateError(
        f"Quorate needs `{member}`, which {distribution} {version} does not have",
        f"update Quorate, or install the version of {distribution} that its file constraints.txt names",
    )
