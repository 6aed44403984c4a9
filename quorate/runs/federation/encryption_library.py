"""How the server and the clients of a federation with homomorphic encryption come to use the same library.

The server's recipe decides. Releases up to 0.3 know only OpenFHE, so their servers, and their runs when they are
resumed, use it with a recipe that now selects SEAL. A client whose recipe names no library follows such a server, and
logs that. A server that uses SEAL refuses clients that don't report that they have it.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import cache
from typing import TYPE_CHECKING, cast

from quorate.core.errors import RunError
from quorate.core.log import Problem
from quorate.core.registry import name_of
from quorate.engines.grpc.client_runtime import ClientRuntime
from quorate.engines.grpc.protocol import HAS_SEAL
from quorate.federated.client import Client
from quorate.federated.private_updates import privacy_of
from quorate.runs.federation.handshake import request_limits
from quorate.runs.recipe.recipe import Recipe

if TYPE_CHECKING:
    from quorate.privacy.secure_aggregation.homomorphic import Homomorphic

_FOLLOWING = (
    "the server encrypts with OpenFHE, as runs that began with quorate 0.3 do, and so does this client: one client that"
    ' helps a lying server can then reveal updates; library = "seal" in all recipes prevents this'
)


def require_library(recipe: Recipe) -> None:
    """Refuse a recipe whose library of homomorphic encryption is not installed.

    Raises:
        RunError: with the command that installs it.
    """
    if (protocol := _find_protocol(recipe)) is not None:
        protocol.require_installed()


def describe_library(recipe: Recipe) -> dict[str, float]:
    """Return the facts that a server demands of its clients; {} unless it uses SEAL."""
    protocol = _find_protocol(recipe)
    return {} if protocol is None or protocol.uses_openfhe else {HAS_SEAL: 1.0}


def add_library(runtime: ClientRuntime, recipe: Recipe, clients: Client, log: Callable[[str], None]) -> ClientRuntime:
    """Return a client that reports whether it has SEAL, and accepts requests of OpenFHE if its recipe allows that.

    Raises:
        RunError: if no library is installed that the recipe allows.
    """
    protocol, privacy = _find_protocol(recipe), privacy_of(clients.uplink)
    if protocol is None or privacy is None:
        return runtime
    if not protocol.follows_server:
        protocol.require_installed()
        return replace(runtime, facts={**runtime.facts, **describe_library(recipe)})
    openfhe = replace(protocol, library="openfhe")
    earlier = replace(clients, uplink=replace(clients.uplink, privacy=replace(privacy, protocol=openfhe)))
    runtime = replace(
        runtime, other_limits=request_limits(earlier), on_other_limits=cache(lambda: log(Problem(_FOLLOWING)))
    )
    try:
        protocol.require_installed()
    except RunError:
        with suppress(RunError):
            openfhe.require_installed()
            return runtime  # only a server that uses OpenFHE admits this client
        raise
    return replace(runtime, facts={**runtime.facts, **describe_library(recipe)})


def _find_protocol(recipe: Recipe) -> Homomorphic | None:
    privacy = privacy_of(recipe.exchange)
    protocol = None if privacy is None else privacy.protocol
    return cast("Homomorphic", protocol) if name_of(protocol) == "homomorphic" else None
