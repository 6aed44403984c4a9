"""Function calls in place of gRPC, between a server and sites that are tasks of one event loop."""

import asyncio
import contextvars
import hashlib
import math
import secrets
from collections import deque
from contextlib import asynccontextmanager

from quorate.core.errors import QuorateError
from quorate.core.prng import Rand
from quorate.engines.grpc.protocol import ReplyHeader
from quorate.engines.grpc.questions import Answer, Question
from quorate.federated import ClientFailure, NoClientsLeft
from quorate.federated.participants import CONNECTIONS
from quorate.federated.protected_updates import NAME as PROTECTED
from quorate.federated.statistics import MASKS
from quorate.federated.statistics.messages import MASKED
from quorate.privacy.secure_aggregation import KINDS, Refused
from tests.sites.disclosure.transcript import Reply, Round

_DIGEST = hashlib.sha256().hexdigest()


class Network:
    """Carries the questions and the connections of one study."""

    def __init__(self, transcript):
        self.transcript = transcript
        self.connections = {}
        self._reply = None

    @asynccontextmanager
    async def listen(self, stream, size, identity, settings, address, reply, log):
        """Answer the sites' questions by `reply`, as `listener.listening` does."""
        self._reply = reply
        try:
            yield 1
        finally:
            self._reply = None

    async def ask(self, identity, question, settings):
        """Return the server's answer to a site's question, as `questions.ask` does."""
        await asyncio.sleep(0)
        if self._reply is None:
            return None
        question = Question.model_validate_json(question.model_dump_json())
        asked = self.transcript.questions.setdefault(identity.number, [])
        if question not in asked:
            asked.append(question)
        answer = self._reply(identity.number, question)
        return Answer.model_validate_json(answer.model_dump_json())

    def connect(self, identity, runtime, home, settings, log):
        """Return a site's connection, in place of a `FederationClient`."""
        self.transcript.facts.append((identity.number, dict(runtime.facts)))
        if runtime.problem is not None:
            self.transcript.errors.append((identity.number, runtime.explain(runtime.problem)))
            raise runtime.problem
        self.connections[identity.number] = Connection(runtime, home)
        return self.connections[identity.number]

    async def gather(self, count, answer):
        """Give `answer` to all questions until `count` sites have connected, and return their connections."""
        self._reply = lambda number, question: answer or Answer(state="settled")
        while len(self.connections) < count:
            await asyncio.sleep(0)
        connections = self.connections
        self.connections = {}
        self._reply = None
        return connections


class Connection:
    """A site's end of one run. Requests are processed in the site's context, which holds its data gate."""

    def __init__(self, runtime, home):
        self.runtime = runtime
        self.memory = {}
        self.end = asyncio.get_running_loop().create_future()
        self._context = contextvars.copy_context()
        folder = home / secrets.token_hex(16)
        folder.mkdir(parents=True)
        runtime.enter(folder)

    async def run(self, give_up):
        return await self.end

    def process(self, request):
        """Return the site's next memory and its reply."""
        return self._context.run(self._compute_reply, request)

    def _compute_reply(self, request):
        self.runtime.limits(request.kind)
        memory, reply = self.runtime.handle(self.memory, request)
        if not _is_about_masks(request.kind):
            header = ReplyHeader.model_construct(
                round=request.round, what=request.kind, numbers=dict(reply.numbers), bytes=reply.bytes, sha256=_DIGEST
            )
            self.runtime.sends(header)
        return memory, reply


def _is_about_masks(kind):
    return kind.removeprefix(MASKS) in KINDS


class DirectServer:
    """A `quorate.federated.Server` whose requests are answered at once. Its clock advances only while it waits."""

    def __init__(self, size, connections, transcript, round_log):
        self.size = size
        self.rounds = []
        self._connections = connections
        self._transcript = transcript
        self._round_log = round_log
        self._clock = 0.0
        self._inbox = deque()
        self._open = {}
        self._notes = {}

    def ask(self, clients, request):
        for client in clients:
            self._inbox.append(self._send(client, request))

    def _send(self, client, request):
        if client in self.gone():
            return ClientFailure(client, request.round, "it is not connected")
        connection = self._connections[client]
        try:
            memory, reply = connection.process(request)
        except QuorateError as error:
            why = connection.runtime.explain(error)
            self._transcript.errors.append((client, why))
            if not isinstance(error, Refused):
                connection.end.set_exception(error)
            return ClientFailure(client, request.round, why, sent_nothing=True)
        self._open[client] = (memory, request)
        if not _is_about_masks(request.kind):
            readable = {name: each for name, each in reply.messages.items() if name not in (MASKED, PROTECTED)}
            self._transcript.replies.append(Reply(client, request.kind, dict(reply.numbers), readable))
        return reply

    def end_run(self):
        """Tell the sites that the run is finished."""
        for client in self.present():
            self._connections[client].end.set_result({})

    def now(self):
        return self._clock

    def present(self):
        return sorted(number for number, each in self._connections.items() if not each.end.done())

    def gone(self):
        return set(range(self.size)).difference(self.present())

    def facts(self, client):
        if client not in self._connections:
            return {}
        return {**self._connections[client].runtime.facts, CONNECTIONS: 1.0}

    async def arrivals(self, until):
        if until == math.inf:
            raise NoClientsLeft("the server would wait for ever")
        self._clock = max(self._clock, until)
        return False

    async def reply(self, until=math.inf):
        return self._inbox.popleft() if self._inbox else None

    def accept(self, reply):
        self.acknowledge(reply)
        self._round_log.record_accepted(reply.client)

    def acknowledge(self, reply):
        self._connections[reply.client].memory = self._open[reply.client][0]

    def refuse(self, reply, why, malicious=False, final=False):
        self._transcript.log.append(why)

    def leave_out(self, reply, why):
        self._transcript.log.append(why)

    def request(self, reply):
        return self._open[reply.client][1]

    def secret(self):
        return Rand(0)

    def release(self, clients, round):
        self._inbox = deque(each for each in self._inbox if each.client not in clients or each.round != round)

    def asked(self, round):
        return ()

    def accepted(self):
        return ()

    def note(self, name, text):
        self._notes[name] = text

    def noted(self, name):
        return self._notes.get(name)

    def forget(self, round):
        self._round_log.record_restart()

    def restore(self, state):
        self.rounds.append(Round(state["parameters"].double().numpy().copy(), math.nan, {}))
        return 0, state

    def commit(self, round, loss, state, used, metrics=None, weights=None):
        self.rounds.append(Round(state["parameters"].double().numpy().copy(), loss, dict(metrics or {})))
        self._round_log.finish_round(round, self._clock, state, used, weights)

    def should_checkpoint(self, round):
        return False
