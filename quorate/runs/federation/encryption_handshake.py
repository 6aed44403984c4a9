"""How the server and the clients of a real federation agree on the library of homomorphic encryption.

A client whose recipe names no library follows a server that uses OpenFHE, and logs that. A server that uses SEAL
refuses clients that don't report that they have it.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import cache

from quorate.core.warning_kinds import Expense
from quorate.engines.grpc.client_runtime import ClientRuntime
from quorate.engines.grpc.protocol import HAS_SEAL
from quorate.federated.client import Client
from quorate.federated.private_updates import find_privacy
from quorate.runs.federation.encryption_library import describe_fallback, find_protocol
from quorate.runs.federation.handshake import request_limits
from quorate.runs.recipe.recipe import Recipe

_FOLLOWING = (
    "the server encrypts with OpenFHE, and so does this client: one client that colludes with a malicious server can"
    ' then reveal updates; library = "seal" in all recipes prevents this'
)


def describe_library(recipe: Recipe) -> dict[str, float]:
    """Return the handshake fact that says SEAL is used, which a server requires of its clients; {} without SEAL."""
    protocol = find_protocol(recipe)
    return {} if protocol is None or protocol.uses_openfhe else {HAS_SEAL: 1.0}


def add_library(runtime: ClientRuntime, recipe: Recipe, clients: Client, log: Callable[[str], None]) -> ClientRuntime:
    """Return the client runtime, extended to report whether it has SEAL and to accept OpenFHE if its recipe allows.

    Raises:
        RunError: if no library is installed that the recipe allows.
    """
    protocol, privacy = find_protocol(recipe), find_privacy(clients.uplink)
    if protocol is None or privacy is None:
        return runtime
    protocol.require_installed()
    for warning in describe_fallback(recipe):
        log(warning)
    runtime = replace(runtime, facts={**runtime.facts, **describe_library(recipe)})
    if protocol.uses_openfhe or not protocol.follows_server:
        return runtime
    openfhe = replace(protocol, library="openfhe")
    earlier = replace(clients, uplink=replace(clients.uplink, privacy=replace(privacy, protocol=openfhe)))
    return replace(
        runtime, other_limits=request_limits(earlier), on_other_limits=cache(lambda: log(Expense(_FOLLOWING)))
    )
