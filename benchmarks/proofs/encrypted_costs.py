"""CPU time and traffic of proofs on encrypted data, compared with plain proofs and secure aggregation.

One client's round of logistic regression on a generated table of 30 columns, with one step on all rows, in memory and
on one thread. In a plain proof, the server has the client's rows, and recomputes its reply (`audits`). Secure
aggregation (`key_holders`) has ten clients, and its costs are divided among them. Two more rows have local steps and a
hidden layer. The contenders alternate; times are medians of 5 rounds. `--quick` has a tenth of the rows, and one round.

Reading: The costs are those of one client in one round, for a logistic regression on 30 columns. "16 ReLUs" adds a
hidden layer of that width.

Two cheaper methods are shown for comparison. In a plain proof, the verifier sees the client's rows. Secure aggregation
hides the update, but proves nothing. The key holder is left out, as it needs less than 20 ms and 1 MB.
"""

from __future__ import annotations

import argparse
import statistics
import time
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import torch
from torch import nn
from torch.nn import functional

from benchmarks.privacy.secure_aggregation import Round
from benchmarks.support.figures import figure, run
from quorate.core.messages import size_in_bytes
from quorate.core.prng import Rand
from quorate.exchange.exchange import Exchange
from quorate.federated import Request
from quorate.federated.algorithms.fed_avg import FedAvg
from quorate.federated.auditing.audits import Auditor
from quorate.federated.client import ClientTask, make_client
from quorate.privacy.encrypted_proofs import key_holder, prover, verifier
from quorate.privacy.encrypted_proofs.network import describe_network
from quorate.privacy.encrypted_proofs.statement import Statement
from quorate.privacy.secure_aggregation.key_holders import KeyHolders
from quorate.programs.federated import federated
from quorate.tasks import Task
from quorate.tasks.partitions.iid import iid
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training

COLUMNS, CLIENTS, LEARNING_RATE = 30, 10, 0.1


class Costs(NamedTuple):
    """The CPU seconds and bytes of a client's round; None where there is no such part."""

    client: float
    verifier: float
    key_holder: float | None
    upload: float
    key_holder_bytes: float | None
    rows: float | None


TITLES = (
    "client's CPU time",
    "verifier's CPU time",
    "key holder's CPU time",
    "upload per round",
    "key holder's traffic",
    "data upload, once",
)


def measure[T](function: Callable[[], T]) -> tuple[T, float]:
    began = time.process_time()
    return function(), time.process_time() - began


def make_training(rows: int, hidden: int) -> Training:
    def build() -> nn.Module:
        layers = [nn.Linear(COLUMNS, hidden), nn.ReLU(), nn.Linear(hidden, 1)] if hidden else [nn.Linear(COLUMNS, 1)]
        return nn.Sequential(*layers)

    x = torch.randn(rows, COLUMNS, generator=torch.Generator().manual_seed(0))
    data = x, (x.sum(1, keepdim=True) > 0).float()
    return Training(Task(build, functional.binary_cross_entropy_with_logits, data, data), iid, 1, Rand(0))


def measure_plain_proof(training: Training, batch: int) -> Costs:
    optimizer = Optimizer("sgd", {"lr": LEARNING_RATE})
    program = partial(federated, algorithm=FedAvg(), optimizer=optimizer, rounds=1, cohort=1, batch=batch)
    clients, parameters = make_client(program, training, Exchange(), 1), training.initial()
    broadcast = clients.algorithm.broadcast(parameters, clients.algorithm.init(parameters), training.layout)
    request = Request(0, {name: (tensor,) for name, tensor in broadcast.items()})
    (_, reply), client = measure(lambda: clients(ClientTask(0, {}, request, training.shards[0])))
    forgery, checking = measure(lambda: Auditor(clients, training.shards).find_forgery(reply, request))
    if forgery is not None:
        raise SystemExit(forgery)
    return Costs(client, checking, None, reply.bytes, None, size_in_bytes((training.train.x, training.train.y)))


def measure_secure_aggregation(training: Training, batch: int) -> Costs:
    costs = Round(KeyHolders(), CLIENTS, training.layout.numel, 0).measure()
    client = measure_plain_proof(training, batch).client + costs["CPU s a client"]  # key holders are among the clients
    return Costs(client, costs["server CPU s"] / CLIENTS, None, costs["bytes an update"], None, None)


def measure_encrypted_proof(training: Training, batch: int) -> Costs:
    network, (public_keys, secret) = describe_network(training.task), key_holder.generate_keys()
    table = network.encode_rows(training.train.x, training.train.y)
    rows, batches = prover.encrypt_rows(table, public_keys), torch.arange(len(table)).split(batch)
    state = partial(Statement, network, training.initial(), len(table), batches, [LEARNING_RATE] * len(batches), 1, 16)
    own = state()
    proof, proving = measure(lambda: prover.encrypt_proof(own, prover.compute_witness(own, table), 0.5, public_keys))
    query, checking = measure(lambda: verifier.make_query(state(), rows, proof, public_keys))
    passes, answering = measure(lambda: key_holder.answer_query(query, secret))
    if not passes:
        raise SystemExit("an honest proof has failed")
    updates = [proof.update] * CLIENTS
    opening, opens = measure(lambda: key_holder.open_sum([each[:, 1] for each in updates], secret))
    _, adds = measure(lambda: verifier.decode_sum(verifier.add_updates(updates), opening, network.size))
    return Costs(
        client=proving + measure_plain_proof(training, batch).client,  # a client compares with its ordinary training
        verifier=checking + adds / CLIENTS,
        key_holder=answering + opens / CLIENTS,
        upload=size_in_bytes(proof),
        key_holder_bytes=size_in_bytes((*query, proof.update[:, 1])) + size_in_bytes((opening,)) / CLIENTS,
        rows=size_in_bytes((rows,)),
    )


def report(row: str, rounds: list[Costs], most: float | None) -> None:
    for field, title, values in zip(Costs._fields, TITLES, zip(*rounds, strict=True), strict=True):
        if values[0] is not None:
            value, is_time = statistics.median(values), field in Costs._fields[:3]
            figure(
                f"{row}: {title}",
                1000 * value if is_time else value / 1000,
                most if field == "verifier" else None,
                at_least=False,
                unit="ms" if is_time else "kB",
                table="method and rows",
                row=row,
                column=title,
            )


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--quick", action="store_true")
    quick = parser.parse_args().quick
    torch.set_num_threads(1)
    methods = {
        "plain proof": measure_plain_proof,
        "secure aggregation": measure_secure_aggregation,
        "encrypted proof": measure_encrypted_proof,
    }
    least = 410 if quick else 4096
    for rows in (least, 10 * least):
        training = make_training(rows, 0)
        rounds = [[method(training, rows) for method in methods.values()] for _ in range(1 if quick else 5)]
        for name, costs in zip(methods, zip(*rounds, strict=True), strict=True):
            report(f"{name}, {rows:,} rows", list(costs), 750 if rows == 4096 and name == "encrypted proof" else None)
    for hidden, name in ((0, ""), (16, ", 16 ReLUs")):
        training = make_training(64 if quick else 512, hidden)
        costs = [measure_encrypted_proof(training, 32) for _ in range(1 if quick else 5)]
        report(f"encrypted proof, {len(training.train)} rows in batches of 32{name}", costs, None)


if __name__ == "__main__":
    run(main)
