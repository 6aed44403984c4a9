"""Federated, local and centralised training compared: is it worth it for a client to take part?

All three start from the same parameters, take steps of the same kind, and are evaluated on each client's own test data.
In files, "alone" is a client's local training without the federation, "pooled" the training on all data in one place.

Keys:
    measure: name of the metric.
    rises: whether higher is better.
    samples: each client's number of samples; this and the following lists are in client order.
    took_part: number of accepted replies.
    federated, alone, pooled: the measure of each kind of training; null where it was not measured.
    labels: numbers of samples by class, of the first 50 clients; null if there are no classes.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from quorate.core import checkpoint
from quorate.core.errors import QuorateError
from quorate.core.files import write_json
from quorate.core.prng import Rand
from quorate.core.settings import ComparisonSettings
from quorate.core.trees import Tree
from quorate.federated.baselines import train_centrally, train_locally
from quorate.federated.client import Client
from quorate.federated.evaluation import ClientTestData, spread
from quorate.federated.local import Local, Train
from quorate.federated.round_log import read_rounds

Values = dict[int, float]
"""A metric by client; clients without test data are missing."""

FILE = "clients.json"
FOLDER = "comparison"
COMPARING = "the rounds have ended; now clients train alone, as a baseline for the federation"
AT_ONCE = 10  # clients that train locally between two checkpoints of the comparison
LABELS = 50  # clients whose labels are written down
TESTED = {
    "held out": "samples that it holds out",
    "keys": "the test samples of its keys",
    "labels": "the test data, weighted by its own label distribution",
    "all": "all test data",
}


@dataclass
class ClientMeasurements:
    """Per-client metrics of federated, local and pooled training.

    Args:
        federated: metrics of the federated model, or of each client's personal model.
        alone: metrics of the models that clients have trained locally.
        pooled: metrics of the model trained on pooled data.
        times: length of the local training, in multiples of a round's local epochs.
        samples: number of per-sample gradients in the training on pooled data.
        notes: messages on anything that was shortened, left out, or failed.
    """

    federated: Values = field(default_factory=dict)
    alone: Values = field(default_factory=dict)
    pooled: Values = field(default_factory=dict)
    times: int = 0
    samples: int = 0
    notes: list[str] = field(default_factory=list)


def participation_counts(where: Path, size: int) -> tuple[int, list[int]]:
    """Return the number of rounds in a run's folder, and how many replies of each client were accepted."""
    counts, lines = [0] * size, read_rounds(where)
    for line in lines:
        for client in line["accepted"]:
            counts[client] += 1
    return len(lines), counts


def sample_clients(size: int, count: int, rand: Rand) -> list[int]:
    """Return `count` random clients in ascending order, or all clients if there are not that many."""
    order = torch.randperm(size, generator=rand.fold("comparison").generator())
    return sorted(order[:count].tolist())


class Comparison:
    """Compares a simulated federation with its baselines.

    Args:
        clients: the recipe's client function.
        shards: (n,) indices of each client's samples in the training data.
        settings: the baselines to run, and for how many clients.
        train: function that executes local work; None: sequentially.
        keeps_models: whether clients keep their locally trained models, for `quorate.federated.held_out`.
    """

    def __init__(
        self,
        clients: Client,
        shards: Sequence[Tensor],
        settings: ComparisonSettings,
        train: Train | None = None,
        keeps_models: bool = False,
    ) -> None:
        """Sample the clients on which the federation is compared with local and centralised training."""
        self._clients, self._shards, self._settings = clients, shards, settings
        self._train, self._keeps_models = train or clients.train, keeps_models
        self._sample = sample_clients(len(shards), settings.clients, clients.training.rand)

    @cached_property
    def _test_data(self) -> list[ClientTestData]:
        """Each client's own test data, in the order of the clients."""
        own = self._clients.evaluator.find_test_data
        return [own(client, shard) for client, shard in enumerate(self._shards)]

    def evaluate_federated(self, parameters: Tensor, memory: Callable[[int], Tree]) -> Values:
        """Evaluate the federated model on all clients, or, if clients have personal models, those of a sample of them.

        Args:
            parameters: (d,) the server's parameters.
            memory: function that returns a client's memory.
        """
        personal = {client: self._clients.personal(parameters, memory(client)) for client in self._sample}
        if all(each is parameters for each in personal.values()):
            return self._evaluate(parameters, range(len(self._shards)))
        return {client: value for client, each in personal.items() for value in self._evaluate(each, [client]).values()}

    def metrics(self, parameters: Tensor, memory: Callable[[int], Tree]) -> dict[str, float]:
        """Return metrics of the clients for an evaluation during the run: the mean, and the worst and best decile."""
        values = spread(list(self.evaluate_federated(parameters, memory).values()), self._clients.evaluator.rises)
        return {f"clients_{name}": values[name] for name in ("mean", "worst_decile", "best_decile")}

    def _evaluate(self, parameters: Tensor, clients: Sequence[int]) -> Values:
        """Return a model's metric on each client's own test data, omitting clients without a value."""
        values = self._clients.evaluator.values(parameters, [self._test_data[client] for client in clients])
        return {client: value for client, value in zip(clients, values, strict=True) if value is not None}

    def run(self, parameters: Tensor, memory: Callable[[int], Tree], where: Path) -> dict[str, Any]:
        """Run the comparison, writing checkpoints to the run folder so that it can resume after an interruption.

        Args:
            parameters: (d,) the server's final parameters.
            memory: function that returns a client's memory.
            where: the run folder, which holds the log of the rounds.

        Returns:
            The `comparison` of `run.json`; see `summary`. Each client's values are in `clients.json`.
        """
        rounds, counts = participation_counts(where, len(self._shards))
        found = ClientMeasurements(self.evaluate_federated(parameters, memory))
        progress = _Progress(where / FOLDER, f"{rounds} {self._settings!r}")
        if self._settings.local_only:
            self._compare_local(found, progress, max(counts), rounds)
        if self._settings.pooled:
            self._compare_pooled(found, progress, counts, rounds)
        evaluator = self._clients.evaluator
        tested = sorted({TESTED[own.how] for own in self._test_data})
        write_json(where / FILE, self._clients_json(found, counts))
        return summary(found, evaluator.name, evaluator.rises, " or ".join(tested))

    def _gradients_per_round(self, client: int) -> int:
        """Return the number of per-sample gradients that a client computes in a round."""
        return self._clients.settings.epochs * self._clients.samples(client, self._shards[client])

    def _compare_local(self, found: ClientMeasurements, progress: _Progress, most: int, rounds: int) -> None:
        """Train the sampled clients on their own data only, and store their metrics in `found`."""
        wanted = self._settings.times or max(1, most)
        affordable = self._settings.samples // max(1, sum(map(self._gradients_per_round, self._sample)))
        found.times = min(wanted, max(1, affordable))
        if found.times < wanted:
            found.notes.append(
                f"local training: {found.times} instead of {wanted} times a round's epochs, to save time"
            )
        done: dict[str, float | None] = progress.facts.setdefault("alone", {})
        failed: dict[str, str] = progress.facts.setdefault("failed", {})
        left = [client for client in self._sample if str(client) not in done or self._keeps_models]
        for first in range(0, len(left), AT_ONCE):
            group = left[first : first + AT_ONCE]
            trained = train_locally(
                self._clients.local,
                self._clients.learning_rate,
                [(client, self._shards[client]) for client in group],
                found.times,
                rounds,
                self._train,
            )
            for client, each in zip(group, trained, strict=True):
                if isinstance(each, QuorateError):
                    failed[str(client)] = each.problem
                    done[str(client)] = None
                else:
                    done[str(client)] = self._evaluate(each, [client]).get(client)
                    if self._keeps_models:
                        self._clients.own_models[client] = each
            progress.checkpoint()
        found.alone = {client: value for client in self._sample if (value := done[str(client)]) is not None}
        found.notes += [f"local training: client {client} failed: {why}" for client, why in failed.items()]

    def _compare_pooled(
        self, found: ClientMeasurements, progress: _Progress, counts: Sequence[int], rounds: int
    ) -> None:
        """Train one model on the pooled data of all clients, and store its per-client metrics in `found`."""
        wanted = sum(count * self._gradients_per_round(client) for client, count in enumerate(counts))
        found.samples = min(wanted, self._settings.samples)
        if found.samples < wanted:
            found.notes.append(f"pooled data: {found.samples:,} instead of {wanted:,} gradients, to save time")
        everything = torch.cat([self._clients.local(i, 0, each, {}).shard for i, each in enumerate(self._shards)])
        local = replace(self._clients.local(0, 0, self._shards[0], {}), shard=everything.sort().values)
        first, parameters = progress.restore_pooled(local.initial)
        try:
            if self._clients.training.own_code is not None:
                parameters = self._train_pooled_with_user_code(local, found, rounds)
            else:
                parameters = train_centrally(
                    local,
                    self._clients.learning_rate,
                    parameters,
                    found.samples,
                    rounds,
                    self._train,
                    first,
                    progress.checkpoint_pooled,
                )
            found.pooled = self._evaluate(parameters, sorted(found.federated))
        except QuorateError as error:
            found.notes.append(f"pooled data: training failed: {error.problem}")

    def _train_pooled_with_user_code(self, local: Local, found: ClientMeasurements, rounds: int) -> Tensor:
        """Train on pooled data with the user's training function, which can only be called for whole rounds."""
        times = max(1, round(found.samples / local.samples))
        found.samples = times * local.samples
        (trained,) = train_locally(
            lambda client, time, shard, numbers: replace(local, round=time),
            self._clients.learning_rate,
            [(0, local.shard)],
            times,
            rounds,
            self._train,
        )
        if isinstance(trained, QuorateError):
            raise trained
        return trained

    def _clients_json(self, found: ClientMeasurements, counts: Sequence[int]) -> dict[str, Any]:
        """Return the content of `clients.json`: lists with an entry per client, null where nothing was measured."""
        numbers, evaluator = range(len(self._shards)), self._clients.evaluator
        labels = [evaluator.labels(self._shards[client]) for client in numbers[:LABELS]]
        return {
            "measure": evaluator.name,
            "rises": evaluator.rises,
            "samples": [self._clients.samples(client, self._shards[client]) for client in numbers],
            "took_part": list(counts),
            **{name: [getattr(found, name).get(i) for i in numbers] for name in ("federated", "alone", "pooled")},
            "labels": None if None in labels else labels,
        }


class _Progress:
    """The checkpoints of a comparison.

    Args:
        folder: folder for the comparison's checkpoints.
        plan: string that identifies the comparison; checkpoints of another plan are ignored.
    """

    def __init__(self, folder: Path, plan: str) -> None:
        """Load the latest checkpoint of a comparison from `folder`, if it was saved for the same `plan`."""
        self._folder, self._plan = folder, plan
        kept = checkpoint.latest(folder, 1)
        self._tree: Tree = {}
        self._number = 0
        self.facts: dict[str, Any] = {}
        if kept is not None:
            self._number = kept.step
            if kept.facts[0].get("plan") == plan:
                self.facts, self._tree = dict(kept.facts[0]), kept.shared
        self.facts["plan"] = plan

    def checkpoint(self) -> None:
        """Write a checkpoint."""
        self._number += 1
        checkpoint.write(self._folder, self._number, 0, 1, self._tree, {}, self.facts)

    def restore_pooled(self, initial: Tensor) -> tuple[int, Tensor]:
        """Return the number of completed segments of the pooled training, and the parameters (d,) after them."""
        held = self._tree.get("parameters")
        return (int(self.facts.get("pieces", 0)), held) if isinstance(held, Tensor) else (0, initial)

    def checkpoint_pooled(self, segment: int, parameters: Tensor) -> None:
        """Write a checkpoint after a segment of the training on pooled data."""
        self.facts["pieces"], self._tree = segment, {"parameters": parameters}
        self.checkpoint()


def summary(found: ClientMeasurements, measure: str, rises: bool, tested: str) -> dict[str, Any]:
    """Summarize the comparison of a federation with its baselines.

    Args:
        measure: name of the metric.
        rises: whether higher is better.
        tested: description of a client's test data.

    Keys:
        measure: name of the metric.
        rises: whether higher is better.
        tested_on: the test data of a client, in words.
        notes: messages on anything that was shortened, left out, or failed.
        federated: the metric over all clients: `clients`, their number, `mean`, `deviation`, `worst_decile` and
            `best_decile`, the means of the worst and the best tenth; null if it was not measured.
        alone: the same for local training; also `times`, its epochs in multiples of a round's, `gain`, a client's mean
            improvement from the federation, and `worse_off`, the fraction of clients whose local model has the better
            metric. Neither has a confidence interval; `evaluation` has a verdict for each site.
        pooled: the same for pooled data; also `samples`, the number of gradients, and `gap`, the mean improvement that
            pooled data would bring.
    """
    sign = 1.0 if rises else -1.0
    result: dict[str, Any] = {"measure": measure, "rises": rises, "tested_on": tested, "notes": found.notes}
    for name, values in (("federated", found.federated), ("alone", found.alone), ("pooled", found.pooled)):
        result[name] = spread(list(values.values()), rises) if values else None
    gains = [
        sign * (found.federated[client] - value) for client, value in found.alone.items() if client in found.federated
    ]
    if gains:
        result["alone"] |= {
            "times": found.times,
            "gain": sum(gains) / len(gains),
            "worse_off": sum(gain < 0 for gain in gains) / len(gains),
        }
    gaps = [sign * (value - found.federated[client]) for client, value in found.pooled.items()]
    if gaps:
        result["pooled"] |= {"samples": found.samples, "gap": sum(gaps) / len(gaps)}
    return result


def comparison_metrics(compared: Mapping[str, Any]) -> dict[str, float]:
    """Return the metrics of a comparison, given the result of `summary`."""
    metrics = {}
    for name, title in (("federated", "clients"), ("alone", "alone"), ("pooled", "pooled")):
        for key in ("mean", "worst_decile", "best_decile") if compared[name] else ():
            metrics[f"{title}_{key}"] = float(compared[name][key])
    return metrics


def summary_lines(compared: Mapping[str, Any]) -> list[str]:
    """Return a comparison as lines of text, given the result of `summary`."""
    federated, alone, pooled = (compared[name] for name in ("federated", "alone", "pooled"))
    if federated is None:
        return ["no client has a metric that may be shown", *compared["notes"]]
    count = federated["clients"]
    parts = [_format_result("federated", federated, count)]
    parts += [_format_result("local training", alone, count)] if alone else []
    parts += [_format_result("pooled data", pooled, count)] if pooled else []
    differences = [f"federated over local training {alone['gain']:+.4f}"] if alone and "gain" in alone else []
    differences += [f"pooled data over federated {pooled['gap']:+.4f}"] if pooled and "gap" in pooled else []
    return [
        f"{compared['measure']} of {count} client{'s'[: count != 1]}, each on {compared['tested_on']}:",
        ", ".join(parts),
        *([f"mean differences, which may be chance: {', '.join(differences)}"] if differences else []),
        *compared["notes"],
    ]


def _summarize_comparison(compared: Mapping[str, Any]) -> list[str]:
    """Return a comparison as one line, followed by its notes."""
    federated = compared["federated"]
    if federated is None:
        return summary_lines(compared)
    labels = {"federated": "federated", "alone": "local training", "pooled": "pooled data"}
    parts = [
        _format_result(label, compared[key], federated["clients"]) for key, label in labels.items() if compared[key]
    ]
    return [f"{compared['measure']} by client: {', '.join(parts)}", *compared["notes"]]


def _format_result(name: str, values: Mapping[str, Any], count: int) -> str:
    """Format the mean and worst decile of one kind of training, with its number of clients if that is not `count`."""
    clients = f", {values['clients']} clients" if values["clients"] != count else ""
    return f"{name} {values['mean']:.4f} (worst decile {values['worst_decile']:.4f}{clients})"
