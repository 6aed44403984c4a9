"""The enrolment port's routes: recipe, data and certificates for volunteers; progress and credits for everybody."""

from __future__ import annotations

import threading
import time
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any
from urllib.parse import unquote

from pydantic import BaseModel

from quorate.core.files import to_json, write_atomically, write_json
from quorate.core.version import VERSION
from quorate.engines.grpc.control_plane import Status
from quorate.engines.grpc.protocol import PROTOCOL as TRAINING_PROTOCOL
from quorate.engines.grpc.server import FederationServer
from quorate.network.identity.credentials import ServerIdentity
from quorate.runs.federation.operators import with_registry
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.recorder import metrics_path
from quorate.volunteers import credits, messages, page
from quorate.volunteers.address import JoinAddress
from quorate.volunteers.enrolment import Enroller
from quorate.volunteers.https_server import Answer
from quorate.volunteers.places import HOLD, VolunteerPlaces

_FRESH = 2.0  # seconds for which the page is not made again


@dataclass(frozen=True)
class SharedData:
    """The files that the task reads.

    Args:
        folder: the folder of data sets.
        files: the files in that folder that the task reads.
        share: whether volunteers may download the files.
    """

    folder: Path | None
    files: Collection[messages.DataFile]
    share: bool

    def path(self, name: str) -> Path | None:
        """Return a file that may be downloaded; None if there is none of that name."""
        known = self.share and any(file.path == name for file in self.files)
        return self.folder / name if known and self.folder is not None else None


@dataclass
class EnrolmentEndpoint:
    """The routes of the enrolment port, which are called in threads; the federation's server runs on an event loop.

    Args:
        server: the federation's server.
        recipe: the recipe that volunteers get.
        identity: the server's identity, with the authority's key.
        where: the run's folder.
        joining: the address that volunteers type to join.
        shared: the data that they may download.
        hold: see `quorate.volunteers.places.HOLD`.
    """

    server: FederationServer
    recipe: Recipe
    identity: ServerIdentity
    where: Path
    joining: JoinAddress
    shared: SharedData
    hold: float = HOLD
    _lock: threading.Lock = field(default_factory=threading.Lock)
    _made: float = -_FRESH
    _document: dict[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        """Create the enroller, connect its register to the server, and serialize the offer for volunteers."""
        self._metrics = credits.RecordedMetrics(metrics_path(self.where, 0))
        self._places = VolunteerPlaces(self.server, self.hold, fixed=bool(self.recipe.privacy.secure_aggregation))
        self._enroller = Enroller(self.identity.folder, self.recipe.workers, self._places)
        self._register, places = self._enroller.register, self.server.places
        self.server.participant = self._register.participant
        self.server.sessions.also_refused = lambda: self._register.excluded_certificates(places.exclusions())
        registry = self.identity.registry
        offer = messages.Offer(
            protocol=messages.PROTOCOL,
            training_protocol=TRAINING_PROTOCOL,
            quorate=VERSION,
            name=self.recipe.name[:200],
            recipe=self.recipe.to_toml(),
            port=registry.port,
            files=list(self.shared.files),
            shared=self.shared.share,
        )
        self._offer = offer.model_dump_json().encode()

    @property
    def command(self) -> str:
        """The command that volunteers type to join."""
        return f"quorate volunteer join {self.joining}"

    def get(self, path: str) -> Answer | None:
        """Answer a request for a page, a message or a file."""
        if path == "/":
            return Answer("text/html; charset=utf-8", page.html(self._cached_document(), self.command).encode())
        if path == "/status.json":
            return Answer("application/json", to_json(self._cached_document()).encode())
        if path == "/ca.pem":
            return Answer("application/x-pem-file", self.identity.ca)
        if path == "/offer.json":
            return Answer("application/json", self._offer)
        if path.startswith("/clients/"):
            return _json_answer(self._enroller.look_up_certificate(path.removeprefix("/clients/")))
        file = self.shared.path(unquote(path.removeprefix("/data/"))) if path.startswith("/data/") else None
        return None if file is None else Answer("application/octet-stream", file)

    def post(self, path: str, address: str, body: bytes) -> Answer | None:
        """Answer a request to enrol."""
        if path != "/enrol":
            return None
        return _json_answer(self._enroller.enrol(address, messages.read(messages.Enrolment, body, "the volunteer")))

    def write_credits(self) -> None:
        """Write `credits.json` and `credits.html` to the run's folder."""
        document = self._build_document(*self._status_and_exclusions())
        write_json(self.where / "credits.json", document)
        write_atomically(self.where / "credits.html", page.html(document, self.command).encode())

    def _cached_document(self) -> dict[str, Any]:
        """Return the status document for the page and `/status.json`, rebuilt at most every `_FRESH` seconds."""
        with self._lock:
            if time.monotonic() - self._made >= _FRESH:
                self._document, self._made = (
                    self._build_document(*self._places.on_loop(self._status_and_exclusions)),
                    time.monotonic(),
                )
            return self._document

    def _status_and_exclusions(self) -> tuple[Status, Mapping[int, str]]:
        """Return the server's status, and the reason for each exclusion by client number."""
        return self.server.status(), self.server.places.exclusions()

    def _build_document(self, status: Status, exclusions: Mapping[int, str]) -> dict[str, Any]:
        """Build the public status document from the run's status, the volunteers' credits and the loss curve."""
        status = with_registry(status, self.where, self.identity)
        found = credits.rows(self._register.volunteers, status.clients, self.server.samples(), exclusions)
        losses = self._metrics.losses(complete=status.state == "over")
        if status.accuracy is None:  # since the server was started
            status = replace(status, accuracy=self._metrics.accuracy)
        return credits.status_document(self.recipe.name, status, found, losses)


def _json_answer(message: BaseModel) -> Answer:
    """Serialize a message as an HTTP response of type `application/json`."""
    return Answer("application/json", message.model_dump_json().encode())
