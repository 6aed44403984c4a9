"""Chooses the kind of a run's server."""

from __future__ import annotations

from quorate.core.trees import Tree
from quorate.loops.federation.server.parties import PartiesObserver, PartiesServer
from quorate.loops.federation.server.private import PrivateServer
from quorate.loops.federation.setup import Setup
from quorate.programs.rounds.record import Record
from quorate.programs.rounds.server import Server


def make_server(
    setup: Setup, observer: PartiesObserver, now: float, training: int, saved: tuple[Record, Tree] | None
) -> Server:
    """Return the server that a run's settings need; see `Server`."""
    kind = PartiesServer if setup.settings.privacy is None else PrivateServer
    return kind(setup, observer, now, training, saved)
