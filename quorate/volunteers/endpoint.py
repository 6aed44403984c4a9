"""The enrolment port's routes: recipe, data and certificates for volunteers; progress and credits for everybody."""

from __future__ import annotations

import threading
import time
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from http import HTTPStatus
from pathlib import Path
from typing import Any

from pydantic import BaseModel
from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import FileResponse, HTMLResponse, Response
from starlette.routing import Route

from quorate.core.files import to_json, write_atomically, write_json
from quorate.core.version import VERSION
from quorate.engines.grpc.control_plane import Status
from quorate.engines.grpc.protocol import PROTOCOL as TRAINING_PROTOCOL
from quorate.engines.grpc.server import FederationServer
from quorate.network.http_app import read_body
from quorate.network.http_refusal import Refused
from quorate.network.identity.credentials import ServerIdentity
from quorate.runs.federation.operators import with_registry
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.recorder import metrics_path
from quorate.volunteers import credits, messages, page
from quorate.volunteers.address import JoinAddress
from quorate.volunteers.enrolment import Enroller
from quorate.volunteers.limits import rate_limit_key
from quorate.volunteers.places import HOLD, VolunteerPlaces

_JSON = "application/json"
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

    def routes(self) -> list[Route]:
        """Return the routes for pages, messages and files."""
        return [
            Route("/", lambda request: HTMLResponse(page.html(self._cached_document(), self.command))),
            Route("/status.json", lambda request: Response(to_json(self._cached_document()), media_type=_JSON)),
            Route("/ca.pem", lambda request: Response(self.identity.ca, media_type="application/x-pem-file")),
            Route("/offer.json", lambda request: Response(self._offer, media_type=_JSON)),
            Route("/clients/{name}", self._look_up_certificate),
            Route("/data/{name:path}", self._download),
            Route("/enrol", self._enrol, methods=["POST"]),
        ]

    def _look_up_certificate(self, request: Request) -> Response:
        """Answer a question about a client's certificate."""
        return _json_response(self._enroller.look_up_certificate(request.path_params["name"]))

    def _download(self, request: Request) -> Response:
        """Return a shared file, or the range of it that resumes a download."""
        file = self.shared.path(request.path_params["name"])
        if file is None:
            raise Refused(HTTPStatus.NOT_FOUND, "there is nothing at this path", "GET / or /status.json")
        return FileResponse(file, media_type="application/octet-stream")

    async def _enrol(self, request: Request) -> Response:
        """Answer a request to enrol."""
        assert request.client is not None
        address = rate_limit_key(request.client.host)
        enrolment = messages.read(messages.Enrolment, await read_body(request, messages.MAX_REQUEST), "the volunteer")
        return _json_response(await run_in_threadpool(self._enroller.enrol, address, enrolment))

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


def _json_response(message: BaseModel) -> Response:
    """Serialize a message as an HTTP response of type `application/json`."""
    return Response(message.model_dump_json(), media_type=_JSON)
