"""Private predictions between organisations: four clients of a federation take part, and its server relays messages.

Clients 0 to 3 are, in the order of their invitations, the one with the inputs, two servers, and the model's owner. They
encrypt what they send to each other, so that the relay learns no more than who sends how much to whom.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path
from secrets import token_hex

import torch
from torch import Tensor

from quorate.core.errors import RunError
from quorate.core.files import typed
from quorate.core.settings import FederationSettings, RecordSettings
from quorate.engines import NullRecorder
from quorate.engines.grpc.listener import listening
from quorate.engines.grpc.relay.client import Participation, RelayClient
from quorate.engines.grpc.relay.members import Ranks
from quorate.engines.grpc.relay.node import RelayNode
from quorate.engines.grpc.relay.protocol import Finished
from quorate.engines.grpc.relay.server import RelayServer
from quorate.engines.grpc.relay.servicer import RelayServicer
from quorate.engines.grpc.sessions import SessionRules
from quorate.engines.trace import Trace
from quorate.network.addresses import format_address, parse_address
from quorate.network.identity.credentials import ClientIdentity, ServerIdentity
from quorate.network.signals import run_until_signal
from quorate.privacy.private_prediction.protocol import require_inputs
from quorate.programs.private_prediction.roles import CLIENT, OWNER, RANKS, Offer, Outcome, private_prediction
from quorate.runs.federation.handshake import Log, log_to_stderr
from quorate.runs.federation.rank_recorders import NoRecorder

ROLES = ("the client with the inputs", "the first server", "the second server", "the model's owner")
"""By number of the client."""
_NOTHING = sha256().hexdigest()  # in place of a trained model's hash
_PURPOSE = {"private_prediction": sha256(b"1").hexdigest()}
"""What participants must agree on, in place of a recipe's hashes."""
_AGAIN = "start the relay and all four participants again"


def relay(identity: ServerIdentity, address: str | None = None, log: Log = log_to_stderr) -> None:
    """Relay the messages of one private prediction, until all participants have ended.

    Args:
        address: HOST:PORT for clients; None: the federation's port, on all networks.

    Raises:
        RunError: if the federation has fewer than four clients, or one of them fails.
    """
    registry = identity.registry
    at = f"[::]:{registry.port}" if address is None else format_address(*parse_address(address, registry.port))
    run_until_signal(relay_once(identity, at, log=log))


async def relay_once(
    identity: ServerIdentity,
    address: str,
    settings: FederationSettings | None = None,
    log: Log = log_to_stderr,
    on_listening: Callable[[int], None] = lambda port: None,
) -> None:
    """Relay the messages of one private prediction; see `relay`.

    Args:
        on_listening: is called with the port.
    """
    known = len(identity.registry.clients)
    if known < RANKS:
        raise RunError(
            f"a private prediction has {RANKS} participants, but `{identity.federation}` has {known} clients",
            f"quorate federation invite {typed(identity.folder)} NAME",
        )
    settings = settings or FederationSettings()
    rules = SessionRules(token_hex(16), _PURPOSE, lambda kind: {}, settings, log)
    server = RelayServer(
        Ranks(RANKS, False, frozenset()), identity, rules, RecordSettings(), NoRecorder(), Trace(RANKS), again=_AGAIN
    )
    async with listening(RelayServicer(server, identity, rules).serve, RANKS, identity, settings, address) as port:
        on_listening(port)
        log(f"federation `{identity.federation}` relays a private prediction at port {port}")
        try:
            await server.gather()
            await server.run(None)
        except BaseException as error:
            await server.abort(error.problem if isinstance(error, RunError) else "the server was stopped")
            raise
        await server.end({})


def take_part(
    bundle: Path, given: Offer | Tensor | None = None, give_up: float | None = None, log: Log = log_to_stderr
) -> Outcome:
    """Take part in a private prediction, in the role that a client's number gives it.

    Args:
        bundle: the client's.
        given: the owner's model, or the client's inputs (n, ...); None for a server.
        give_up: seconds without contact with the relay after which to stop; None: never.

    Raises:
        RunError: if the role needs something else, or another participant has failed.
    """
    return run_until_signal(participate(ClientIdentity.load(bundle), given, give_up=give_up, log=log))


async def participate(
    identity: ClientIdentity,
    given: Offer | Tensor | None = None,
    *,
    settings: FederationSettings | None = None,
    give_up: float | None = None,
    log: Log = log_to_stderr,
) -> Outcome:
    """Take part in a private prediction; see `take_part`."""
    require_role(identity.number, given)
    if isinstance(given, Tensor):
        require_inputs(given)  # before others could receive the reason
    settings, outcomes = settings or FederationSettings(), list[Outcome]()

    def work(participation: Participation) -> Finished:
        torch.set_num_threads(1)
        endpoint, began = participation.endpoint, time.monotonic()
        node = RelayNode(endpoint, NullRecorder(), Trace(RANKS), settings.answer, lambda: time.monotonic() - began)
        outcomes.append(node.run(private_prediction(node, given)))
        return Finished(sha256=_NOTHING, measures={}, not_measured={})

    def missed(run: str) -> None:
        raise RunError("the prediction has ended without this process", _AGAIN)

    await RelayClient(identity, _PURPOSE, {}, work, settings, log, _AGAIN, missed).run(give_up)
    return outcomes[0]


def require_role(number: int, given: Offer | Tensor | None) -> None:
    """Refuse a participant that brings something else than its role needs.

    Raises:
        RunError: with the role, and what to type.
    """
    needed = {CLIENT: (Tensor, "--inputs FILE"), OWNER: (Offer, "--model RUN")}
    if number >= RANKS:
        raise RunError(f"client {number} has no role in a private prediction, which clients 0 to {RANKS - 1} have")
    kind, option = needed.get(number, (type(None), "neither --inputs nor --model"))
    if not isinstance(given, kind):
        raise RunError(f"client {number} of this federation is {ROLES[number]}", option)
