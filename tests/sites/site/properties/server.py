"""A scripted server in place of a site's connection. It records every frame and every question of the site."""

import asyncio
import hashlib
import json
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import NamedTuple

import grpc
import numpy as np
import torch

from quorate.core import registry
from quorate.core.settings import PrivacySettings
from quorate.engines.grpc import protocol
from quorate.engines.grpc.questions import Answer
from quorate.network import frames, serialization
from quorate.privacy.secure_aggregation.common.vaults import SimulatedSecrets
from quorate.tasks import Data
from quorate.tasks.columns.shared import SharedColumn
from quorate.tasks.data.description import describe
from quorate.tasks.data.deviations import suppress_small_counts
from tests.sites.site.properties.task_settings import AGE

_CHUNK = 1 << 20
_PATIENCE = 300  # seconds, after which a test that would hang fails
_MOST_QUESTIONS = 30


class Reply(NamedTuple):
    """A reply that has left the site.

    Args:
        counts: it counts rows, before the training.
        used: the samples that it was computed from; see `Observer`.
    """

    header: protocol.ReplyHeader
    counts: bool
    used: object


class _SiteEnded(Exception):
    """The site has said that it ends."""


class Server:
    """The server of one training; the site is client 0, and the others only take part in exchanges of keys.

    Attributes:
        messages: all that the site has sent, as (kind, content).
        replies: to requests for updates, counts and evaluations.
        columns: what the site has said about its columns; None if it has said nothing.
        runtime: the site's, which tells the shapes of its model.
        error: of this class itself.
    """

    def __init__(self, offer, number, observer):
        self.messages, self.replies, self.columns, self.runtime, self.error = [], [], None, None, None
        self._recipe, self._script, self._observer = offer.recipe, offer.script, observer
        self._ids = (f"{number + 1:016x}{each:016x}" for each in range(1, 10_000))
        self._generator = torch.Generator().manual_seed(number)
        self._questions, self._counted, self._is_counting = 0, 0, False

    # The agreement on columns

    async def _receive_question(self, sent, timeout=None):
        question = json.loads(sent)
        self.messages.append(("question", question))
        self._questions += 1
        self.columns = question["own"]
        return protocol.stamp(self._answer(question))

    def _answer(self, question):
        script, self._is_counting = self._script, False
        if self._questions > _MOST_QUESTIONS or (question.get("compared") or {}).get("ends"):
            return Answer(state="refused", why="the site does not fit")
        features = [_feature(each) for each in question["own"]]
        features[-1:-1] = [script.counted] if script.counted else []
        columns = [_counted_column(each) for each in features]
        if self._counted < script.counts:
            self._counted, self._is_counting = self._counted + 1, True
            counted = [each.model_dump(mode="json") for each in columns]
            return Answer(state="count", task={"columns": counted, "attempt": self._counted})
        if script.compares and not question.get("comparison"):
            total = np.full(sum(each.size for each in columns), 50.0)
            return Answer(state="wait", task={"comparison": 1, "mixed": {}, **suppress_small_counts(columns, total)})
        return Answer(state="settled", task={"features": features, "l2": 0.01, **script.settled})

    # The stream

    @asynccontextmanager
    async def open_channel(self, *arguments, **named):
        """Yield a channel that leads to this server, in place of gRPC's."""
        self._inbox, self._outbox = asyncio.Queue(), asyncio.Queue()
        serving = asyncio.create_task(self._serve())
        try:
            yield SimpleNamespace(
                stream_stream=lambda method: lambda: self, unary_unary=lambda method: self._receive_question
            )
        finally:
            serving.cancel()
            await asyncio.gather(serving, return_exceptions=True)

    async def write(self, data):
        header, content = frames.unframe(data, (*protocol.FROM_CLIENTS, protocol.Compared))
        if not isinstance(header, protocol.Heartbeat):
            digest = hashlib.sha256(content).hexdigest()
            self.messages.append((header.kind, header.model_dump(mode="json") | {"content": digest}))
            self._inbox.put_nowait((header, bytes(content)))

    async def read(self):
        return await self._outbox.get()

    async def done_writing(self):
        self._outbox.put_nowait(grpc.aio.EOF)

    async def code(self):
        return grpc.StatusCode.OK

    async def details(self):
        return ""

    def cancel(self):
        pass

    def _send(self, header, *content):
        self._outbox.put_nowait(frames.frame(header, *content))

    async def _receive(self):
        async with asyncio.timeout(_PATIENCE):
            header, content = await self._inbox.get()
        if isinstance(header, protocol.Failed) and header.id == protocol.NO_REQUEST:
            raise _SiteEnded
        return header, content

    async def _serve(self):
        try:
            await self._run()
        except _SiteEnded:
            pass
        except Exception as error:
            self.error = error
            self._send(protocol.Refusal(why="the test has failed", final=True))

    async def _run(self):
        hello, _ = await self._receive()
        if self._script.compares and protocol.COMPARES in hello.facts:
            x, y = torch.randn(40, 3, generator=self._generator), torch.arange(40) % 2
            self._send(protocol.DataDescription(data=describe(Data(x, y))))
            if (await self._receive())[0].ends:
                self._send(protocol.Refusal(why="the site does not fit", final=True))
                return
        size, run = self._recipe["workers"], next(self._ids)
        self._send(protocol.Welcome(run=run, federation="test", name="site", number=0, size=size, chunk=_CHUNK))
        await self._receive()
        keys = _KeyExchange(self._recipe, self._request)
        for kind, round, numbers in [("train", 0, {})] if self._is_counting else self._script.requests:
            announced, more = await keys.prepare(round) if kind == "train" else ({}, {})
            if announced is not None:
                await self._request(kind, round, self._model(kind) | announced, numbers | more)
        self._send(protocol.End(measures={"accuracy": 0.5, "loss": 1.0}))

    def _model(self, kind):
        """Return small random parameters of the shapes that the site expects; positive, as some are variances."""
        return {
            name: tuple((0.1 * torch.rand(each.shape, generator=self._generator)).to(each.dtype) for each in message)
            for name, message in sorted(self.runtime.limits(kind).items())
            if all(each.is_floating_point() for each in message)
        }

    async def _request(self, kind, round, tensors, numbers):
        """Send a request, and return the tensors of the reply; None if the site has refused or failed."""
        blob, id = serialization.Blob(tensors, _CHUNK), next(self._ids)
        shape = {"tensors": blob.specs, "bytes": blob.bytes, "chunk": _CHUNK, "chunks": blob.chunks}
        self._observer.begin_request()
        self._send(protocol.RequestHeader(id=id, round=round, what=kind, numbers=numbers, **shape))
        for digest, number in {digest: number for number, digest in enumerate(blob.chunks)}.items():
            self._send(protocol.Chunk(sha256=digest), *blob.chunk_at(number))
        header, _ = await self._receive()
        if isinstance(header, protocol.Failed):
            return None
        if kind in ("train", "evaluate", "alone"):
            self.replies.append(Reply(header, self._is_counting, self._observer.used))
            self._observer.begin_request()  # what the site computes next is no part of this reply
        content = bytearray()
        while len(content) < header.bytes:
            content += (await self._receive())[1]
        self._send(protocol.RequestState(id=id, state="accepted"))
        return serialization.deserialize(header.tensors, torch.from_numpy(np.frombuffer(content, np.uint8)))


class _KeyExchange:
    """Prepares secure aggregation by the protocol's own code, with simulated other clients."""

    def __init__(self, recipe, request):
        privacy = recipe.get("privacy", {})
        name, self._size, self._request = privacy.get("secure_aggregation"), recipe["workers"], request
        self._protocol = name and registry.build(
            "secure_aggregation", {"name": name if name is not True else "key_holders"}
        )
        settings = PrivacySettings(min_clients=privacy.get("min_clients", 3))
        self._others = SimulatedSecrets(self._size, settings).participant
        self._announcement, self._numbers = None, {"terms": float(self._size), "weight_unit": 2048.0}

    async def prepare(self, round):
        """Return the further tensors and numbers of a training request; no tensors if the site has refused."""
        if not self._protocol:
            return {}, {}
        if self._announcement is None or self._protocol.per_round:
            self._announcement = await self._exchange(round)
        return self._announcement, self._numbers

    async def _exchange(self, round):
        steps, replies = self._protocol.prepare(round, range(self._size), self._size), None
        while True:
            try:
                phase = steps.send(replies)
            except StopIteration as end:
                return dict(end.value[1])
            replies = {}
            for client, tensors in phase.requests.items():
                if client:
                    replies[client] = self._protocol.reply(phase.kind, tensors, (), self._others(client, round))
                elif (reply := await self._request(phase.kind, round, tensors, {})) is not None:
                    replies[client] = reply
                else:
                    return None


def _feature(column):
    """Return how a column that the site has named is encoded."""
    if column["kind"] == "category":
        known = ["no", "yes"] if column["name"] == "label" else ["east", "west"]
        return {
            "name": column["name"],
            "kind": "category",
            "categories": sorted({*known, *column.get("categories", ())}),
        }
    return AGE | {"name": column["name"], "kind": column["kind"]}


def _counted_column(feature):
    edges = () if feature["kind"] == "category" else (0.0, 40.0, 80.0, 1040.0)
    return SharedColumn(
        name=feature["name"], kind=feature["kind"], categories=feature.get("categories", ()), edges=edges
    )
