"""Private predictions between organisations: clients of a federation take part, and its server relays messages.

In the order of their invitations, the clients are the one with the inputs and the model's owner (two-party protocol),
or the one with the inputs, two servers and the owner (three-party protocol). They encrypt what they send to each other,
so that the relay learns no more than who sends how much to whom. Between two parties, either may run the relay.

Each participant names the protocol itself, so that a relay can't move a client to one that needs more trust.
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
from quorate.core.files import quote_path
from quorate.core.release_rules import ReleaseRules
from quorate.core.settings import FederationSettings, RecordSettings
from quorate.engines import NullRecorder
from quorate.engines.grpc.connection import ClientRejected
from quorate.engines.grpc.listener import listening
from quorate.engines.grpc.protocol import SETTING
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
from quorate.privacy.two_party.plan import plan_model
from quorate.privacy.two_party.protocol import require_classes
from quorate.programs.private_prediction.client_inputs import Encoder, RefusedInputs
from quorate.programs.private_prediction.roles import CLIENT, Offer, Outcome, private_prediction
from quorate.programs.private_prediction.two_parties import two_party_prediction
from quorate.runs.federation.handshake import Log, log_to_stderr
from quorate.runs.federation.relayed.rank_recorders import NoRecorder
from quorate.serving.prediction_protocols import PredictionProtocol

ROLES = ("the client with the inputs", "the first server", "the second server", "the model's owner")
"""The role of each client in the three-party protocol, by client number."""
_TWO, _THREE = PredictionProtocol.TWO_PARTY, PredictionProtocol.THREE_PARTY
_NOTHING = sha256().hexdigest()  # in place of a trained model's hash
_PURPOSES = {each: {f"{SETTING}private_prediction": float(each.ranks)} for each in (_TWO, _THREE)}
"""The fact that participants must agree on for each protocol, in place of a recipe's fingerprints."""
_EXIT_SECONDS = 5.0  # for the thread of a failed prediction to end
_AGAIN = "start the relay and all participants again"


def relay(
    identity: ServerIdentity,
    address: str | None = None,
    log: Log = log_to_stderr,
    protocol: PredictionProtocol | None = None,
) -> None:
    """Relay the messages of one private prediction, until all participants have ended.

    Args:
        address: HOST:PORT for clients; None: the federation's port, on all networks.
        protocol: The protocol of the participants; None: two-party if the federation has two clients, else three-party.

    Raises:
        RunError: if the federation has too few clients, or one of them fails.
    """
    registry = identity.registry
    at = f"[::]:{registry.port}" if address is None else format_address(*parse_address(address, registry.port))
    run_until_signal(relay_once(identity, at, log=log, protocol=protocol))


async def relay_once(
    identity: ServerIdentity,
    address: str,
    settings: FederationSettings | None = None,
    log: Log = log_to_stderr,
    on_listening: Callable[[int], None] = lambda port: None,
    protocol: PredictionProtocol | None = None,
) -> None:
    """Relay the messages of one private prediction; see `relay`.

    Args:
        on_listening: callback that receives the port once the relay listens.
    """
    known = len(identity.registry.clients)
    protocol = protocol or (_TWO if known <= _TWO.ranks else _THREE)
    ranks = protocol.ranks
    if known < ranks:
        raise RunError(
            f"a {protocol} prediction has {ranks} participants, but `{identity.federation}` has {known} clients",
            f"quorate federation invite {quote_path(identity.folder)} NAME"
            + (f", or --protocol {_TWO}" if known >= _TWO.ranks else ""),
        )
    settings = settings or FederationSettings()
    rules = SessionRules(token_hex(16), ReleaseRules(), lambda kind: {}, settings, log, _PURPOSES[protocol])
    server = RelayServer(
        Ranks(ranks, False, frozenset()), identity, rules, RecordSettings(), NoRecorder(), Trace(ranks), again=_AGAIN
    )
    async with listening(RelayServicer(server, identity, rules).serve, ranks, identity, settings, address) as port:
        on_listening(port)
        log(
            f"federation `{identity.federation}` relays a private prediction at port {port}, with --protocol {protocol}"
        )
        try:
            await server.gather()
            await server.run(None)
        except BaseException as error:
            await server.abort(error.problem if isinstance(error, RunError) else "the server was stopped")
            raise
        await server.end({})


def take_part(
    bundle: Path,
    given: Offer | Tensor | Encoder | None = None,
    give_up: float | None = None,
    log: Log = log_to_stderr,
    protocol: PredictionProtocol = _THREE,
) -> Outcome:
    """Take part in a private prediction, in the role that a client's number gives it.

    Args:
        bundle: path of the client's certificate bundle.
        given: the owner's model, or the client's inputs (n, ...) or their encoder; None for a server.
        give_up: seconds without contact with the relay after which to stop; None: never.
        protocol: The protocol, which the relay and all participants must agree on.

    Raises:
        RunError: if the role needs something else, or another participant has failed.
        DataError: if the inputs, or values that the model computes from them, are out of range.
    """
    return run_until_signal(
        participate(ClientIdentity.load(bundle), given, give_up=give_up, log=log, protocol=protocol)
    )


async def participate(
    identity: ClientIdentity,
    given: Offer | Tensor | Encoder | None = None,
    *,
    settings: FederationSettings | None = None,
    give_up: float | None = None,
    log: Log = log_to_stderr,
    protocol: PredictionProtocol = _THREE,
) -> Outcome:
    """Take part in a private prediction; see `take_part`."""
    require_role(identity.number, given, protocol)
    if isinstance(given, Tensor):
        require_inputs(given)  # before others could receive the reason
    elif isinstance(given, Offer) and protocol is _TWO:
        plan_model(given.model, given.shape, given.largest_input)  # the same for the owner's reasons
    settings, outcomes, refusals = settings or FederationSettings(), list[Outcome](), list[RefusedInputs]()

    async def predict(node: RelayNode) -> Outcome:
        """Run this party's side of the three-party or two-party private prediction, recording refused inputs."""
        try:
            if protocol is _THREE or given is None:
                return await private_prediction(node, given)
            return await two_party_prediction(node, given)
        except RefusedInputs as error:
            refusals.append(error)
            raise

    def run_rank(participation: Participation) -> Finished:
        """Run this participant's side of the protocol in the program thread, and store its outcome."""
        torch.set_num_threads(1)
        endpoint, began = participation.endpoint, time.monotonic()
        node = RelayNode(
            endpoint, NullRecorder(), Trace(endpoint.size), settings.answer, lambda: time.monotonic() - began
        )
        outcomes.append(node.run(predict(node)))
        return Finished(sha256=_NOTHING, measures={}, not_measured={})

    def raise_missed_run(run: str) -> None:
        """Raise `RunError` to say that the prediction has ended without this process."""
        raise RunError("the prediction has ended without this process", _AGAIN)

    client = RelayClient(
        identity, ReleaseRules(), _PURPOSES[protocol], run_rank, settings, log, _AGAIN, raise_missed_run
    )
    try:
        await client.run(give_up)
    except ClientRejected as error:
        if "private_prediction" not in error.problem:
            raise
        hint = "give the relay and all participants the same --protocol"
        raise ClientRejected(f"the server does not relay a {protocol} prediction", hint) from error
    except RunError:
        if refusals:
            raise refusals[0].reason from None
        raise
    finally:
        await client.wait_for_program(_EXIT_SECONDS)
    if outcomes[0].classes is not None:
        require_classes(outcomes[0].classes)  # only now, so that the owner does not learn of it
    return outcomes[0]


def require_role(number: int, given: Offer | Tensor | Encoder | None, protocol: PredictionProtocol = _THREE) -> None:
    """Raise unless a participant provides what its role needs: inputs, a model, or nothing.

    Raises:
        RunError: with the role, and what to type.
    """
    last = protocol.ranks - 1
    needed = {CLIENT: (Tensor, "--inputs FILE"), last: (Offer, "--model RUN")}
    if number > last:
        raise RunError(f"client {number} has no role in a {protocol} prediction; only clients 0 to {last} have one")
    kind, option = needed.get(number, (type(None), "neither --inputs nor --model"))
    if not (isinstance(given, kind) or (number == CLIENT and callable(given))):
        if number == 1 and protocol is _THREE and isinstance(given, Offer):
            option += f"; or --protocol {_TWO}, in which it is the model's owner"
        raise RunError(f"client {number} of this federation is {ROLES[-1 if number == last else number]}", option)
