"""The register of a federation's volunteers, including those who have lost their client numbers.

It is a file in the folder of the federation's identities. A volunteer is identified by its certificates, and by the
registrations of its connections, under which the server stores their contributions.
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
    """A volunteer's entry in the register.

    Args:
        name: the displayed name; any printable text.
        numbers: client numbers of the volunteer's connections; none if all have been reassigned.
        enrolled: time of the first enrolment, in seconds since 1970.
        registrations: registration of every connection that the volunteer ever had, by the SHA-256 of its certificate,
            oldest first.
        revoked: whether the organiser has excluded the volunteer, and its numbers have been reassigned.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    name: str
    numbers: tuple[int, ...]
    enrolled: float
    registrations: dict[str, int] = {}
    revoked: bool = False

    def exclusion(self, exclusions: Mapping[int, str], revoked: Collection[int] = ()) -> str | None:
        """Return why this volunteer is excluded; None if it is not.

        Args:
            exclusions: the reasons, by registration.
            revoked: numbers of clients that the organiser has excluded.
        """
        if self.revoked or not set(self.numbers).isdisjoint(revoked):
            return "by the organiser"
        return next((exclusions[each] for each in self.registrations.values() if each in exclusions), None)

    def samples(self, contributed: Mapping[int, float]) -> float:
        """Return the total number of samples that this volunteer has contributed over all its connections.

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
        folder: folder of the federation's identities.
    """

    def __init__(self, folder: Path) -> None:
        """Load the volunteers from `folder`, reconcile them with the client registry, and save any changes."""
        self._folder, self.volunteers = folder, read(folder)
        """All volunteers, in the order of their last enrolment."""
        registry = client_registry.read(folder)
        self.replace_volunteers([_reconcile_with_registry(each, registry) for each in self.volunteers])

    def replace_volunteers(self, volunteers: Collection[Volunteer]) -> None:
        """Replace the list of volunteers, in memory and on disk."""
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

    def excluded_certificates(self, exclusions: Mapping[int, str]) -> list[str]:
        """Return the SHA-256 of all certificates that excluded volunteers ever had; see `Volunteer.exclusion`."""
        return [each for one in self.volunteers if one.exclusion(exclusions) for each in one.registrations]

    def participant(self, registration: int) -> int | None:
        """Return the first registration of the volunteer that owns `registration`, as its id; None if there is none."""
        return self._first.get(registration)


def _reconcile_with_registry(volunteer: Volunteer, registry: Registry) -> Volunteer:
    """Return a volunteer with the registrations that earlier versions did not store, and without reassigned numbers.

    A server that is killed during an enrolment may have registered a certificate, but not its volunteer.
    """
    registrations = registry.registrations
    current = {number: registry.clients[number].fingerprint for number in volunteer.numbers}
    known = volunteer.registrations or {fingerprint: registrations[number] for number, fingerprint in current.items()}
    numbers = tuple(number for number, fingerprint in current.items() if fingerprint in known)
    return volunteer.model_copy(update={"numbers": numbers, "registrations": known})
