"""Treats a run's client numbers as reusable slots: a newcomer takes the number of a long-absent client.

Contributions and exclusions are tracked by a client's registration, so they stay with it when its number is reassigned.
Call all methods on the event loop, except `note_exclusion`.
"""

from __future__ import annotations

import time
from collections.abc import Mapping

from quorate.engines.grpc.server_storage import ServerStore
from quorate.engines.grpc.sessions import ClientSession, ClientSessions
from quorate.network.identity.client_registry import number_and_predecessors

_INVALID = "it has sent invalid messages"


class Places:
    """Tracks which registered client holds each client number, and reassigns the numbers of absent clients.

    Args:
        violations: number of protocol violations before a restart, by registration.
    """

    def __init__(self, sessions: ClientSessions, store: ServerStore, violations: Mapping[str, int]) -> None:
        """Restore each client number's count of earlier holders, and its holder's violations and exclusion."""
        self._sessions, self._store = sessions, store
        self._excluded = store.exclusions()
        self._former = {int(key): count for key, count in violations.items()}  # violations of clients without a place
        for session in sessions.clients:
            _, session.predecessors = number_and_predecessors(store.registration(session.number))
            session.violations = self._former.pop(session.registration, 0)
            session.excluded = self._excluded.get(session.registration)

    def vacant(self, absence: float) -> list[int]:
        """Return the numbers of idle clients that have been disconnected for `absence` seconds, most dispensable first.

        Clients that never contributed or are excluded come first, then those that left earliest.
        """

        def retention_priority(session: ClientSession) -> tuple[bool, float]:
            """Return a sort key that is lowest for the client that should be replaced first."""
            contributes = session.last_accepted is not None and not self._sessions.is_excluded(session)
            return contributes, session.disconnected_at

        until = time.monotonic() - absence
        idle = (session for session in self._sessions.clients if session.stream is None and session.request is None)
        away = [session for session in idle if session.disconnected_at <= until]
        return [session.number for session in sorted(away, key=retention_priority)]

    def hand_over(self, registration: int) -> None:
        """Assign a newcomer the client number in its registration, replacing the previous holder."""
        client, predecessors = number_and_predecessors(registration)
        before = self._sessions.clients[client]
        if before.violations:
            self._former[before.registration] = before.violations
        self._store.register(client, registration)
        self._sessions.replace(client, predecessors)

    def note_exclusion(self, registration: int, why: str) -> None:
        """Record that the program has excluded a client."""
        self._excluded[registration] = why

    def exclusions(self) -> dict[int, str]:
        """Return the registrations that are excluded from the run, and why."""
        most = self._sessions.max_violations
        invalid = {registration: _INVALID for registration, count in self.violations().items() if count >= most}
        return invalid | self._excluded

    def violations(self) -> dict[int, int]:
        """Return how often clients have violated the protocol, by registration."""
        present = {each.registration: each.violations for each in self._sessions.clients if each.violations}
        return self._former | present
