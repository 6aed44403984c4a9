"""The computation of a federation's client: it processes a request, and stores the reply."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from torch import Tensor

from quorate.core.errors import QuorateError, RunError
from quorate.core.messages import Message
from quorate.core.release_rules import ReleaseRules
from quorate.core.trees import Tree
from quorate.engines.grpc.client_storage import ClientStore
from quorate.engines.grpc.data_comparison import Compare
from quorate.engines.grpc.protocol import ReplyHeader, RequestHeader
from quorate.federated import InMemoryReply, Request
from quorate.network.frames import Spec
from quorate.network.serialization import Blob, describe_mismatch, deserialize
from quorate.proofs.commitments import accepted_reply


@dataclass(frozen=True)
class ClientRuntime:
    """The computation of a client, independent of how its messages are sent.

    Args:
        handle: `(memory, request) -> (memory, reply)`; it runs in a thread.
        limits: returns the largest tensors allowed for a kind of request; raises QuorateError for an unknown kind.
        rules: the rules of earlier releases by which the client has loaded its task.
        facts: numeric facts about the client, such as `samples`.
        problem: error that prevents the client from training; the client reports it to the server and exits.
        enter: callback that receives the client's state folder for the run, before each request.
        accepted: callback that receives the scalar values (`numbers`) of each update that the server has accepted.
        compare: returns how the client's data differ from a given data description.
        sends: callback for each reply before it is stored, and therefore before it can be sent.
        explain: returns the part of an error that may be disclosed to the server.
        other_limits: like `limits`, for a server that uses an alternative request format; None if there is none.
        on_other_limits: callback for each request in that alternative format.
    """

    handle: Callable[[Tree, Request], tuple[Tree, InMemoryReply]]
    limits: Callable[[str], Mapping[str, Message]]
    rules: ReleaseRules
    facts: Mapping[str, float]
    problem: QuorateError | None = None
    enter: Callable[[Path], None] = lambda folder: None
    accepted: Callable[[Mapping[str, float]], None] = lambda numbers: None
    compare: Compare = lambda others: ()
    sends: Callable[[ReplyHeader], None] = lambda reply: None
    explain: Callable[[QuorateError], str] = lambda error: error.public_problem or error.problem
    other_limits: Callable[[str], Mapping[str, Message]] | None = None
    on_other_limits: Callable[[], None] = lambda: None

    def select_limits(self, kind: str, specs: Sequence[Spec]) -> Mapping[str, Message]:
        """Return the limits for a request that declares these tensors: `limits`, unless only `other_limits` fit."""
        limits = self.limits(kind)
        if self.other_limits is None or describe_mismatch(specs, limits) is None:
            return limits
        other = self.other_limits(kind)
        if describe_mismatch(specs, other) is not None:
            return limits
        self.on_other_limits()
        return other


def _wrap_exception(error: BaseException) -> QuorateError:
    """Return an exception of any class as an error that `ClientRuntime.explain` takes."""
    if isinstance(error, QuorateError):
        return error
    wrapped = RunError(f"{type(error).__name__}: {error}")
    wrapped.__cause__ = error
    return wrapped


def compute_reply(runtime: ClientRuntime, store: ClientStore, id: str, request: Request, chunk: int) -> ReplyHeader:
    """Process a request and store the reply; this may take long.

    Args:
        id: id of the request.
        chunk: size in bytes of the pieces in which the reply is sent.

    Raises:
        QuorateError: if the task fails.
    """
    runtime.enter(store.folder)
    next_memory, reply = runtime.handle(store.memory(), request)
    blob = Blob(reply.messages, chunk)
    header = ReplyHeader(
        id=id,
        round=request.round,
        what=request.kind,
        numbers=dict(reply.numbers),
        tensors=blob.specs,
        bytes=blob.bytes,
        sha256=blob.sha256,
        start=0,
    )
    commitment = accepted_reply(reply, sorted(reply.messages)).model_dump_json() if request.kind == "train" else None
    runtime.sends(header)
    store.save_reply(header, blob, next_memory, commitment)
    return header


def run_request(
    runtime: ClientRuntime, store: ClientStore, header: RequestHeader, content: Tensor, chunk: int
) -> ReplyHeader:
    """Deserialize a received request, then compute and store the reply with `compute_reply`.

    Args:
        content: (n,) of uint8, the bytes of the request's tensors.
    """
    request = Request(header.round, deserialize(header.tensors, content), header.numbers, header.what)
    return compute_reply(runtime, store, header.id, request, chunk)
