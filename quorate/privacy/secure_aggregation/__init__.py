"""Secure aggregation: a server computes the sum of its clients' updates, and can read none of them.

A protocol is a frozen dataclass in a file of its name in snake case: `secure_aggregation/key_holders.py` holds
`KeyHolders`. It protects vectors of integers, whose sums wrap around at their word length. Both halves are functions
without communication: the server's is a generator that yields requests and receives replies, so that any engine, or a
test, can carry them out.

What a client must not forget, such as a secret that it has revealed, is written to its `Vault` before its reply leaves:
then a server that restarts, or pretends to, can't obtain a second, different reply.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Generator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple, Protocol

from quorate.core.errors import QuorateError, RunError
from quorate.core.messages import Message

if TYPE_CHECKING:
    from quorate.core.keys import Signer


Words = Message
"""A message of integer tensors (int8, int16 or int32), whose sums wrap around at the word length."""

MEMBERS = "members"
"""The kind of requests by which clients learn that others have new keys; see `common.members`."""
VERDICTS = "verdicts"
"""The kind of requests by which the server of encrypted proofs asks the key holder whether uploads are forged."""
KINDS = ("keys", "shares", "survivors", "sum", MEMBERS, VERDICTS)
"""The kinds of requests that protocols may send besides the training request; checkpoints store their indices."""
MAX_WEIGHT = 8
"""The largest integer weight of an update in a sum: much larger ones would single out one client."""


class Refused(QuorateError):
    """A client or key holder refuses a request, because the reply would reveal too much."""


class NotRecoverable(RunError):
    """Too few clients have replied: the sum of this round can't be computed, and the round begins anew."""


class InvalidUploads(QuorateError):
    """Some clients have not protected their updates as the protocol says.

    Args:
        why: the reason for each offending client, by client number.
    """

    def __init__(self, why: Mapping[int, str]) -> None:
        super().__init__("; ".join(f"client {client}: {reason}" for client, reason in sorted(why.items())))
        self.why = why


class Vault(Protocol):
    """A client's durable key-value store for small secrets."""

    def read(self, name: str) -> bytes | None:
        """Return the secret stored under a name; None if there is none."""

    def write(self, name: str, content: bytes) -> None:
        """Store a secret under a name, replacing an earlier one; it survives a crash once this returns."""

    def delete(self, name: str) -> None:
        """Delete the secret stored under a name, if it exists."""


class Certificate(Protocol):
    """A client's certificate, which the federation's authority has issued."""

    @property
    def cert(self) -> bytes:
        """The certificate, as PEM."""

    def sign(self, content: bytes) -> bytes:
        """Return a signature by the certificate's key."""

    def signer(self, certificate: bytes, content: bytes, signature: bytes) -> str:
        """Verify a signature against a client's certificate, and return the client's name.

        Raises:
            QuorateError: if it is no client of this federation, or the signature is not valid.
        """


@dataclass(frozen=True)
class Participant:
    """A client's identity, keys and settings for one round of a secure aggregation protocol.

    Args:
        number: the client's number.
        clients: number of all clients.
        round: round index, counted from 0.
        minimum: minimum number of clients in a sum; requests for fewer are refused.
        vault: the client's durable store of secrets.
        signer: the client's identity, the same in all rounds.
        random: function that returns n random bytes; they come from the operating system, except in a simulation.
        members: public keys of the clients that may take part, by number; None: each client's first key is accepted,
            and later ones that its certificate signs.
        certificate: the client's certificate; None in simulations, where keys never change.
        pinned: the only public keys that other clients may have, by the site's rule `members`; None: any.
    """

    number: int
    clients: int
    round: int
    minimum: int
    vault: Vault
    signer: Signer
    random: Callable[[int], bytes]
    members: Sequence[bytes] | None = None
    certificate: Certificate | None = None
    pinned: frozenset[bytes] | None = None
    # Key holders open only uploads with the same context, such as a digest of the scale of their words.
    _context: bytes = field(default=b"", kw_only=True)


Participants = Callable[[int, int], Participant]
"""A function that returns the `Participant` for a client number and a round."""


class Phase(NamedTuple):
    """Requests of one kind to several clients.

    Args:
        kind: one of `KINDS`.
        requests: tensors by name, for each client; clients that are given the same object share a broadcast.
        enough: number of replies that end the phase; None: all clients reply or fail.
        patient: whether to wait for disconnected clients, because the protocol can't continue without them.
    """

    kind: str
    requests: Mapping[int, Mapping[str, Message]]
    enough: int | None = None
    patient: bool = False


Replies = Mapping[int, Mapping[str, Message]]
"""Tensors by name, of each client that has replied; clients that failed, disconnected or refused are missing."""
type Steps[T] = Generator[Phase, Replies, T]


class Upload(NamedTuple):
    """A client's protected update.

    Args:
        client: the client's number.
        round: the round in which the update was trained.
        weight: integer weight of the update in the sum, 1 .. MAX_WEIGHT.
        message: function that returns the update's tensors, which may be stored on disk.
    """

    client: int
    round: int
    weight: int
    message: Callable[[], Message]


class SecureAggregation(Protocol):
    """The clients' and the server's half of a protocol."""

    @property
    def per_round(self) -> bool:
        """Whether clients must be prepared in each round, so that none can join it later, and no update may be late."""

    def check(self, clients: int, cohort: int, minimum: int) -> None:
        """Validate the client counts: raise if nothing would be protected, or no sum could be computed.

        Args:
            clients: number of all clients.
            cohort: number of updates in a sum.
            minimum: minimum number of updates in a sum.

        Raises:
            RecipeError: if the counts don't work; the hint gives counts that do.
        """

    def visibility(self, clients: int) -> Mapping[str, str]:
        """Return what each party can read, in plain words: "server", "key holders", "t colluding ...", ..."""

    # Shapes: tensors with the dtypes and shapes of messages; `Ragged` if the number of rows varies.

    def announcement_like(self, clients: int) -> Mapping[str, Message]:
        """Return the schema (dtypes and shapes) of the tensors that a training request holds besides the broadcast."""

    def protected_like(self, words: Words, clients: int) -> Message:
        """Return the schema (dtypes and shapes) of the message that `protect` returns."""

    def request_like(self, kind: str, words: Words, clients: int) -> Mapping[str, Message]:
        """Return the schema (dtypes and shapes) of the requests in a phase of this kind."""

    def reply_like(self, kind: str, words: Words, clients: int) -> Mapping[str, Message]:
        """Return the schema (dtypes and shapes) of the replies in a phase of this kind."""

    # The clients' half.

    def protect(self, words: Words, announcement: Mapping[str, Message], own: Participant) -> Message:
        """Mask or encrypt a client's integer update for upload; `words` may be overwritten.

        Raises:
            Refused: if the server's announcement would not protect them.
        """

    def reply(self, kind: str, request: Mapping[str, Message], words: Words, own: Participant) -> Mapping[str, Message]:
        """Compute a client's reply to the server's request in a phase.

        Args:
            words: template with the dtypes and shapes of the protected words.

        Raises:
            Refused: if it would reveal more than a sum of enough clients.
        """

    # The server's half.

    def prepare(
        self, round: int, clients: Sequence[int], size: int
    ) -> Steps[tuple[Sequence[int], Mapping[str, Message]]]:
        """Prepare clients for training; before the first round only, unless `per_round`.

        Args:
            clients: the clients that are to train or, unless `per_round`, all clients that are present.
            size: number of all clients.

        Returns:
            The clients that can take part, and the tensors of the announcement.

        Raises:
            NotRecoverable: if too few have replied.
        """

    def identities(self, announcement: Mapping[str, Message]) -> Mapping[int, bytes]:
        """Return the public keys of the clients on whose help an announcement relies, by number."""

    def renew(
        self, announcement: Mapping[str, Message], lost: Collection[int], present: Sequence[int], size: int
    ) -> Steps[Mapping[str, Message]]:
        """Return the announcement for further rounds after holders have lost their keys.

        Args:
            announcement: the latest announcement, from `prepare` or an earlier renewal.
            lost: holders that may have lost their keys since, or are gone.
            present: clients that reply now.
            size: number of all clients.

        Returns:
            The same object if nothing has to change.

        Raises:
            NotRecoverable: if too few keys are left, and can't be replaced.
        """

    def recover(self, uploads: Sequence[Upload], words: Words, size: int) -> Steps[Words]:
        """Recover the weighted sum of the uploaded words; it wraps around at their word length.

        Args:
            uploads: the protected updates, from different clients or from one client in different rounds.
            words: template with the dtypes and shapes of the sum.
            size: number of all clients.

        Raises:
            NotRecoverable: if too few clients have replied.
            InvalidUploads: if the sum can only be recovered without some clients.
        """
