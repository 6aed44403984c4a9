"""Answers completion and chat requests in the format of OpenAI's API, which most language model clients use."""

from __future__ import annotations

import secrets
import threading
import time
from collections import deque
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import closing, contextmanager
from http import HTTPStatus
from itertools import islice, product
from typing import Any

from quorate.core.errors import QuorateError
from quorate.network.background import describe
from quorate.serving.generation.batches import Batches, Stopping, TokenStream
from quorate.serving.language.choices import ChatChoices, Json, Prompt, TextChoices
from quorate.serving.language.request import ChatRequest, TextRequest
from quorate.serving.language.request import Refused as Refused
from quorate.serving.tiers.latencies import Latencies
from quorate.tasks.language.generation import OneMachine, Sampling
from quorate.tasks.language.model import LanguageModel

CHATS, TEXTS = "/v1/chat/completions", "/v1/completions"


class Completions:
    """Answers completion and chat requests for many callers at once; it is thread-safe.

    Args:
        name: the model's name, which requests have to state.
        most: maximum number of concurrent requests; further ones are told that the server is busy.
        batches: the batcher that generates the texts; None creates one that runs the model on this machine.
    """

    def __init__(self, model: LanguageModel, name: str, most: int, batches: Batches | None = None) -> None:
        """Set up OpenAI-style completions for the model `name`; without `batches`, generate on this machine."""
        self.model, self.name, self.latencies = model, name, Latencies()
        self._batches = Batches(model, OneMachine(model)) if batches is None else batches
        self._most, self._count, self._lock, self._created = most, 0, threading.Lock(), int(time.time())

    def waiting(self) -> int:
        """Return the number of requests that are being answered."""
        return self._count

    def models(self) -> Mapping[str, Any]:
        """Return the reply to GET /v1/models."""
        return {"object": "list", "data": [self.describe_model(self.name)]}

    def describe_model(self, name: str) -> Mapping[str, Any]:
        """Return the reply to GET /v1/models/NAME.

        Raises:
            Refused: if the model has another name.
        """
        self._require_name(name)
        own = {"id": self.name, "object": "model", "created": self._created, "owned_by": "quorate"}
        return own | {"max_model_len": self.model.context}

    def _require_name(self, name: str) -> None:
        """Refuse the request with HTTP 404 unless `name` is the name of the served model."""
        if name != self.name:
            problem = f"there is no model `{name[:100]}`; this server has `{self.name}`"
            raise Refused(HTTPStatus.NOT_FOUND, problem, "model", "model_not_found")

    def reply(
        self, path: str, body: bytes, check: Callable[[], None] = lambda: None
    ) -> Mapping[str, Any] | Generator[Mapping[str, Any]]:
        """Return the reply to a request, or a generator of its chunks if streaming is requested.

        Args:
            check: A function that raises an OSError if the client has left, which ends the computation.

        Raises:
            Refused: if the request is not valid; or if the model fails, also while the parts are read.
        """
        request, notes = ChatRequest.read(body) if path == CHATS else TextRequest.read(body)
        self._require_name(request.model)
        choices = (
            ChatChoices(self.model, request, notes)
            if isinstance(request, ChatRequest)
            else TextChoices(self.model, request, notes)
        )
        kind = choices.kind_of_part if request.stream else choices.kind
        head = {"id": f"{choices.prefix}-{secrets.token_hex(12)}", "created": int(time.time()), "model": self.name}
        asked = sum(len(each.tokens) for each in choices.prompts)
        usage = {"prompt_tokens": asked, "completion_tokens": 0, "total_tokens": asked}
        written, head = self._generate_choices(choices, usage, check), head | {"object": kind}
        if request.stream:
            return _stream(head, written, usage if request.stream_options.include_usage else None, notes)
        return head | {"choices": list(written), "usage": usage} | _take_notes(notes)

    @contextmanager
    def _track_request(self) -> Iterator[None]:
        """Count a request as active within this context, and record its latency or failure.

        Raises:
            Refused: if there are too many, or the answer fails.
        """
        with self._lock:
            if self._count >= self._most:
                self.latencies.record_refusal()
                raise Refused(HTTPStatus.SERVICE_UNAVAILABLE, f"{self._most} requests are being answered; try later")
            self._count += 1
        began = time.monotonic()
        try:
            yield
            self.latencies.record_answer("server", time.monotonic() - began)
        except OSError:  # the client has left
            raise
        except Exception as error:
            self.latencies.record_failure()
            status = HTTPStatus.SERVICE_UNAVAILABLE if isinstance(error, Stopping) else HTTPStatus.INTERNAL_SERVER_ERROR
            prefix = "" if isinstance(error, QuorateError) else "the server has failed: "
            raise Refused(status, prefix + describe(error)) from error
        finally:
            with self._lock:
                self._count -= 1

    def _generate_choices(
        self, choices: TextChoices | ChatChoices, usage: dict[str, int], check: Callable[[], None]
    ) -> Generator[Json]:
        """Yield all choices, or their streamed parts, and add their token counts to `usage`.

        At most one batch of choices is started at a time, so that other requests need not wait for all of them.
        """
        asked = product(choices.prompts, [choices.make_sampling(number) for number in range(choices.request.n)])
        begun = deque[tuple[Prompt, Sampling, TokenStream]]()
        with self._track_request():
            try:
                for index in range(len(choices.prompts) * choices.request.n):
                    for prompt, sampling in islice(asked, self._batches.most - len(begun)):
                        begun.append((prompt, sampling, self._batches.generate(prompt.tokens, sampling, check)))
                    stream = begun[0][2]
                    for part in choices.write(*begun[0]):
                        cut = stream.text.first_cut
                        if part["finish_reason"] and cut is not None and cut < len(stream.read):
                            choices.notes.append(
                                f"the model sees {self.model.context} tokens at once: from new token {cut + 1} on, "
                                "it did not see the beginning of the prompt"
                            )
                        yield {"index": index, **part}
                    begun.popleft()[2].close()
                    usage["completion_tokens"] += len(stream.read)
                    usage["total_tokens"] += len(stream.read)
            finally:
                for _, _, stream in begun:
                    stream.close()


def _stream(head: Json, parts: Generator[Json], usage: Json | None, notes: list[str]) -> Generator[Json]:
    """Yield the chunks of a streamed reply."""
    with closing(parts):
        for part in parts:
            yield head | {"choices": [part]} | _take_notes(notes)
    if usage is not None:
        yield head | {"choices": [], "usage": usage}


def _take_notes(notes: list[str]) -> Json:
    """Return the field `notes` if there are any, and empty the list."""
    taken = list(dict.fromkeys(notes))
    notes.clear()
    return {"notes": taken} if taken else {}
