"""The server's view of its workers: who may take part, who is connected, and which model each has."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from pydantic import ValidationError

from quorate.core.errors import QuorateError
from quorate.engines.grpc.protocol import Refusal
from quorate.engines.grpc.questions import Answer, Question
from quorate.engines.grpc.sessions import ClientSession, ClientSessions
from quorate.network.identity.credentials import ServerIdentity
from quorate.runs.own_loop._federation.messages import Introduction
from quorate.runs.own_loop._federation.setup import Setup

_MOST_ENTRIES = 1 << 31  # of a model; the header of a request can't list the chunks of a larger one


@dataclass
class Member:
    """One process of a worker.

    Args:
        connections: Those of its session when it was introduced.
        version: That of the last model which it is known to have.
        is_punctual: Whether a round waits a moment for its update.
        called_at: When it was told to send its update at once.
        repeats: For "generator", "samplers" and "batch", whether another process has begun with the same.
    """

    session: ClientSession
    introduction: Introduction
    connections: int = 0
    version: int = -1
    is_punctual: bool = True
    called_at: float | None = None
    has_last_model: bool = False
    repeats: dict[str, bool] = field(default_factory=dict)


class Members:
    """Admits workers, and notices who joins and leaves.

    Args:
        on_event: Called with "joined" or "left", and the worker's name.
    """

    def __init__(
        self, sessions: ClientSessions, identity: ServerIdentity, on_event: Callable[[str, str], None]
    ) -> None:
        self.setup: Setup | None = None
        """That of the first worker."""
        self.has_begun = False
        """Whether the run has a model. Until then, the setup is forgotten when all workers have left."""
        self.known: dict[int, Member] = {}
        self.present: dict[int, Member] = {}
        self._sessions = sessions
        self._identity = identity
        self._on_event = on_event
        self._admitted: set[int] = set()

    def answer(self, number: int, question: Question) -> Answer:
        """Admit or refuse a worker that describes its training; it may have been invited after the server's start."""
        clients = self._sessions.clients
        clients.extend(ClientSession(each, time.monotonic()) for each in range(len(clients), number + 1))
        session = clients[number]
        session.name = self._identity.registry.clients[number].name
        problem = self._find_problem(question)
        if problem is None:
            self._admitted.add(number)
            return Answer(state="settled")
        if session.stream is None:
            self._admitted.discard(number)
            session.refused = problem[:500]
        self._sessions.report_problem(session, "was refused", problem)
        return Answer(state="refused", why=problem[:500])

    def _find_problem(self, question: Question) -> str | None:
        """Return why a worker can't take part; adopt its setup if it is the first."""
        try:
            (described,) = question.own
            setup = Setup.model_validate(described)
            if self.setup is not None:
                return self.setup.describe_difference(setup)
            setup.settings.require_valid()
        except ValueError:
            return "it is no training loop of this server's version of quorate"
        except QuorateError as error:
            return error.problem
        entries = setup.buffer_bytes + sum(math.prod(shape) for _, shape in setup.parameters + setup.statistics)
        if entries > _MOST_ENTRIES:
            return f"it trains {entries:,} numbers, but a server takes at most {_MOST_ENTRIES:,}"
        self.setup = setup
        return None

    def refresh(self) -> None:
        """Bring `present` up to date with the connections."""
        for session in self._sessions.clients:
            member = self.present.get(session.number)
            if member is not None and (session.stream is None or session.connections != member.connections):
                del self.present[session.number]
                if not member.has_last_model:
                    self._on_event("left", session.name)
                if not self.has_begun and not any(each.stream for each in self._sessions.clients):
                    self.setup = None
                    self._admitted.clear()
            if session.stream is not None and session.number not in self.present:
                self._introduce(session)

    def _introduce(self, session: ClientSession) -> None:
        """Make a new connection a member's."""
        assert session.stream is not None
        if session.number not in self._admitted:
            session.stream.close(Refusal(why="this worker has not described its training", final=False))
            return
        try:
            introduction = Introduction.model_validate(session.facts)
        except ValidationError:
            session.stream.close(Refusal(why="it has sent an invalid `hello`", final=True))
            return
        member = self.known.get(session.number)
        if member is None or member.introduction.process != introduction.process:
            self._sessions.drop_request(session.number, "it was meant for an earlier process")
            member = Member(session, introduction, is_punctual=not self.has_begun or introduction.version >= 0)
        member.introduction = introduction
        member.version = introduction.version
        member.connections = session.connections
        member.called_at = None
        self.known[session.number] = member
        self.present[session.number] = member
        self._on_event("joined", session.name)
