"""Runs the server of homomorphic encryption against clients in memory."""

from functools import cache

import torch

from quorate.core.messages import Ragged, describe_message
from quorate.privacy.secure_aggregation import KINDS, Refused, Upload
from quorate.privacy.secure_aggregation.homomorphic import Homomorphic
from tests.privacy.secure_aggregation.protocols import participants

CLIENTS = 6
LIKE = (torch.empty(3, 5000, dtype=torch.int32), torch.empty(7, dtype=torch.int8), torch.empty(2500, dtype=torch.int16))


class Federation:
    """Clients that carry out a server's requests; messages are compared with their descriptions."""

    def __init__(self, library, like=LIKE, holders=3, threshold=2):
        self.protocol, self.like, self.refusals = Homomorphic(holders, threshold, library=library), like, []
        self.participants = participants(CLIENTS, minimum=3)

    def run(self, steps, lost=lambda kind, client: False, altered=lambda kind, request: request):
        """Return the result of a server's steps.

        Args:
            lost: returns whether a client fails in a phase of a kind.
            altered: returns what the server sends in place of a request.
        """
        self.refusals, replies = [], None
        while True:
            try:
                phase = steps.send(replies)
            except StopIteration as end:
                return end.value
            assert phase.kind in KINDS
            replies = {}
            for client, request in phase.requests.items():
                require_like(request, self.protocol.request_like(phase.kind, self.like, CLIENTS))
                if not lost(phase.kind, client):
                    self.answer(phase.kind, client, altered(phase.kind, request), replies)

    def answer(self, kind, client, request, replies):
        try:
            replies[client] = self.protocol.reply(kind, request, self.like, self.participants[client])
        except Refused as error:
            self.refusals.append(error.problem)
        else:
            require_like(replies[client], self.protocol.reply_like(kind, self.like, CLIENTS))

    def upload(self, client, weight, announcement):
        """Return the words of a client, and its upload."""
        words = tuple(torch.randint(-(2**31), 2**31, each.shape).to(each.dtype) for each in self.like)
        message = self.protocol.protect(words, announcement, self.participants[client])
        require_like({"": message}, {"": self.protocol.protected_like(self.like, CLIENTS)})
        return words, Upload(client, 0, weight, lambda: message)

    def prepare(self, lost=lambda kind, client: False):
        """Let the holders make keys."""
        clients, self.announcement = self.run(self.protocol.prepare(0, range(CLIENTS), CLIENTS), lost)
        require_like(self.announcement, self.protocol.announcement_like(CLIENTS))
        assert list(clients) == list(range(CLIENTS))
        return self

    def uploads(self, weights, like=LIKE):
        """Return uploads of the last clients, and the plain sum of their words."""
        self.like = like
        made = [self.upload(CLIENTS - 1 - each, weight, self.announcement) for each, weight in enumerate(weights)]
        sums = [
            sum(words[part].long() * upload.weight for words, upload in made).to(like.dtype)
            for part, like in enumerate(like)
        ]
        return [upload for _, upload in made], sums

    def recover(self, uploads, *faults, **named):
        """Return the sum of uploads; see `run`."""
        return self.run(self.protocol.recover(uploads, self.like, CLIENTS), *faults, **named)


def require_like(messages, like):
    assert messages.keys() == like.keys()
    for name, message in messages.items():
        assert isinstance(message, Ragged) == isinstance(like[name], Ragged)
        assert describe_message(message) == describe_message(like[name])
        assert all(len(tensor) <= len(most) for tensor, most in zip(message, like[name], strict=True))


@cache
def prepared(library):
    """Return a federation whose holders have keys."""
    return Federation(library).prepare()
