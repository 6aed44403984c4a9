"""The numbers of a run's clients as places: a newcomer gets that of a client which has been away for long.

What a client has contributed, and whether it is excluded, is known by its registration, also when others have its
number. All methods are for the event loop, except `note_exclusion`.
"""

from __future__ import annotations

import time
from collections.abc import Mapping

from quorate.engines.grpc.server_storage import ServerStore
from quorate.engines.grpc.sessions import ClientSession, ClientSessions
from quorate.network.identity.client_registry import number_and_predecessors

_INVALID = "it has sent invalid messages"


class Places:
    """Who has which number.

    Args:
        violations: of the protocol before a restart, by registration.
    """

    def __init__(self, sessions: ClientSessions, store: ServerStore, violations: Mapping[str, int]) -> None:
        self._sessions, self._store = sessions, store
        self._excluded = store.exclusions()
        self._former = {int(key): count for key, count in violations.items()}  # violations of clients without a place
        for session in sessions.clients:
            _, session.predecessors = number_and_predecessors(store.registration(session.number))
            session.violations = self._former.pop(session.registration, 0)
            session.excluded = self._excluded.get(session.registration)

    def vacant(self, absence: float) -> list[int]:
        """Return the numbers of clients that have been away for some seconds, at first those that a run misses least.

        These are the ones that never contributed, or are excluded; then those that left first.
        """

        def value(session: ClientSession) -> tuple[bool, float]:
            contributes = session.last_accepted is not None and not self._sessions.is_excluded(session)
            return contributes, session.disconnected_at

        until = time.monotonic() - absence
        idle = (session for session in self._sessions.clients if session.stream is None and session.request is None)
        away = [session for session in idle if session.disconnected_at <= until]
        return [session.number for session in sorted(away, key=value)]

    def hand_over(self, registration: int) -> None:
        """Give a newcomer its number."""
        client, predecessors = number_and_predecessors(registration)
        before = self._sessions.clients[client]
        if before.violations:
            self._former[before.registration] = before.violations
        self._store.register(client, registration)
        self._sessions.replace(client, predecessors)

    def note_exclusion(self, registration: int, why: str) -> None:
        """Note that the program has excluded a client."""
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
