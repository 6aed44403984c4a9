"""The volunteers of a federation, also those whose places others have: a file in the folder of its identities.

A volunteer is known by its certificates, and by the registrations of its connections. Under these, the server stores
what they have contributed.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from pathlib import Path

from pydantic import BaseModel, ConfigDict, ValidationError

from quorate.core.errors import DataError
from quorate.core.files import write_atomically
from quorate.network.identity import client_registry
from quorate.network.identity.client_registry import Registry

FILE = "volunteers.json"


class Volunteer(BaseModel):
    """A volunteer.

    Args:
        name: as it is shown; any printable text.
        numbers: of its connections among the federation's clients; none if others have all its places.
        enrolled: when it did so first, in seconds since 1970.
        registrations: of all connections that it ever had, by the SHA-256 of their certificates, the first one first.
        revoked: the organiser has excluded it, and others have its places.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    name: str
    numbers: tuple[int, ...]
    enrolled: float
    registrations: dict[str, int] = {}
    revoked: bool = False

    def exclusion(self, exclusions: Mapping[int, str], revoked: Collection[int] = ()) -> str | None:
        """Return why it is excluded; None if it is not.

        Args:
            exclusions: the reasons, by registration.
            revoked: numbers of clients that the organiser has excluded.
        """
        if self.revoked or not set(self.numbers).isdisjoint(revoked):
            return "by the organiser"
        return next((exclusions[each] for each in self.registrations.values() if each in exclusions), None)

    def samples(self, contributed: Mapping[int, float]) -> float:
        """Return what it has contributed.

        Args:
            contributed: samples by registration.
        """
        return sum(contributed.get(each, 0.0) for each in self.registrations.values())


class _File(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)

    volunteers: tuple[Volunteer, ...] = ()


def read(folder: Path) -> tuple[Volunteer, ...]:
    """Return the volunteers of a federation, in the order of their last enrolment.

    Raises:
        DataError: if the file is damaged.
    """
    try:
        return _File.model_validate_json((folder / FILE).read_bytes()).volunteers
    except FileNotFoundError:
        return ()
    except ValidationError as error:
        raise DataError(f"`{folder / FILE}` is damaged: {error.errors()[0]['msg']}") from error


class Register:
    """The volunteers of a running server, which is the only one that writes the file.

    Args:
        folder: of the federation's identities.
    """

    def __init__(self, folder: Path) -> None:
        self._folder, self.volunteers = folder, read(folder)
        """All of them, in the order of their last enrolment."""
        registry = client_registry.read(folder)
        self.keep([_completed(each, registry) for each in self.volunteers])

    def keep(self, volunteers: Collection[Volunteer]) -> None:
        """Replace the volunteers, also on the disk."""
        if tuple(volunteers) != self.volunteers:
            self.volunteers = tuple(volunteers)
            content = _File(volunteers=self.volunteers).model_dump_json(indent=1).encode()
            write_atomically(self._folder / FILE, content, private=True)
        self._owners = {fingerprint: each for each in self.volunteers for fingerprint in each.registrations}
        self._first = {
            registration: next(iter(each.registrations.values()))
            for each in self.volunteers
            for registration in each.registrations.values()
        }

    def owner(self, fingerprint: str) -> Volunteer | None:
        """Return the volunteer that has, or had, the certificate with a SHA-256."""
        return self._owners.get(fingerprint)

    def excluded(self, exclusions: Mapping[int, str]) -> list[str]:
        """Return the SHA-256 of all certificates that excluded volunteers ever had; see `Volunteer.exclusion`."""
        return [each for one in self.volunteers if one.exclusion(exclusions) for each in one.registrations]

    def participant(self, registration: int) -> int | None:
        """Return the first registration of the volunteer that has, or had, one; None if it belongs to nobody."""
        return self._first.get(registration)


def _completed(volunteer: Volunteer, registry: Registry) -> Volunteer:
    """Return a volunteer with the registrations that earlier versions did not store, and without places of others.

    A server that is killed while it enrols somebody has registered a certificate, but not its volunteer.
    """
    registrations = registry.registrations
    current = {number: registry.clients[number].fingerprint for number in volunteer.numbers}
    known = volunteer.registrations or {fingerprint: registrations[number] for number, fingerprint in current.items()}
    numbers = tuple(number for number, fingerprint in current.items() if fingerprint in known)
    return volunteer.model_copy(update={"numbers": numbers, "registrations": known})
