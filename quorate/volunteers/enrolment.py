"""Enrols volunteers: each connection of a volunteer gets a certificate, and a client number in the federation.

The client numbers are a fixed set of places, as many as the recipe's `workers`. When none is left, newcomers get the
numbers of volunteers who have been away for a while. Those volunteers keep their names and credits, and get other
numbers if they enrol again with their keys.
"""

from __future__ import annotations

import re
import threading
import time
import unicodedata
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

from quorate.core.errors import RunError
from quorate.network.identity import client_registry, provisioning, x509
from quorate.network.identity.client_registry import Registry
from quorate.volunteers.limits import RateLimit
from quorate.volunteers.messages import MAX_NAME, Certificate, Enrolled, Enrolment, Known
from quorate.volunteers.places import VolunteerPlaces
from quorate.volunteers.register import Register, Volunteer

PER_HOUR = 20
"""The maximum number of enrolments from one internet address in an hour."""


class TooMany(RunError):
    """There is no place for another volunteer, or an address has enrolled too many; it may try again later."""


class Enroller:
    """Enrols volunteers; calls may come from several threads.

    Args:
        folder: folder of the federation's identities, with the authority's key.
        size: the number of clients.
        places: the run's client numbers, and who holds them.
        per_hour: maximum number of enrolments from one internet address in an hour.
    """

    def __init__(self, folder: Path, size: int, places: VolunteerPlaces, per_hour: int = PER_HOUR) -> None:
        """Load the register of volunteers from `folder`, and set up the hourly rate limit for enrolments."""
        self._folder, self._size, self._places = folder, size, places
        self._rate, self._lock = RateLimit(per_hour, 3600.0), threading.Lock()
        self.register = Register(folder)

    def enrol(self, address: str, request: Enrolment) -> Enrolled:
        """Enrol a volunteer: assign it client numbers, and sign its certificates.

        Args:
            address: where the request comes from.

        Raises:
            TooMany: if there is no place left, or the address has enrolled too many volunteers.
            RunError: if the volunteer is excluded.
            DataError: if a request for a certificate is not valid.
        """
        if not self._rate.allows(address):
            raise TooMany(
                f"your internet address has enrolled {self._rate.most} volunteers within an hour, which is the limit",
                "try again in an hour, or continue as one of them: the same --home FOLDER",
            )
        with self._lock:
            return self._enrol(request)

    def look_up_certificate(self, fingerprint: str) -> Known:
        """Return whether a certificate is still valid, and how many samples were contributed with it.

        Args:
            fingerprint: the certificate's SHA-256.

        Raises:
            RunError: if its volunteer is excluded.
        """
        registry, owner = client_registry.read(self._folder), self.register.owner(fingerprint)
        number = next((at for at, each in enumerate(registry.clients) if each.fingerprint == fingerprint), None)
        if number is None:
            self._require_not_excluded(owner, registry)
            return Known(valid=False)
        if registry.clients[number].state == "revoked":
            raise _exclusion_error("by the organiser")
        registrations, samples = registry.registrations, self._places.samples()
        own = samples.get(registrations[number], 0.0)
        if owner is not None and number == min(
            owner.numbers, default=number
        ):  # the lowest number also carries the samples of earlier numbers
            own = owner.samples(samples) - sum(
                samples.get(registrations[each], 0.0) for each in owner.numbers if each != number
            )
        return Known(valid=True, samples=own)

    def _enrol(self, request: Enrolment) -> Enrolled:
        """Assign client numbers, sign the certificates and update the register; the caller holds the lock."""
        registry, known = client_registry.read(self._folder), self._find_returning_volunteer(request)
        self._require_not_excluded(known, registry)
        presented = {x509.fingerprint(each.encode()) for each in request.certificates}
        own = () if known is None else known.numbers
        unused = [number for number in own if registry.clients[number].fingerprint not in presented]
        numbers = self._allocate_numbers(registry, len(request.requests), own, unused)
        if not numbers:
            raise TooMany(
                f"all {self._size} connections of this run are taken",
                "try again later: those of volunteers who are away for a while become free",
            )
        chosen = _sanitize_name(request.name) or ("" if known is None else known.name)
        others = {each.name for each in self.register.volunteers if each is not known}
        name = _make_unique_name(chosen or f"volunteer {numbers[0]}", others)
        short = re.sub(r"[^A-Za-z0-9]+", "-", chosen).strip("-")[:24] or "volunteer"
        asked = zip(numbers, request.requests, strict=False)
        certificates = provisioning.enrol(
            self._folder, {number: (f"{short}-{number}", each.encode()) for number, each in asked}
        )
        enrolled = known or Volunteer(name=name, numbers=(), enrolled=time.time())
        now = client_registry.read(self._folder)
        new = {now.clients[number].fingerprint: now.registrations[number] for number in numbers}
        everywhere = tuple(sorted({*enrolled.numbers, *numbers}))
        changes = {"name": name, "numbers": everywhere, "registrations": enrolled.registrations | new}
        enrolled = enrolled.model_copy(update=changes)
        contributed = self._places.samples()
        self.register.replace_volunteers(
            [*self._other_volunteers_without(numbers, known, registry, contributed), enrolled]
        )
        self._places.hand_over(new.values())
        return Enrolled(
            name=name,
            federation=registry.federation,
            certificates=[
                Certificate(number=number, name=f"{short}-{number}", certificate=pem.decode())
                for number, pem in certificates.items()
            ],
            samples=enrolled.samples(contributed),
        )

    def _find_returning_volunteer(self, request: Enrolment) -> Volunteer | None:
        """Return the known volunteer whose earlier certificate and key the request presents; None for a newcomer."""
        for pem in (each.encode() for each in request.certificates):
            owner = self.register.owner(x509.fingerprint(pem))
            if owner is not None and any(x509.has_same_key(each.encode(), pem) for each in request.requests):
                return owner
        return None

    def _require_not_excluded(self, volunteer: Volunteer | None, registry: Registry) -> None:
        """Raise `RunError` if a known volunteer was excluded by the server or has a revoked client number."""
        if volunteer is not None:
            reason = volunteer.exclusion(self._places.exclusions(), _revoked_numbers(registry))
            if reason is not None:
                raise _exclusion_error(reason)

    def _allocate_numbers(self, registry: Registry, count: int, own: Sequence[int], unused: Sequence[int]) -> list[int]:
        """Return up to `count` client numbers: unassigned ones first, then those of absent volunteers.

        Args:
            own: numbers that the volunteer has.
            unused: the volunteer's numbers whose certificates it has never received; they come first.
        """
        taken = len(registry.clients)
        numbers = [*unused, *range(taken, self._size)]
        if len(numbers) < count:
            owned = {number for each in self.register.volunteers for number in each.numbers}
            contributed, registrations = self._places.samples(), registry.registrations
            numbers += [
                number
                for number in self._places.vacant()
                if number < taken
                and number not in own
                and (number in owned or registrations[number] not in contributed)  # else the organiser has invited it
            ]
        return sorted(numbers[:count])

    def _other_volunteers_without(
        self, numbers: Collection[int], known: Volunteer | None, registry: Registry, contributed: Mapping[int, float]
    ) -> list[Volunteer]:
        """Return the other volunteers without the reassigned `numbers`.

        A volunteer with no number, samples or exclusion is dropped.
        """
        found, revoked, exclusions = list[Volunteer](), _revoked_numbers(registry), self._places.exclusions()
        for each in self.register.volunteers:
            lost = set(each.numbers).intersection(numbers)
            if each is known:
                continue
            if lost:
                left = tuple(number for number in each.numbers if number not in lost)
                out = each.revoked or not lost.isdisjoint(revoked)
                each = each.model_copy(update={"numbers": left, "revoked": out})
            if each.numbers or each.samples(contributed) or each.exclusion(exclusions) is not None:
                found.append(each)
        return found


def _revoked_numbers(registry: Registry) -> set[int]:
    """Return the client numbers that the registry marks as revoked."""
    return {number for number, client in enumerate(registry.clients) if client.state == "revoked"}


def _exclusion_error(why: str) -> RunError:
    """Return a `RunError` that tells a volunteer the reason for its exclusion."""
    return RunError(f"this volunteer is excluded: {why}")


def _sanitize_name(name: str) -> str:
    """Return a name without invisible characters, which could change the text direction, and cut to `MAX_NAME`."""
    printable = "".join(sign if sign.isprintable() else " " for sign in unicodedata.normalize("NFC", name))
    return " ".join(printable.split())[:MAX_NAME].strip()


def _make_unique_name(name: str, others: set[str]) -> str:
    """Return the name, with a number appended if another volunteer already has it."""
    taken: Sequence[str] = [other.casefold() for other in others]
    found, count = name, 1
    while found.casefold() in taken:
        count += 1
        found = f"{name} {count}"
    return found
