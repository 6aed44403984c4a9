"""The server's answer to a process that presents a shared secret, or a certificate that one has given."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from functools import partial

from quorate.core.errors import QuorateError
from quorate.core.log import Problem
from quorate.loops.federation.wire import Enrolled, Enrolment, Rejected
from quorate.network.background import describe
from quorate.network.identity import shared_secrets
from quorate.network.identity.credentials import AccessDenied, ServerIdentity
from quorate.network.identity.shared_secrets import NoPlace, enrol_member, restore_member

_AWAY_SECONDS = 30.0  # after which a member's place may be given to a newcomer
_REMIND_SECONDS = 60.0


class Enroller:
    """Enrols one process at a time.

    Args:
        list_contacts: Returns when each client was last heard from, by number; now, if it is connected.
    """

    def __init__(
        self, identity: ServerIdentity, list_contacts: Callable[[], Mapping[int, float]], log: Callable[[str], None]
    ) -> None:
        self._identity = identity
        self._list_contacts = list_contacts
        self._log = log
        self._started = time.monotonic()
        self._enrolled: dict[int, float] = {}
        self._lock = asyncio.Lock()
        self._last_problem = ("", 0.0)

    async def enrol(self, pem: bytes, enrolment: Enrolment) -> Enrolled | Rejected:
        """Return the answer to a request."""
        request = enrolment.request.encode(errors="replace")
        return await self._give_place(partial(enrol_member, self._identity.folder, pem, request, enrolment.host))

    async def restore(self, pem: bytes) -> Enrolled | Rejected:
        """Return the answer to a running member that the registry lacks."""
        return await self._give_place(partial(restore_member, self._identity.folder, pem))

    async def _give_place(self, add: Callable[[list[int]], shared_secrets.Enrolled]) -> Enrolled | Rejected:
        async with self._lock:
            try:
                new = await asyncio.to_thread(add, self._list_absent())
            except AccessDenied as error:
                return self._refuse(error.problem, "ask the server's operator for a new secret")
            except NoPlace as error:
                return self._refuse(f"{error.problem}; one is free when its worker is {_AWAY_SECONDS:g} seconds away")
            except (QuorateError, OSError) as error:
                return self._refuse(f"the server can't enrol it: {describe(error)}")
            self._enrolled[new.number] = time.monotonic()
        return Enrolled(number=new.number, name=new.name, certificate=new.certificate.decode())

    def _list_absent(self) -> list[int]:
        """Return the clients that have been away for long enough, the longest first."""
        contacts = self._list_contacts()
        numbers = range(len(self._identity.registry.clients))
        times = {each: max(contacts.get(each, self._started), self._enrolled.get(each, 0.0)) for each in numbers}
        latest = time.monotonic() - _AWAY_SECONDS
        return sorted((each for each in numbers if times[each] < latest), key=times.__getitem__)

    def log_refusal(self, text: str) -> None:
        """Log the same text only once a minute, since workers try again."""
        if text != self._last_problem[0] or time.monotonic() > self._last_problem[1] + _REMIND_SECONDS:
            self._last_problem = (text, time.monotonic())
            self._log(Problem(text))

    def _refuse(self, why: str, final_hint: str = "") -> Rejected:
        self.log_refusal(f"a new worker was refused: {why}")
        return Rejected(why=why[:500], hint=final_hint, is_final=bool(final_hint))
