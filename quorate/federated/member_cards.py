"""Distribute the new public keys of clients that have lost theirs, as cards signed with their certificates."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress

import torch

from quorate.core.messages import Message, Ragged
from quorate.federated import Server
from quorate.federated.participants import IDENTITY
from quorate.privacy.secure_aggregation import MEMBERS, Participant, Phase, Refused, Steps
from quorate.privacy.secure_aggregation.common.members import CARD, accept_card, make_card

_NOTE = "members"  # the keys of clients


class MemberCards:
    """The server's record of its clients' public keys."""

    def __init__(self, server: Server) -> None:
        """Create an empty record of the clients' public keys, and of the signed cards for changed keys."""
        self._server = server
        self._keys: dict[str, float] | None = None  # of clients, as the others know them
        self._cards: dict[str, str] = {}  # of clients whose keys have changed
        self._informed: dict[int, float] = {}  # the keys of clients that know all cards

    def introduce(self) -> Steps[None]:
        """Collect the cards of present clients whose keys have changed, and send all cards to those that lack them."""
        server = self._server
        if self._keys is None:
            noted = json.loads(server.noted(_NOTE) or "{}")
            self._keys, self._cards = noted.get("keys", {}), noted.get("cards", {})
        now = {client: key for client in server.present() if (key := server.facts(client).get(IDENTITY)) is not None}
        changed = [client for client, key in now.items() if self._keys.get(str(client), key) != key]
        if changed:
            nothing = {"cards": Ragged((torch.empty(0, CARD, dtype=torch.uint8),))}
            replies = yield Phase(MEMBERS, dict.fromkeys(changed, nothing))
            for client, reply in replies.items():
                self._cards[str(client)] = reply["card"][0].numpy().tobytes().rstrip().hex()
                self._keys[str(client)] = now[client]
        new = {str(client): key for client, key in now.items() if str(client) not in self._keys}
        if new or changed:
            self._keys |= new
            server.note(_NOTE, json.dumps({"keys": self._keys, "cards": self._cards}))
        if changed:
            self._informed.clear()
        if not self._cards:
            return
        uninformed = [client for client, key in now.items() if self._informed.get(client) != key]
        if uninformed:
            content = b"".join(bytes.fromhex(each).ljust(CARD) for each in self._cards.values())
            cards = {"cards": Ragged((torch.frombuffer(bytearray(content), dtype=torch.uint8).view(-1, CARD),))}
            replies = yield Phase(MEMBERS, dict.fromkeys(uninformed, cards))
            self._informed |= {client: now[client] for client in replies}


def describe_request(clients: int) -> Mapping[str, Message]:
    """Return the tensor shapes of a request that carries the key cards of up to `clients` clients."""
    return {"cards": Ragged((torch.empty(clients, CARD, dtype=torch.uint8, device="meta"),))}


def describe_reply() -> Mapping[str, Message]:
    """Return the tensor shapes of a reply that carries one client's key card."""
    return {"card": (torch.empty(CARD, dtype=torch.uint8),)}


def exchange_cards(request: Mapping[str, Message], own: Participant) -> Mapping[str, Message]:
    """Accept the valid key cards in a request, and return the client's own card."""
    for row in request["cards"][0]:
        with suppress(Refused):  # then this client refuses what is signed by the key
            accept_card(row.numpy().tobytes(), own)
    return {"card": (torch.frombuffer(bytearray(make_card(own)), dtype=torch.uint8),)}
