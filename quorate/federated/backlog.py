"""Replies that a server received while computing a secure sum, and has not yet passed to its program."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Protocol, runtime_checkable

from quorate.federated import ClientFailure, Reply, Server


@dataclass
class Backlog:
    """The state of secure aggregation that lasts from one round to the next, besides the server's notes.

    Args:
        replies: replies and failures that the program has yet to receive, in the order of their arrival.
        settled: whether each already decided reply was accepted, by (client, round).
        uncertain: whether a sum was lost, possibly because key holders have lost their keys.
        restored: whether a checkpoint has restored the backlog and all requests in flight, so that none has to be
            resent.
    """

    replies: deque[Reply | ClientFailure] = field(default_factory=deque)
    settled: dict[tuple[int, int], bool] = field(default_factory=dict)
    uncertain: bool = False
    restored: bool = False


@runtime_checkable
class KeepsBacklog(Protocol):
    """A server whose checkpoints hold the backlog. A real server needs none: its clients send their replies again."""

    backlog: Backlog


def find_backlog(server: Server) -> Backlog:
    """Return the server's backlog, or a new empty one if the server does not keep one."""
    return server.backlog if isinstance(server, KeepsBacklog) else Backlog()
