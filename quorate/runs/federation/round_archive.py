"""Records of a federated run for audits of its server: commitments to each round, and archives of all replies.

`replies/round-00000001.safetensors` in the run's folder has the accepted replies of a round, and the model after it. So
an archive is as many times as large as the model as the round has replies, plus one.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from torch import Tensor

from quorate.core.errors import RunError
from quorate.core.jsonl import append_line
from quorate.core.messages import Message, Ragged, size_in_bytes
from quorate.core.trees import Tree, branch, leaf
from quorate.federated import InMemoryReply, Reply
from quorate.federated.client import Client
from quorate.federated.protected_updates import NAME, OPENING
from quorate.federated.round_log import Publish
from quorate.network.serialization import load_tree, save_tree
from quorate.proofs.commitments import CLIENT_FILE, Commitments, CommittedRound, accepted_reply

FOLDER = "replies"
_HEADER = 1 << 24  # bytes


def commitment_writer(run: Path, how: str, clients: Client, after: int) -> Publish | None:
    """Return a function that writes the commitment, and optionally the archive, of each round; None if disabled.

    Args:
        run: the run's folder.
        how: see `RecordSettings.commitments`.
        after: the number of rounds completed before the run was resumed.
    """
    if how == "none":
        return None
    names = update_names(clients)
    commit = Commitments(run, clients.training.initial(), names, after)

    def publish(round: int, parameters: Tensor, used: Sequence[Reply], weights: Sequence[float] | None) -> None:
        """Write a round's commitment, after archiving the clients' replies if that is enabled."""
        if how == "replies":
            archive_round(run, round, parameters, used, names)
        commit(round, parameters, used, weights)

    return publish


def client_log_writer(run: Path, how: str, clients: Client) -> Callable[[Reply], None]:
    """Return a function that appends an accepted reply to the simulated clients' own record file."""
    if how == "none":
        return lambda reply: None
    names, path = update_names(clients), run / CLIENT_FILE
    return lambda reply: append_line(path, accepted_reply(reply, names).model_dump_json(), drop_torn=True)


def update_names(clients: Client) -> list[str]:
    """Return the names of the updates in every reply."""
    if clients.protected is not None:
        return [NAME] if clients.openings is None else sorted([NAME, OPENING])
    return sorted(clients.algorithm.says(clients.training.initial(), clients.training.layout))


class ArchivedRound(NamedTuple):
    """The archive of a round.

    Args:
        parameters: (d,), the model's parameters after the round.
        replies: the accepted replies, in the order of the round's commitment.
    """

    parameters: Tensor
    replies: list[InMemoryReply]


def archive_path(run: Path, round: int) -> Path:
    """Return the path of a round's archive; rounds count from 1."""
    return run / FOLDER / f"round-{round:08d}.safetensors"


def archive_round(run: Path, round: int, parameters: Tensor, used: Sequence[Reply], names: Sequence[str]) -> None:
    """Write the archive of a round.

    Args:
        used: the replies that went into the model.
        names: the names of the updates in every reply.
    """
    path = archive_path(run, round)
    path.parent.mkdir(exist_ok=True)
    replies = {
        f"{place}": {name: {str(part): tensor for part, tensor in enumerate(reply.message(name))} for name in names}
        for place, reply in enumerate(used)
    }
    save_tree(path, {"parameters": parameters, "replies": replies})


def read_round(run: Path, committed: CommittedRound, parameters: Tensor, likes: Mapping[str, Message]) -> ArchivedRound:
    """Read the archive of a round; the caller compares it with the commitment.

    Args:
        parameters: a tensor with the shape and dtype of the model's parameters.
        likes: for each update, templates of its tensors at their maximum size.

    Raises:
        RunError: if the archive is missing, damaged, or of another model.
    """
    path, reply_bytes = archive_path(run, committed.round), sum(size_in_bytes(like) for like in likes.values())
    max_bytes = _HEADER + size_in_bytes((parameters,)) + reply_bytes * len(committed.replies)
    if path.exists() and path.stat().st_size > max_bytes:
        raise RunError(f"`{path}` has {path.stat().st_size} bytes, too many for {len(committed.replies)} replies")
    tree = load_tree(path)
    try:
        model, messages = leaf(tree, "parameters"), branch(tree, "replies")
        replies = [
            InMemoryReply(
                each.client,
                each.round - 1,
                {name: _read_message(branch(branch(messages, str(place)), name), like) for name, like in likes.items()},
                each.numbers,
            )
            for place, each in enumerate(committed.replies)
        ]
    except (LookupError, TypeError) as error:
        raise RunError(f"`{path}` has no {error}") from error
    if (model.shape, model.dtype) != (parameters.shape, parameters.dtype):
        raise RunError(f"`{path}` belongs to a different model")
    return ArchivedRound(model.clone(), replies)


def _read_message(parts: Tree, like: Message) -> Message:
    """Rebuild a message from its numbered tensors in an archive, with the structure of `like`."""
    tensors = tuple(leaf(parts, str(part)).clone() for part in range(len(like)))
    return Ragged(tensors) if isinstance(like, Ragged) else tensors
