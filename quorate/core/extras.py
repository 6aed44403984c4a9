"""Optional packages: the extra that installs each, and the command that adds it to this installation."""

from __future__ import annotations

import json
import os
import re
import shlex
import sys
from importlib import metadata
from importlib.util import find_spec
from urllib.parse import unquote, urlsplit

from quorate.core.errors import RecipeError
from quorate.core.library_versions import require_supported, require_version

NAME = "quorate-ml"
"""The distribution's name. It is not on PyPI, so a command must never install it by this name alone."""

EXTRAS = {
    "bitsandbytes": "quantization",
    "cryptography": "federation",
    "dp_accounting": "differential-privacy",
    "flwr": "flower",
    "formulaic": "studies",
    "grpc": "federation",
    "lightning": "lightning",
    "mlflow": "mlflow",
    "numba": "kernels",
    "onnx": "onnx",
    "onnxscript": "onnx",
    "opacus": "differential-privacy",
    "prometheus_client": "federation",
    "pyreadstat": "studies",
    "tenseal": "he",
    "torchft": "elastic",
    "peft": "pretrained",
    "transformers": "pretrained",
    "triton": "triton",
    "wandb": "wandb",
}
"""The extra for each package, by the name under which it is imported."""

_DISTRIBUTIONS = {"grpc": "grpcio"}


def require(what: str, *packages: str, version: str | None = None) -> None:
    """Raise an error unless the given optional packages are installed, and new enough.

    Args:
        what: name of the feature that needs them, in the plural, for the message.
        version: the oldest version that the feature works with, if it is not the bound of the extra.

    Raises:
        RecipeError: naming the missing packages or the needed version, with the command that installs them.
    """
    missing = [name for name in packages if find_spec(name) is None]
    if missing:
        raise RecipeError(f"{what} need {' and '.join(missing)}", package_install_command(missing[0]))
    for name in packages:
        distribution = _DISTRIBUTIONS.get(name, name)
        if version is None:
            require_supported(what, distribution)
        else:
            require_version(what, distribution, version)


def package_install_command(package: str) -> str:
    """Return the command that installs a package, given by the name under which it is imported."""
    if package == "torchft" and sys.version_info >= (3, 14):
        return f"torchft has no wheel for this Python; with Python 3.13, type {install_command('elastic')}"
    return install_command(EXTRAS[package]) if package in EXTRAS else f"pip install {package}"


def install_command(extra: str) -> str:
    """Return the shell command that adds an extra to this installation, from the path or URL that it came from."""
    url, editable = find_source()
    if not url:
        return f"pip install '.[{extra}]'  # in a clone of Quorate"
    is_path = url.startswith("file:") and "#" not in url
    target = f"{unquote(urlsplit(url).path)}[{extra}]" if is_path else f"{NAME}[{extra}] @ {url}"
    return f"pip install {'-e ' if editable else ''}{shlex.quote(target)}"


def find_source() -> tuple[str, bool]:
    """Return the URL that Quorate was installed from, without credentials, and whether the installation is editable.

    Installers record both in `direct_url.json` (PEP 610). The URL is empty if there is no such record, or if the
    local file or folder has been removed since.
    """
    records = (each.read_text("direct_url.json") for each in metadata.distributions(name=NAME))
    try:
        record = json.loads(next(filter(None, records)))  # a checkout's `.egg-info` comes first, and has no record
        parts = urlsplit(record["url"])
    except (StopIteration, ValueError, KeyError):
        return "", False
    if parts.scheme == "file" and not os.path.exists(unquote(parts.path)):
        return "", False
    host = re.sub(r"^(?!git@[^@]*$).*@", "", parts.netloc)  # the user `git` is no secret, and SSH needs it
    url = f"{parts.scheme}://{host}{parts.path}"  # without the query, which can hold a token
    if vcs := record.get("vcs_info"):
        url = url.replace("file:///", "file://localhost/")  # pip 23 rejects `name @ git+file:///`
        url = f"{vcs['vcs']}+{url}@{vcs['commit_id']}"
    if "subdirectory" in record:
        url += f"#subdirectory={record['subdirectory']}"
    return url, record.get("dir_info", {}).get("editable", False)
