"""Commitments of a federation's server: for each round, the replies that went into the model, and their weights.

`commitments.jsonl` in the run's folder has a line for each round, a `CommittedRound`; the line without its replies is
the round's head. Clients keep records of their accepted replies in `said.jsonl`, each an `AcceptedReply`. Digests are
SHA-256 in hexadecimal.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Annotated

from pydantic import BaseModel, ConfigDict, Field, ValidationError
from torch import Tensor

from quorate.core.digests import digest_of_json, tensor_digest
from quorate.core.errors import DataError, RunError
from quorate.core.files import write_atomically
from quorate.core.jsonl import append_line
from quorate.federated import Reply
from quorate.proofs.merkle import Merkle, leaf, root_from_opening

FILE, CLIENT_FILE = "commitments.jsonl", "said.jsonl"
EMPTY_DIGEST = hashlib.sha256(b"").hexdigest()
MAX_LINE_BYTES = 1 << 26

Digest = Annotated[str, Field(pattern="^[0-9a-f]{64}$")]
Count = Annotated[int, Field(ge=0, lt=1 << 31)]
Round = Annotated[int, Field(ge=1, lt=1 << 31)]
Number = Annotated[float, Field(allow_inf_nan=False)]
Numbers = Annotated[dict[Annotated[str, Field(max_length=64)], Number], Field(max_length=64)]


class _Strict(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True, strict=True)


class AcceptedReply(_Strict):
    """A client's reply that the server accepted.

    Args:
        client: the client's number.
        round: the round of the request, counted from 1.
        numbers: metrics of the reply, e.g. the number of samples.
        digest: digest of the reply's tensors.
    """

    client: Count
    round: Round
    numbers: Numbers
    digest: Digest


class CountedReply(AcceptedReply):
    """A reply that went into the model, with its weight.

    Args:
        weight: the reply's aggregation weight; its contribution to the model is this weight divided by the round's
            `total`.
    """

    weight: Annotated[float, Field(ge=0, allow_inf_nan=False)]

    @property
    def leaf(self) -> bytes:
        """The reply's leaf in the round's Merkle tree."""
        return leaf(digest_of_json(self.model_dump()))


class RoundHead(_Strict):
    """The commitment to a round, without its replies.

    Args:
        round: the round, counted from 1.
        previous: digest of the previous round's head; the digest of "" in the first round.
        before, after: digests of the model's parameters.
        count: number of replies.
        total: sum of their weights.
        root: root of the Merkle tree over the replies.
    """

    round: Round
    previous: Digest
    before: Digest
    after: Digest
    count: Count
    total: Annotated[float, Field(ge=0, allow_inf_nan=False)]
    root: Digest

    @property
    def digest(self) -> str:
        """The digest that the next round contains as `previous`."""
        return digest_of_json({name: getattr(self, name) for name in RoundHead.model_fields}).hex()


class CommittedRound(RoundHead):
    """The commitment to a round, with its replies.

    Args:
        replies: the replies that went into the model.
    """

    replies: tuple[CountedReply, ...]

    @property
    def head(self) -> RoundHead:
        """The commitment without the replies."""
        return RoundHead(**{name: getattr(self, name) for name in RoundHead.model_fields})

    def opening(self, client: int, round: int) -> Opening | None:
        """Return the Merkle proof that this round contains a client's reply for `round`; None if it does not."""
        for place, each in enumerate(self.replies):
            if (each.client, each.round) == (client, round):
                siblings = Merkle([reply.leaf for reply in self.replies]).opening(place)
                return Opening(head=self.head, reply=each, place=place, siblings=tuple(each.hex() for each in siblings))
        return None


class Opening(_Strict):
    """A proof for one client that a round contains its reply: the head, the reply, and log2(count) digests."""

    head: RoundHead
    reply: CountedReply
    place: Count
    siblings: Annotated[tuple[Digest, ...], Field(max_length=64)]

    def verify(self, accepted: AcceptedReply, weight: float) -> str | None:
        """Check that the round contains the client's reply unchanged; return a description of the problem, or None.

        Args:
            accepted: the client's own record of the reply.
            weight: the correct weight of the reply.
        """
        siblings = [bytes.fromhex(each) for each in self.siblings]
        root = root_from_opening(self.reply.leaf, self.place, self.head.count, siblings)
        if root is None or root.hex() != self.head.root:
            return "is not in the round's tree"
        if (self.reply.client, self.reply.round) != (accepted.client, accepted.round):
            return "belongs to another client or round"
        if self.reply.digest != accepted.digest:
            return "was altered: its tensors have another digest"
        if self.reply.numbers != accepted.numbers:
            return f"was altered: its numbers are {self.reply.numbers}, not {accepted.numbers}"
        if not equal_weights(self.reply.weight, weight):
            return f"has the weight {self.reply.weight:g}, not {weight:g}"
        return None


def equal_weights(one: float, other: float) -> bool:
    """Return whether two weights are equal up to rounding."""
    return abs(one - other) <= 1e-9 * max(abs(one), abs(other))


def accepted_reply(reply: Reply, names: Sequence[str]) -> AcceptedReply:
    """Return the record of a reply, with its digest.

    Args:
        names: names of the updates in the reply.
    """
    digests = {name: [tensor_digest(tensor).hex() for tensor in reply.message(name)] for name in names}
    numbers = {name: float(value) for name, value in reply.numbers.items()}
    return AcceptedReply(
        client=reply.client, round=reply.round + 1, numbers=numbers, digest=digest_of_json(digests).hex()
    )


class Commitments:
    """Writes the commitments of a run, round by round; see `quorate.federated.round_log.Publish`.

    Args:
        folder: the run folder.
        initial: (d,), the initial parameters.
        names: names of the updates in every reply.
        after: rounds done before the run is resumed; the commitments of later rounds are removed.
    """

    def __init__(self, folder: Path, initial: Tensor, names: Sequence[str], after: int = 0) -> None:
        """Drop commitments of rounds later than `after` from the file, and resume the hash chain from there."""
        self._path, self._names = folder / FILE, names
        done = [each for each in read(self._path, CommittedRound) if each.round <= after] if self._path.exists() else []
        write_atomically(self._path, "".join(f"{each.model_dump_json()}\n" for each in done).encode())
        self._previous = done[-1].head.digest if done else EMPTY_DIGEST
        self._model = done[-1].after if done else tensor_digest(initial).hex()

    def __call__(self, round: int, parameters: Tensor, used: Sequence[Reply], weights: Sequence[float] | None) -> None:
        """Commit to a round.

        Raises:
            RunError: if the server's program does not report the replies' weights.
        """
        if weights is None:
            raise RunError("the program does not report the weights of replies", 'commitments = "none" in [record]')
        replies = tuple(
            CountedReply(**accepted_reply(reply, self._names).model_dump(), weight=float(weight))
            for reply, weight in zip(used, weights, strict=True)
        )
        commitment = CommittedRound(
            round=round,
            previous=self._previous,
            before=self._model,
            after=tensor_digest(parameters).hex(),
            count=len(replies),
            total=float(sum(weights)),
            root=Merkle([each.leaf for each in replies]).root.hex(),
            replies=replies,
        )
        append_line(self._path, commitment.model_dump_json(), drop_torn=True)
        self._previous, self._model = commitment.head.digest, commitment.after


def read[Line: _Strict](path: Path, kind: type[Line]) -> list[Line]:
    """Read an untrusted JSON Lines file; a truncated last line is ignored.

    Raises:
        DataError: naming the first invalid line.
    """
    return list(_iter_lines(path, kind))


def _iter_lines[Line: _Strict](path: Path, kind: type[Line]) -> Iterator[Line]:
    """Yield the validated records of a JSON Lines file, ignoring a truncated last line."""
    try:
        with path.open("rb") as file:
            for number in range(1, 1 << 31):
                text = file.readline(MAX_LINE_BYTES)
                if not text.endswith(b"\n"):
                    if len(text) == MAX_LINE_BYTES:
                        raise DataError(f"`{path}`, line {number}: it is longer than {MAX_LINE_BYTES} bytes")
                    return
                try:
                    yield kind.model_validate_json(text)
                except ValidationError as error:
                    first = error.errors()[0]
                    where = ".".join(map(str, first["loc"])) or "it"
                    raise DataError(f"`{path}`, line {number}: {where}: {first['msg']}"[:500]) from error
    except OSError as error:
        raise DataError(f"`{path}` can't be read: {error.strerror}") from error
