"""Simulates a federation in one process: the server runs its program, and clients are functions.

The local training of all busy clients is computed as one batch when the first of them finishes in simulated time
(`requests.py`). Equal recipes give bit-identical runs, whether or not they are resumed.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from math import inf
from typing import Any

import torch
from torch import Tensor

from quorate.core.cluster import Cluster, values_by_machine
from quorate.core.errors import Diverged, QuorateError, RecipeError, RunError
from quorate.core.prng import Rand
from quorate.core.torch_internals import count_writes
from quorate.core.trees import Tree, branch, leaf, leaves
from quorate.core.warning_kinds import Expense, issue_warning
from quorate.engines import NullRecorder, Recorder
from quorate.engines.aliasing_switch import always_checks_aliasing
from quorate.engines.federated_simulator.availability import ClientAvailability
from quorate.engines.federated_simulator.requests import InFlightRequest, Phase, RequestSimulator
from quorate.engines.federated_simulator.saved_backlog import (
    Undecided,
    decode_json,
    encode_json,
    load_backlog,
    save_backlog,
)
from quorate.engines.trace import Trace
from quorate.federated import ClientFailure, Reply, Request, Server
from quorate.federated.availability import Availability
from quorate.federated.backlog import Backlog
from quorate.federated.client import Client, ClientTask
from quorate.federated.local import Train
from quorate.federated.round_log import RoundLog
from quorate.privacy.secure_aggregation import KINDS as SECURE_KINDS


class FederationSimulator:
    """Runs a server program against simulated clients, and implements the `Server` interface for it.

    Args:
        clients: the client logic and settings that all clients share.
        shards: (n,) positions of each client's samples in the training data.
        cluster: machines, links and faults; machine number `size` is the server.
        train: runs the clients' local training; None: one client after another.
        availability: model of when clients are available; None means always.
        on_disconnect: outcome if a client becomes unavailable while training: its reply is "lost", or it "finishes"
            first.
        rounds: records the clients of each round.
        on_accept: callback for each accepted reply.
        on_leave_out: callback for each accepted reply whose update is left out of the model.
        check_aliasing: check that clients do not modify the tensors they received in place.

    Raises:
        RecipeError: if the cluster does not fit a federation.
    """

    def __init__(
        self,
        clients: Client,
        shards: Sequence[Tensor],
        cluster: Cluster | None = None,
        *,
        rand: Rand | None = None,
        recorder: Recorder | None = None,
        trace: Trace | None = None,
        train: Train | None = None,
        availability: Availability | None = None,
        on_disconnect: str = "lost",
        rounds: RoundLog | None = None,
        on_accept: Callable[[Reply], None] = lambda reply: None,
        check_aliasing: bool = False,
        on_leave_out: Callable[[Reply], None] = lambda reply: None,
    ) -> None:
        cluster, rand = cluster or Cluster(), rand or Rand(0)
        if "measured" in (cluster.seconds_per_sample, *(each.seconds_per_sample for each in cluster.node)):
            raise RecipeError(
                "the speed of a federation's clients can't be \"measured\"", 'seconds_per_sample = "100 us"'
            )
        self.size, self._clients, self._shards = len(shards), clients, shards
        self._train = train or clients.train
        self._check_aliasing = check_aliasing or always_checks_aliasing()
        self._recorder: Recorder = recorder or NullRecorder()
        self._trace, self._rounds = trace or Trace(self.size + 1), rounds or RoundLog()
        self._memory, self._rand = values_by_machine(cluster, self.size, "memory"), rand
        self._on_accept, self._on_leave_out = on_accept, on_leave_out
        self._availability = ClientAvailability(self.size, cluster, rand, availability, on_disconnect == "finishes")
        self._requests = RequestSimulator(
            self.size,
            cluster,
            rand,
            self._availability,
            self._trace,
            lambda pending: clients.cost(self._build_client_task(pending)),
            self._compute_results,
            clients.coding_seconds,
        )
        self._round = 0
        self._memories: dict[int, Tree] = {}
        self._replies: Undecided = {}
        self._notes: dict[str, str] = {}
        self.backlog = Backlog()
        self._excluded: set[int] = set()
        if clients.openings is not None:
            from quorate.federated.auditing.upload_auditor import SimulatedAuditors  # needs `cryptography`

            self.auditors = SimulatedAuditors(clients)

    def run[T](self, program: Callable[[Server], Coroutine[Any, Any, T]]) -> T:
        """Run the program to its end.

        Raises:
            RunError: if no client is left, or the program awaits anything but a call on its server.
        """
        self._requests.begin(self._trace.ended[self.size])
        coroutine = program(self)
        try:
            awaited = coroutine.send(None)
        except StopIteration as stop:
            for machine in range(self.size + 1):
                self._trace.end(machine, self.now())
            result: T = stop.value
            return result
        except RunError:
            raise
        except QuorateError as error:
            raise RunError(f"the server, round {self._round + 1}: {error.problem}", error.hint) from error
        finally:
            with contextlib.suppress(Exception):
                coroutine.close()
        raise RunError(f"the program awaits {awaited!r}, which is not a call to its server", "don't use asyncio")

    def end_training(self) -> None:
        """Cancel the requests that are still open after the program's end, so that another program can be run."""
        requests = self._requests
        for client in list(requests.busy):
            requests.cancel(client)
        requests.inbox.clear()
        requests.requests.clear()

    def memory(self, client: int) -> Tree:
        """Return the state that a client keeps between rounds; callers must not modify it."""
        return self._memories.get(client, {})

    def now(self) -> float:
        """Return the simulated time in seconds."""
        return self._requests.clock

    def present(self) -> Sequence[int]:
        """Return the clients that are available now, and neither busy nor excluded."""
        busy, excluded = self._requests.busy, self._excluded
        available = self._availability.available(self.now())
        return [client for client in available if client not in busy and client not in excluded]

    def gone(self) -> Collection[int]:
        """Return the clients that are permanently excluded from the run."""
        return self._excluded

    def facts(self, client: int) -> Mapping[str, float]:
        """Return a client's number of samples and, if the cluster specifies it, its memory size."""
        facts = {"samples": float(self._clients.samples(client, self._shards[client]))}
        memory = self._memory[client]
        return facts if memory is None else facts | {"memory": memory}

    async def arrivals(self, until: float) -> bool:
        """Advance the clock until a client arrives or becomes idle; return False if none does by `until`."""
        requests = self._requests
        while True:
            busy = set(requests.busy)
            arrival = self._availability.next_arrival(requests.clock, busy)
            if not requests.advance(min(until, arrival)):
                if min(until, arrival) < inf:
                    requests.clock = max(requests.clock, min(until, arrival))
                return arrival <= until and arrival < inf
            if not busy <= requests.busy.keys():
                return True

    def ask(self, clients: Sequence[int], request: Request) -> None:
        """Send a request to those of the given clients that are not busy, and record it in the round log."""
        free = [client for client in clients if client not in self._requests.busy]
        for client in free:
            self._requests.send(client, request)
        self._rounds.record_request(free, request.bytes, request.kind)

    async def reply(self, until: float = inf) -> Reply | ClientFailure | None:
        """Advance the clock to the next reply or client failure and return it; None if none comes by `until`."""
        requests = self._requests
        while not requests.inbox:
            if not requests.busy:
                return None
            if not requests.advance(until):
                requests.clock = max(requests.clock, until) if until < inf else requests.clock
                return None
        pending = requests.take()
        client, round = pending.client, pending.request.round
        if pending.phase == Phase.LOST or not isinstance(pending.result, tuple):
            why = pending.disconnection.why
            if isinstance(pending.result, QuorateError) and pending.phase != Phase.LOST:
                hint = f"; {pending.result.hint}" if pending.result.hint else ""
                why = f"it failed: {pending.result.problem}{hint}"
            self._rounds.record_failure(client, why, is_error=pending.phase != Phase.LOST)
            has_error = pending.phase != Phase.LOST
            diverged = has_error and isinstance(pending.result, Diverged)
            return ClientFailure(client, round, why, sent_nothing=has_error, diverged=diverged)
        memory, reply = pending.result
        self._replies[client, round, reply.kind] = memory, pending.request
        self._rounds.record_reply_bytes(reply.bytes)
        return reply

    def _build_client_task(self, pending: InFlightRequest) -> ClientTask:
        """Bundle a pending request with its client's persistent state and data shard."""
        client = pending.client
        return ClientTask(client, self.memory(client), pending.request, self._shards[client])

    def _compute_results(self, first: InFlightRequest) -> None:
        """Compute the result of request `first`, batched with all other in-flight requests that have no result yet."""
        if first.result is not None:
            return
        batch = [each for each in self._requests.busy.values() if each.result is None and each.phase < Phase.REPLYING]
        batch = batch if first in batch else [first]
        tasks = [self._build_client_task(each) for each in batch]
        before = _tensor_versions(tasks) if self._check_aliasing else []
        results = self._clients.run_batch(tasks, self._train)
        if self._check_aliasing and before != _tensor_versions(tasks):
            raise RunError(
                "the algorithm or a codec has modified a client's memory or the broadcast in place", "clone it first"
            )
        for each, result in zip(batch, results, strict=True):
            each.result = result

    def accept(self, reply: Reply) -> None:
        """Record a reply as accepted, and keep the client state that resulted from computing it."""
        self._memories[reply.client], _ = self._replies.pop((reply.client, reply.round, reply.kind))
        self._rounds.record_accepted(reply.client)
        self._on_accept(reply)

    def refuse(self, reply: Reply, why: str, malicious: bool = False, final: bool = False) -> None:
        """Discard a reply and the resulting client state; if `final`, exclude the client permanently."""
        self._replies.pop((reply.client, reply.round, reply.kind), None)
        self._rounds.record_refused(reply.client, why, malicious, final)
        if final:
            self._excluded.add(reply.client)

    def leave_out(self, reply: Reply, why: str) -> None:
        """Record why a reply is left out of the round, and call the `on_leave_out` callback."""
        self._rounds.record_left_out(reply.client, why)
        self._on_leave_out(reply)

    def acknowledge(self, reply: Reply) -> None:
        """Record a reply as handled, without updating the client's persistent state."""
        del self._replies[reply.client, reply.round, reply.kind]
        self._rounds.record_acknowledged(reply)

    def note(self, name: str, text: str) -> None:
        """Store a text under a name; with secure aggregation, it is saved in the next checkpoint."""
        self._notes[name] = text

    def noted(self, name: str) -> str | None:
        """Return the text that `note` stored under a name, or None."""
        return self._notes.get(name)

    def forget(self, round: int) -> None:
        """Restart the round by clearing only the log of accepted clients; a client may be selected again anyway."""
        self._rounds.record_restart()

    def request(self, reply: Reply) -> Request | None:
        """Return the request that a reply answers."""
        return self._replies[reply.client, reply.round, reply.kind][1]

    def secret(self) -> Rand:
        """Return the server's private random generator, which a simulation derives from its seed."""
        return self._rand.fold("secret")

    def release(self, clients: Sequence[int], round: int) -> None:
        """Cancel the clients' unfinished requests of a round; log stragglers except for secure aggregation."""
        busy = self._requests.busy
        stragglers = [client for client in clients if client in busy and busy[client].request.round == round]
        late = [client for client in stragglers if busy[client].request.kind not in SECURE_KINDS]
        for client in stragglers:
            self._requests.cancel(client)
        self._rounds.record_stragglers(late)

    def asked(self, round: int) -> Sequence[int]:
        """Return no clients: checkpoints are taken at commits and already contain the in-flight requests."""
        return ()

    def accepted(self) -> Sequence[Reply]:
        """Return no replies: each commit consumes all replies accepted before it."""
        return ()

    def restore(self, state: Tree) -> tuple[int, Tree]:
        """Load client states and pending requests from the checkpoint; return its round and the server state."""
        self._round, state, own = self._recorder.restore(0, state, {})
        memories = branch(own, "memories")
        self._memories = {int(client): branch(memories, client) for client in memories}
        if "traffic" in own:
            self._requests.load(branch(own, "traffic"))
        if "shut_out" in own:
            self._excluded = set(leaf(own, "shut_out").tolist())
        if "secure" in own:
            self._load_secure_aggregation(branch(own, "secure"))
        elif self._clients.protected is not None and self._requests.requests:
            self._discard_requests()
        return self._round, state

    def _save_secure_aggregation(self) -> Tree:
        """Return the secure aggregation state to checkpoint: keys of in-flight requests, and undelivered replies."""
        protected, state = self._clients.protected, {"backlog": save_backlog(self.backlog, self._replies)}
        if protected is None or protected.protocol.per_round:  # its keys serve one round only
            return state
        return {
            **state,
            "keys": encode_json({"notes": self._notes, "clients": self._clients.simulated_secrets.state()}),
        }

    def _load_secure_aggregation(self, state: Tree) -> None:
        """Restore the secure aggregation backlog and any saved keys from a checkpoint's state."""
        load_backlog(branch(state, "backlog"), self.backlog, self._replies)
        if "keys" in state:
            keys = decode_json(leaf(state, "keys"))
            self._notes = keys["notes"]
            self._clients.simulated_secrets.load(keys["clients"])

    def _discard_requests(self) -> None:
        """Warn and discard in-flight requests restored from a checkpoint without their secure aggregation keys."""
        requests = self._requests
        text = (
            "the checkpoint is from an earlier version, which did not save the keys of secure aggregation:"
            f" {len(requests.requests)} updates in flight are discarded, so the result will not be bit-identical to an"
            " uninterrupted run"
        )
        issue_warning(Expense(text), stacklevel=2)
        self.end_training()

    def commit(
        self,
        round: int,
        loss: float,
        state: Tree,
        used: Sequence[Reply],
        metrics: Mapping[str, float] | None = None,
        weights: Sequence[float] | None = None,
    ) -> None:
        """Finish a round and pass it to the recorder, with the simulator's own state if a checkpoint is due."""
        self._round = round
        self._trace.end(self.size, self.now())
        self._rounds.finish_round(round, self.now(), state, used, weights)
        own: dict[str, Tensor | Tree] = {}
        if self.should_checkpoint(round):
            memories = {str(client): memory for client, memory in self._memories.items()}
            own = {"memories": memories, "traffic": self._requests.state()}
            if self._excluded:
                own["shut_out"] = torch.tensor(sorted(self._excluded))
            if self._clients.protected is not None:
                own["secure"] = self._save_secure_aggregation()
        self._recorder.commit(0, round, self.now(), loss, state, own, metrics)

    def should_checkpoint(self, round: int) -> bool:
        return self._recorder.should_checkpoint(round)


def _tensor_versions(tasks: Sequence[ClientTask]) -> list[int]:
    """Return the in-place modification counter of each tensor in the clients' state and requests."""
    versions = [count_writes(tensor) for task in tasks for _, tensor in leaves(task.memory)]
    return versions + [
        count_writes(part) for task in tasks for message in task.request.tensors.values() for part in message
    ]
