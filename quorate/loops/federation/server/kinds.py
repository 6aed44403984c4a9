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
    settings = setup.settings
    if settings.privacy is not None:
        return PrivateServer(setup, observer, now, training, saved)
    if settings.may_share or settings.own_data or settings.secure_aggregation or settings.audits:
        return PartiesServer(setup, observer, now, training, saved)
    return Server(setup.make_method(), observer, now, training, saved)
