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
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple, Protocol, TypeVar

from quorate.core.errors import QuorateError, RunError
from quorate.core.messages import Message

if TYPE_CHECKING:
    from quorate.core.keys import Signer

T = TypeVar("T")

Words = Message
"""Tensors of int8, int16 or int32."""

MEMBERS = "members"
"""The kind of requests by which clients learn that others have new keys; see `_members`."""
VERDICTS = "verdicts"
"""The kind of requests by which the server of encrypted proofs asks the key holder whether uploads are forged."""
KINDS = ("keys", "shares", "survivors", "sum", MEMBERS, VERDICTS)
"""The kinds of requests that protocols may send besides the training request; checkpoints hold their places."""
MAX_WEIGHT = 8
"""The largest integer weight of an update in a sum: much larger ones would single out one client."""


class Refused(QuorateError):
    """A client or key holder does not carry out a request, because it would reveal too much."""


class NotRecoverable(RunError):
    """Too few clients have replied: the sum of this round can't be computed, and the round begins anew."""


class InvalidUploads(QuorateError):
    """Some clients have not protected their updates as the protocol says.

    Args:
        why: the reason, by client.
    """

    def __init__(self, why: Mapping[int, str]) -> None:
        super().__init__("; ".join(f"client {client}: {reason}" for client, reason in sorted(why.items())))
        self.why = why


class Vault(Protocol):
    """A client's durable secrets, small and by name."""

    def read(self, name: str) -> bytes | None:
        """Return a content; None if there is none."""

    def write(self, name: str, content: bytes) -> None:
        """Store a content, replacing an earlier one; it survives a crash once this returns."""

    def delete(self, name: str) -> None:
        """Delete a content, if it exists."""


class Certificate(Protocol):
    """A client's certificate, which the federation's authority has issued."""

    @property
    def cert(self) -> bytes:
        """The certificate, as PEM."""

    def sign(self, content: bytes) -> bytes:
        """Return a signature by the certificate's key."""

    def signer(self, certificate: bytes, content: bytes, signature: bytes) -> str:
        """Return the name of the client that has signed a content with its certificate.

        Raises:
            QuorateError: if it is no client of this federation, or the signature is not valid.
        """


@dataclass(frozen=True)
class Participant:
    """A client's view of a protocol, of one round.

    Args:
        number: the client's.
        clients: number of all clients.
        round: counted from 0.
        minimum: of clients in a sum: fewer are refused.
        vault: the client's.
        signer: the client's identity, the same in all rounds.
        random: returns so many random bytes: the operating system's, except in a simulation.
        members: public keys of the clients that may take part, by number; None: each client's first key is accepted,
            and later ones that its certificate signs.
        certificate: the client's; None in simulations, where no key changes.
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


Participants = Callable[[int, int], Participant]
"""Returns the view of a client, by its number, in a round."""


class Phase(NamedTuple):
    """Requests of one kind to several clients.

    Args:
        kind: one of `KINDS`.
        requests: tensors by name, for each client; clients that are given the same object share a broadcast.
        enough: number of replies that end the phase; None: all clients reply or fail.
        patient: clients that are away are waited for, because nothing can go on without them.
    """

    kind: str
    requests: Mapping[int, Mapping[str, Message]]
    enough: int | None = None
    patient: bool = False


Replies = Mapping[int, Mapping[str, Message]]
"""Tensors by name, of each client that has replied; clients that failed, disconnected or refused are missing."""
Steps = Generator[Phase, Replies, T]


class Upload(NamedTuple):
    """A client's protected update.

    Args:
        client: its number.
        round: in which it was trained.
        weight: of the update in the sum, 1 .. MAX_WEIGHT.
        message: returns its tensors, which may be on the disk.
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
        """Refuse numbers with which nothing would be protected, or no sum could be computed.

        Args:
            clients: number of all clients.
            cohort: updates in a sum.
            minimum: of updates in a sum.

        Raises:
            RecipeError: with numbers that are possible.
        """

    def visibility(self, clients: int) -> Mapping[str, str]:
        """Return what each party can read, in plain words: "server", "key holders", "t colluding ...", ..."""

    # Shapes: tensors with the dtypes and shapes of messages; `Ragged` if the number of rows varies.

    def announcement_like(self, clients: int) -> Mapping[str, Message]:
        """Describe the tensors that a training request holds besides the algorithm's broadcast."""

    def protected_like(self, words: Words, clients: int) -> Message:
        """Describe what `protect` returns."""

    def request_like(self, kind: str, words: Words, clients: int) -> Mapping[str, Message]:
        """Describe the requests of a phase."""

    def reply_like(self, kind: str, words: Words, clients: int) -> Mapping[str, Message]:
        """Describe the replies of a phase."""

    # The clients' half.

    def protect(self, words: Words, announcement: Mapping[str, Message], own: Participant) -> Message:
        """Return what a client uploads in place of words, which may be overwritten.

        Raises:
            Refused: if the server's announcement would not protect them.
        """

    def reply(self, kind: str, request: Mapping[str, Message], words: Words, own: Participant) -> Mapping[str, Message]:
        """Carry out a request of a phase.

        Args:
            words: with the dtypes and shapes of the protected ones.

        Raises:
            Refused: if it would reveal more than a sum of enough clients.
        """

    # The server's half.

    def prepare(
        self, round: int, clients: Sequence[int], size: int
    ) -> Steps[tuple[Sequence[int], Mapping[str, Message]]]:
        """Prepare clients for training; before the first round only, unless `per_round`.

        Args:
            clients: those that are to train, or, unless `per_round`, all that are present.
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
            announcement: that of `prepare`, or the last one.
            lost: holders that may have lost their keys since, or are gone.
            present: clients that reply now.
            size: number of all clients.

        Returns:
            The same object if nothing has to change.

        Raises:
            NotRecoverable: if too few keys are left, and can't be replaced.
        """

    def recover(self, uploads: Sequence[Upload], words: Words, size: int) -> Steps[Words]:
        """Return the sum of the uploads' words, each times its weight; wrapped around at their word length.

        Args:
            uploads: of different clients, or of one in different rounds.
            words: with the dtypes and shapes of the sum.
            size: number of all clients.

        Raises:
            NotRecoverable: if too few clients have replied.
            InvalidUploads: if the sum can only be recovered without some clients.
        """
