"""Records what each party of a run sees, by simulating the recipe and intercepting its messages.

The server's view is what it decodes: each client's update, or with secure aggregation their mean. Another client sees
the global model in each round. Noise that the server adds is therefore in the second view, and not in the first.
"""

from __future__ import annotations

import itertools
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from quorate.analyses.privacy_audit.cost import affordable_rounds
from quorate.analyses.privacy_audit.parties import SECONDS, Progress, learning_rate
from quorate.analyses.privacy_audit.parties import RunViews as RunViews
from quorate.analyses.privacy_audit.split_views import SplitRun
from quorate.analyses.privacy_audit.worker_views import PROGRAMS, record_worker_views
from quorate.analyses.runs import prepare_simulation, warn_of_problem
from quorate.core.errors import RecipeError
from quorate.core.memory import collecting_less_garbage
from quorate.core.messages import Message
from quorate.core.prng import StepContext
from quorate.core.trees import Tree, leaf
from quorate.core.warning_kinds import DataLimit, SpeedLimit
from quorate.engines import NullRecorder
from quorate.engines.local_training.trainer import CohortTrainer
from quorate.exchange.exchange import Exchange
from quorate.federated import Reply
from quorate.federated.algorithms import Algorithm
from quorate.federated.client import Client, make_client, uplink_context
from quorate.federated.lazy_updates import materialize_tensor
from quorate.federated.private_updates import find_privacy
from quorate.privacy.leakage import Knowledge, View
from quorate.runs import run_folder
from quorate.runs.engines.simulator import _resolve_epochs
from quorate.runs.federation.simulation import build_federation_simulator, build_simulated_exchange
from quorate.runs.open_run import build_program
from quorate.runs.privacy_ledger import epsilons, with_budget
from quorate.runs.recipe.recipe import Recipe
from quorate.tasks.data.reading import load_into_memory
from quorate.training.elastic_sampler import ElasticTraining
from quorate.training.own_code import refuse_steps
from quorate.training.training import Training

UPDATE, PEER, SPLIT = "update", "another client", "split_learning"
_MEMORY = 1 << 28  # bytes, for the views of all rounds


@dataclass(frozen=True)
class _ObservedExchange(Exchange):
    """An exchange that passes every decoded update to a callback.

    Args:
        on_decode: callback that receives each decoded update.
    """

    on_decode: Callable[[Tensor, StepContext], None] | None = field(default=None, repr=False, compare=False)

    def decode(self, message: Message, like: Tensor, at: StepContext) -> Tensor:
        """Decode a message, and also pass the decoded update to the `on_decode` callback."""
        found = super().decode(message, like, at)
        if self.on_decode is not None:
            self.on_decode(found, at)
        return found


class _Rounds(NullRecorder):
    """Records each round's global model, its accepted replies, and the updates that the server decoded."""

    def __init__(self, training: Training, algorithm: Algorithm, size: int, progress: Progress, rounds: int) -> None:
        """Set up a recorder of each round's global model, replies and decoded updates, from the initial model."""
        self.models = [training.initial().clone()]
        self.decoded: dict[tuple[int, int], Tensor] = {}
        self.replies: dict[int, list[Reply]] = {}
        """The replies by the round in which they were aggregated; a late reply was sent in an earlier round."""
        self._stream = uplink_context(training, size, UPDATE, 0, 0).rand
        self._progress, self._rounds = progress, rounds
        places = torch.arange(training.layout.numel, dtype=torch.float64)
        self._places = algorithm.says(places, training.layout).get(UPDATE, places[:0]).long()
        """The indices of an update's elements in the parameters; personal layers stay with the client."""

    def on_decode(self, update: Tensor, at: StepContext) -> None:
        """Record an update that the server can read; with secure aggregation, this is a mean."""
        if at.rand == self._stream and update.shape == self._places.shape:
            whole = torch.zeros_like(self.models[0])
            whole[self._places] = materialize_tensor(update)
            self.decoded[at.step, at.rank] = whole

    def on_accept(self, reply: Reply) -> None:
        """Record an accepted client reply under the current round."""
        self.replies.setdefault(len(self.models) - 1, []).append(reply)

    def on_leave_out(self, reply: Reply) -> None:
        """Remove an accepted reply that was left out of the aggregate, e.g. because its proof failed."""
        round = len(self.models) - 1
        kept = [
            each for each in self.replies.pop(round, []) if (each.client, each.round) != (reply.client, reply.round)
        ]
        if kept:
            self.replies[round] = kept

    def commit(
        self,
        rank: int,
        step: int,
        now: float,
        loss: float,
        shared: Tree,
        own: Tree,
        metrics: Mapping[str, float] | None = None,
    ) -> None:
        """Store a copy of the round's global parameters, and report progress."""
        self.models.append(leaf(shared, "parameters").clone())
        self._progress(step, self._rounds)


def load(recipe: Recipe, data: Path | None) -> Training:
    """Check that the recipe can be audited, and load its task and data.

    Args:
        data: the folder of data sets.

    Raises:
        RecipeError: if such a run can't be audited.
    """
    return _prepare(recipe, data)[1]


def _prepare(recipe: Recipe, data: Path | None) -> tuple[Recipe, Training]:
    """Return the recipe and its task as a run prepares them; see `load`."""
    recipe.require_training("an audit of privacy")
    name = recipe.tables["program"]["name"]
    plan = recipe.plan(recipe.workers)
    is_split = plan.client_layers is not None
    if plan.messages is None and not is_split and not plan.federated:
        others = ", ".join(f"`{each}`" for each in (*sorted(PROGRAMS), SPLIT))
        raise RecipeError(
            f"`{name}` can't be audited: the audit can't extract updates from its messages",
            f"audits support federations, and the programs {others}",
        )
    if recipe.processes.device != "cpu":
        warn_of_problem(SpeedLimit("`device` in [processes] is not used: an audit computes on the CPU"))
    recipe, training, _ = prepare_simulation(recipe, data)
    if not isinstance(training, Training):
        raise RecipeError(
            "audits are for models that are replicated on all workers, not for embedding tables",
            "a task with a module, such as `movielens`",
        )
    if isinstance(training, ElasticTraining):
        raise RecipeError(
            "an audit needs to know each worker's samples, but they are divided anew when workers leave or join",
            "leave out the events in [cluster]",
        )
    has_tensors = _load_true_samples(training)
    if is_split and not len(training.task.test):
        raise RecipeError(
            "an audit of split learning needs test data, which serve as the server's public samples, but the task has"
            " none"
        )
    if is_split and not (has_tensors and training.task.train.x.is_floating_point()):
        raise RecipeError(
            "audits of split learning invert activations, for which inputs must be a tensor of floating-point numbers",
            "a task with images or tables, such as `digits`",
        )
    return recipe, training


def _load_true_samples(training: Training) -> bool:
    """Give the attacks the task's samples as tensors, and return whether that is possible.

    The audited run still reads `training.train`, with its random transforms.
    """
    task = training.task
    if task.train.in_memory and task.test.in_memory:
        return True
    train = load_into_memory(task.train)
    test = load_into_memory(task.test)
    if train.in_memory and test.in_memory:
        training.task = replace(task, train=train, test=test)
        return True
    warn_of_problem(
        DataLimit(
            "the inputs don't fit into one tensor of 1 GiB, so the audit infers no attributes. It reconstructs real"
            " numbers only if all inputs are such, and have fixed shapes"
        )
    )
    training.task = replace(task, attributes={})
    return False


def record_views(recipe: Recipe, training: Training, progress: Progress) -> RunViews:
    """Simulate a recipe, and return what each party sees.

    Args:
        training: the recipe's `Training`, as returned by `load`.

    Raises:
        QuorateError: if the recipe can't be run, or its updates can't be attacked.
    """
    recipe = replace(recipe, privacy=recipe.privacy.model_copy(update={"ledger": None, "max_epsilon": None}))
    recipe = _resolve_epochs(recipe, recipe.workers, training)
    if recipe.plan(recipe.workers).federated:
        return _record_federated_views(recipe, recipe.workers, training, progress)
    if recipe.plan(recipe.workers).client_layers is not None:
        return _record_split_views(recipe, training, progress)
    return record_worker_views(recipe, training, progress)


def _record_federated_views(recipe: Recipe, size: int, training: Training, progress: Progress) -> RunViews:
    """Simulate as many federated rounds as time and memory allow, and return what each party sees."""
    if training.own_code is not None:
        refuse_steps("a privacy audit")
    program = recipe.program
    chosen, all_rounds = program.keywords, int(program.keywords["rounds"])
    cohort = chosen.get("cohort", chosen.get("buffer", 10))
    count = min(all_rounds, _rounds_within_memory(training, cohort), _rounds_within_time(training, cohort, chosen))
    length, exchange = {"rounds": count}, build_simulated_exchange(recipe, size, training)
    clients = make_client(partial(program, **length), training, exchange, size)
    seen = _Rounds(training, clients.algorithm, size, progress, count)
    trainer = CohortTrainer(training.gradient, exact=recipe.is_exact(size))
    with _temporary_ledger(exchange, recipe) as exchange:
        observed = _with_hooks(exchange, on_decode=seen.on_decode)
        simulator = build_federation_simulator(
            recipe, clients, recorder=seen, train=trainer, on_accept=seen.on_accept, on_leave_out=seen.on_leave_out
        )
        with closing(trainer), collecting_less_garbage(10_000):
            parameters = simulator.run(build_program(recipe, size, training, observed, length))
        spent = epsilons(exchange)
    return RunViews(
        Knowledge(training.task, training.layout, learning_rate(chosen["optimizer"]), *_batch_size_and_epochs(clients)),
        training,
        _server_views(seen, exchange),
        _peer_views(seen),
        [],
        _update_sample_indices(seen, clients, training),
        parameters,
        count,
        all_rounds,
        clients.settings.epochs * sum(map(len, seen.replies.values())) / size,
        spent,
        model_reader=PEER,
    )


def _with_hooks(exchange: Exchange, **hooks: Any) -> _ObservedExchange:
    """Return a copy of the exchange that calls the given hooks on its messages."""
    given = {name: getattr(exchange, name) for name in Exchange.__dataclass_fields__}
    return _ObservedExchange(**{**given, **hooks})


def _rounds_within_memory(training: Training, cohort: int) -> int:
    """Return how many rounds' updates fit into the memory budget, but at least two."""
    each = training.layout.numel * training.initial().element_size() * (cohort + 1)
    return max(2, _MEMORY // each)


def _rounds_within_time(training: Training, cohort: int, chosen: Mapping[str, Any]) -> int:
    """Return how many rounds can be simulated within the time budget."""
    samples = cohort * chosen.get("epochs", 1) * len(training.task.train) / training.size
    batch = chosen.get("batch", 10)
    return affordable_rounds(training, SECONDS, samples, cohort if batch == "full" else samples / batch)


@contextmanager
def _temporary_ledger(exchange: Exchange, recipe: Recipe) -> Iterator[Exchange]:
    """Yield the exchange with a temporary privacy ledger, so that the audit spends no real client's budget."""
    with tempfile.TemporaryDirectory(prefix="quorate-") as folder:
        where = run_folder.create(Path(folder) / "run", recipe, "simulator", recipe.workers, None, {})
        with with_budget(exchange, recipe, where) as opened:
            yield opened


def _batch_size_and_epochs(clients: Client) -> tuple[int | None, int]:
    """Return the clients' batch size (None for full batches) and their number of local epochs."""
    settings = clients.settings
    return None if settings.batch == "full" else settings.batch, settings.epochs


def _update_sample_indices(seen: _Rounds, clients: Client, training: Training) -> dict[tuple[int, str], Tensor]:
    """Return the indices of the training samples behind each update and each mean, by round and name."""
    found = dict[tuple[int, str], Tensor]()
    for round, replies in seen.replies.items():
        used = [clients.local(each.client, each.round, training.shards[each.client], {}).shard for each in replies]
        found |= {(each.round, _client_label(each.client)): own for each, own in zip(replies, used, strict=True)}
        found[round, _group_label(len(replies))] = torch.cat(used)
    return found


def _server_views(seen: _Rounds, exchange: Exchange) -> list[View]:
    """Return what the server reads in each round: updates, or with secure aggregation their mean."""
    privacy = find_privacy(exchange)
    if privacy is not None and privacy.protocol is not None:
        return [view for round, replies in seen.replies.items() for view in _mean_view(seen, round, replies)]
    found: dict[int, View] = {}
    for reply in sorted(itertools.chain(*seen.replies.values()), key=lambda reply: reply.round):
        if (reply.round, reply.client) in seen.decoded:
            view = found.setdefault(reply.round, View("server", reply.round, seen.models[reply.round], {}, {}))
            name, update = _client_label(reply.client), seen.decoded[reply.round, reply.client]
            updates, numbers = {**view.updates, name: update}, {**view.numbers, name: dict(reply.numbers)}
            found[reply.round] = replace(view, updates=updates, numbers=numbers)
    return list(found.values())


def _mean_view(seen: _Rounds, round: int, replies: Sequence[Reply]) -> Iterator[View]:
    """Yield the server's view of a round's securely aggregated mean; nothing if the round was lost.

    The mean is decoded as if it were the first client's update.
    """
    for reply in replies:
        if (reply.round, reply.client) in seen.decoded:
            name, update = _group_label(len(replies)), seen.decoded[reply.round, reply.client]
            yield View("server", round, seen.models[round], {name: update}, {name: _aggregate_counts(replies)})
            return


def _peer_views(seen: _Rounds) -> list[View]:
    """Return any client's view of each round: the difference of two successive global models.

    The client is also assumed to know how much data the others have.
    """
    found = list[View]()
    for round, replies in seen.replies.items():
        if round + 1 < len(seen.models):
            name, (before, after) = _group_label(len(replies)), seen.models[round : round + 2]
            found.append(View(PEER, round, before, {name: before - after}, {name: _aggregate_counts(replies)}))
    return found


def _aggregate_counts(replies: Sequence[Reply]) -> dict[str, float]:
    """Return the replies' total number of samples, and their sample-weighted mean number of local steps."""
    samples = sum(each.numbers["samples"] for each in replies)
    steps = sum(each.numbers["samples"] / samples * each.numbers["steps"] for each in replies)
    return {"samples": samples, "steps": max(1.0, round(steps))}


def _client_label(number: int) -> str:
    return f"client {number}"


def _group_label(count: int) -> str:
    """Return the label of a group of clients, such as "3 clients"."""
    return f"{count} clients"


def _record_split_views(recipe: Recipe, training: Training, progress: Progress) -> RunViews:
    """Simulate split learning, and return what each party sees; the server's view is in `RunViews.split`."""
    chosen, clients = recipe.program.keywords, training.size
    all_steps, batch, parallel = int(chosen["steps"]), chosen.get("batch", 32), bool(chosen.get("parallel", False))
    used = (len(training.task.train) / clients if batch == "full" else batch) * (clients if parallel else 1)
    steps = min(all_steps, affordable_rounds(training, SECONDS, used, 4 * (clients if parallel else 1)))
    run = SplitRun(recipe, training, steps)
    parameters, _, seen = run.play(steps, lambda step: False)
    progress(steps, steps)
    knowledge = Knowledge(training.task, training.layout, 1.0, None, 1)
    views, samples = run.holder_views(seen)
    passes = steps * used / len(training.task.train)
    return RunViews(
        knowledge, training, [], views, [], samples, parameters, steps, all_steps, passes, split=run, model_reader=PEER
    )
