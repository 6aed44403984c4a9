"""One round of Flower's SecAgg+ in one process: the peer of `secure_aggregation.py`.

Needs flwr, but not Quorate. Flower's workflow for the server and its client mod run as they are; a grid in memory
carries their messages, and counts their bytes and the CPU time of both sides. The time of quantisation is not counted.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable, Iterable
from importlib import import_module
from types import SimpleNamespace
from typing import Any

import numpy as np
from flwr.app import ConfigRecord, Context, Message, RecordDict
from flwr.common import Code, FitIns, FitRes, Status, ndarrays_to_parameters, parameters_to_ndarrays
from flwr.compat.common import recorddict_compat as compat
from flwr.server.compat.legacy_context import LegacyContext
from flwr.server.workflow.constant import MAIN_CONFIGS_RECORD, MAIN_PARAMS_RECORD, Key
from flwr.supercore.task_identity import TaskIdentity

# Their packages hold functions of the same names.
mod = import_module("flwr.client.mod.secure_aggregation.secaggplus_mod")
workflow = import_module("flwr.server.workflow.secure_aggregation.secaggplus_workflow")
WEIGHT = 1000  # of each client; the default maximum, so that updates are not scaled


class Uncounted:
    """Adds up the CPU seconds of functions that are not part of the comparison."""

    def __init__(self) -> None:
        self.seconds = 0.0

    def wrap(self, function: Callable[..., Any]) -> Callable[..., Any]:
        def timed(*given: Any, **named: Any) -> Any:
            began = time.process_time()
            try:
                return function(*given, **named)
            finally:
                self.seconds += time.process_time() - began

        return timed

    def clock(self) -> float:
        return time.process_time() - self.seconds


class Grid:
    """Carries messages to clients in memory.

    Args:
        lost: clients that disconnect before they upload.
    """

    def __init__(self, clients: int, updates: Callable[[int], Any], lost: set[int], uncounted: Uncounted) -> None:
        self.contexts = {i + 1: Context(1, i + 1, {}, RecordDict(), {}) for i in range(clients)}
        self.lost, self.clock = lost, uncounted.clock
        self.client_seconds, self.sent = 0.0, 0

        def train(message: Message, context: Context) -> Message:
            parameters = ndarrays_to_parameters([updates(context.node_id - 1)])
            result = FitRes(Status(Code.OK, ""), parameters, WEIGHT, {})
            return Message(compat.fitres_to_recorddict(result, True), reply_to=message)

        self.train = uncounted.wrap(train)

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> list[Message]:
        replies = []
        for message in messages:
            client = message.metadata.dst_node_id
            stage = message.content.config_records[mod.RECORD_KEY_CONFIGS]["stage"]
            if client - 1 in self.lost and stage in ("collect_masked_vectors", "unmask"):
                continue
            # Each client receives a copy, as through a network; the content is small, but for the model.
            own = {name: ConfigRecord(dict(record)) for name, record in message.content.config_records.items()}
            content = RecordDict({**message.content, **own})
            message = Message(content, dst_node_id=client, message_type="train", group_id="1")
            began = self.clock()
            reply = mod.secaggplus_mod(message, self.contexts[client], self.train)
            self.client_seconds += self.clock() - began
            self.sent += reply.content.config_records[mod.RECORD_KEY_CONFIGS].count_bytes()
            replies.append(reply)
        return replies


def main() -> None:
    clients, parameters, shares, threshold, lost = map(int, sys.argv[1:])
    TaskIdentity.run_id = TaskIdentity.node_id = TaskIdentity.task_id = 1

    def updates(client: int) -> Any:
        return np.random.default_rng(client).uniform(-1, 1, parameters).astype(np.float32)

    uncounted, results = Uncounted(), []
    for module, name in ((mod, "quantize"), (workflow, "dequantize")):
        setattr(module, name, uncounted.wrap(getattr(module, name)))
    proxies = [SimpleNamespace(node_id=i + 1) for i in range(clients)]
    model = ndarrays_to_parameters([np.zeros(parameters, np.float32)])

    def aggregate(round: int, given: Any, failures: Any) -> Any:
        results.extend(parameters_to_ndarrays(given[0][1].parameters))
        return None, {}

    strategy = SimpleNamespace(
        configure_fit=lambda *given: [(proxy, FitIns(model, {})) for proxy in proxies], aggregate_fit=aggregate
    )
    manager = SimpleNamespace(num_available=lambda: clients)
    context = LegacyContext(Context(1, 0, {}, RecordDict(), {}), None, strategy, manager)  # type: ignore[arg-type]
    context.state.config_records[MAIN_CONFIGS_RECORD] = ConfigRecord({Key.CURRENT_ROUND: 1})
    context.state.array_records[MAIN_PARAMS_RECORD] = compat.parameters_to_arrayrecord(model, True)
    grid = Grid(clients, updates, set(range(lost)), uncounted)
    began = uncounted.clock()
    workflow.SecAggPlusWorkflow(shares, threshold)(grid, context)  # type: ignore[arg-type]
    seconds = uncounted.clock() - began
    mean = sum(updates(client).astype(np.float64) for client in range(lost, clients)) / (clients - lost)
    if not results or np.abs(results[0] - mean).max() > 1e-4:
        raise SystemExit("the sum is wrong")
    figures = {
        "server CPU s": seconds - grid.client_seconds,
        "CPU s a client": grid.client_seconds / clients,
        "bytes an update": grid.sent / (clients - lost),
    }
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
