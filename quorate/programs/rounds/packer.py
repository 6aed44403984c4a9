"""Decides in which form a worker's changes leave; each of its updates passes through here."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from torch import Tensor

from quorate.core.messages import Message
from quorate.programs.local_steps.fragments import Fragment
from quorate.programs.rounds.coding import Change, PendingMessages, as_messages
from quorate.programs.rounds.messages import Packet, State, Update
from quorate.programs.rounds.method import Method
from quorate.programs.rounds.replica import OwnModel, Replica, make_replica


class Packer:
    """Sends all as it is; subclasses hide it, or vouch for it."""

    opening = b""
    """The secret with which the last change can be read, if it needs any."""

    def make_replica(self, method: Method, model: OwnModel, common: Tensor) -> Replica:
        """Return the replica that makes the changes; this is called first."""
        return make_replica(method, model, common)

    def choose_buckets(self, fragment: int, usual: Fragment, update: Update) -> Fragment | None:
        """Return the buckets that encode a fragment for an update; None if it must not leave now."""
        return usual

    def pack(
        self, fragment: int, change: Change, extras: Mapping[str, Tensor], update: Update
    ) -> dict[str, Message] | None:
        """Return the tensors of a change, which may be sent several times; None if there is nothing to send."""
        return change.name_messages(fragment) | as_messages(extras)

    def complete(self, update: Update, tensors: PendingMessages) -> Packet:
        """Return the packet of an update."""
        return Packet(update, tensors)

    def read_notices(self, state: State, tensors: Mapping[str, Message]) -> Collection[int]:
        """Take a welcome or a result, and return the fragments whose changes in transit the server drops."""
        return ()

    def note_merge(self, fragment: int, own: Change, update: Update) -> None:
        """Learn that a change is now in the common model."""

    def forget_steps(self, made: int) -> None:
        """Learn that the worker has given up its unsent progress, after so many steps."""

    def require_public_model(self) -> None:
        """Raise if this worker's copy of the common model must not leave."""
