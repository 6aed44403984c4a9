"""A federated client as a pure function, `(memory, request) -> (memory, reply)`, of one client or of many at once.

Its memory is a tree of tensors: the state of its algorithm, and the state of its codecs, such as the residual of error
feedback. There are three kinds of requests: "train", a round of the algorithm; "evaluate", the quality of the model on
the client's own data; "alone", the same of a model that the client trains locally, without the federation. Others serve
secure aggregation, or the statistics of a study (`quorate.federated.statistics`).
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field, replace
from functools import cache, cached_property, partial
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import torch
from torch import Tensor

from quorate.core.errors import QuorateError, RunError, _RunDiverged
from quorate.core.messages import Message
from quorate.core.prng import Rand, StepContext
from quorate.core.registry import settings
from quorate.core.settings import StudySettings
from quorate.core.trees import Tree, branch, flatten, leaf, map_tree
from quorate.exchange.codecs import Codec
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.coding_time import decoding_seconds, encoding_seconds
from quorate.exchange.exchange import Exchange
from quorate.federated import InMemoryReply, Request
from quorate.federated.algorithms import Algorithm, Donated, Outcome, Work
from quorate.federated.algorithms.fed_avg import FedAvg
from quorate.federated.algorithms.fed_prox import FedProx
from quorate.federated.baselines import train_locally
from quorate.federated.client_measures import MEASURE, asks_for_measures
from quorate.federated.evaluation import ClientEvaluator, ClientTestData, split_samples, split_validation_samples
from quorate.federated.example_checks import check_examples
from quorate.federated.fixed_model import find_scored_split
from quorate.federated.folds import Fold, FoldRows, read_fold
from quorate.federated.lazy_updates import LazyUpdate, UnchangedParameters, materialize_tensor
from quorate.federated.local import Local, LocalSettings, LocalWork, Train, Trained, train
from quorate.federated.own_work import require_plain_work, train_by_own_code
from quorate.federated.pooled_measures import SUMS, PooledMeasure, find_pooled_measure, list_pooled_measures
from quorate.federated.private_updates import (
    equal_weights,
    find_privacy,
    keeps_results,
    private_updates,
    train_privately,
    withholds_losses,
)
from quorate.federated.protected_updates import ProtectedUpdates
from quorate.federated.protection import choose_protection
from quorate.federated.round_settings import least_samples
from quorate.federated.running_statistics import adapt_to_model
from quorate.federated.sample_gradient import SampleGradient
from quorate.federated.scoring import SCORING, Scoring, encode_mean, is_score, separate_secrets
from quorate.federated.statistics import is_query, is_study_request
from quorate.federated.statistics.catalog import build_statistics, trains_model
from quorate.federated.statistics.messages import Sums
from quorate.federated.statistics.records import build_site, find_schema, find_test_rows
from quorate.federated.statistics.site import OnContribution, SiteStatistics
from quorate.federated.update_pieces import is_large_update
from quorate.privacy.secure_aggregation import KINDS, Participant, Participants, Refused
from quorate.statistics import Disclosure, Site
from quorate.statistics.disclosure.measures import MeasuredRows
from quorate.training.gradient import Gradient
from quorate.training.lr_schedules import LearningRate
from quorate.training.lr_schedules.constant import constant
from quorate.training.optimizer import Optimizer
from quorate.training.own_code import refuse_steps
from quorate.training.training import Training

if TYPE_CHECKING:
    from quorate.federated.encrypted_proofs.uploads import ProvenUpdates
    from quorate.federated.openings import Openings
    from quorate.privacy.secure_aggregation.common.vaults import SimulatedSecrets
    from quorate.tasks import Data
from quorate.tasks.records import Schema

BUFFERS = "buffers"
"""Key under which a client's memory holds its own running statistics."""
_OWN_STATE = "own_state"  # memory key of the state of the user's training function
_FOLD = "fold"  # memory key of the cross-validation fold that the memory belongs to
_NO_SAMPLES = torch.empty(0, dtype=torch.int64)


class ClientTask(NamedTuple):
    """A client, and the request that it has received.

    Args:
        client: the client's number.
        memory: the client's persistent state.
        request: the server's request.
        shard: (n,) indices of the client's samples in the training data.
    """

    client: int
    memory: Tree
    request: Request
    shard: Tensor


Result = tuple[Tree, InMemoryReply] | QuorateError
"""A client's new memory and its reply, or the error that prevented it."""


@dataclass(frozen=True)
class Client:
    """The function that all clients of a recipe run.

    Args:
        training: the task's model and data; a real client has only its own data.
        algorithm: the federated algorithm, which determines local training and updates.
        settings: settings of the local training.
        uplink: codecs of the clients' updates, and their aggregator.
        downlink: codecs of the broadcast.
        size: number of clients.
        learning_rate: factor of the learning rate by round, for local training without the federation; in a round the
            request holds it.
        held_out: fraction of a client's samples that is excluded from training, and used to test the client's model.
        participants: the clients' identities in secure aggregation; None: simulated ones.
        replicated: whether each client has all training data, regardless of its shard.
        withholds_loss: whether replies omit the training loss.
        withholds_measures: whether replies omit metrics of the model that the client has received.
        openings: attaches the data that the client's auditor needs to each protected update; None: no such audits.
        rounds: The recipe's number of rounds, which limits the uploads of encrypted proofs.
        program: The settings of the recipe's program by name, which decide its statistics; None: there are none.
        study: The recipe's [study].
        disclosure: Returns the limits of a site's own rules on its statistics; the recipe's `min_cell` holds as well.
        complete_site: Adds to a client's records what only its gates know, such as the person of each row.
        group_sizes: The numbers of people by which accuracies and histograms in replies are coarsened in turn.
        on_contribution: Is called with each answer to a query, before it is encoded.
        own_models: The parameters (d,) that clients have trained alone, by client. A query compares the federated model
            with them; they are lost if the client is started again.
    """

    training: Training
    algorithm: Algorithm
    settings: LocalSettings
    uplink: Exchange
    downlink: Exchange
    size: int
    learning_rate: LearningRate = constant
    held_out: float = 0.0
    participants: Participants | None = None
    replicated: bool = False
    withholds_loss: bool = False
    withholds_measures: bool = False
    openings: Openings | None = None
    rounds: int = 0
    program: Mapping[str, Any] | None = None
    study: StudySettings = field(default_factory=StudySettings)
    disclosure: Callable[[], Disclosure] = lambda: Disclosure(min_cell=1)
    on_contribution: OnContribution = lambda statistic, contribution: None
    own_models: dict[int, Tensor] = field(default_factory=dict, compare=False)
    complete_site: Callable[[Site], Site] = lambda site: site
    group_sizes: tuple[int, ...] = ()
    _unchanged: Training | None = None  # the true rows of a site that trains on changed ones, if it may score them

    def __post_init__(self) -> None:
        """Adapt the algorithm and the exchanges to the model, as the server does."""
        algorithm, uplink, downlink = adapt_to_model(self.training, self.algorithm, self.uplink, self.downlink)
        vars(self).update(algorithm=algorithm, uplink=uplink, downlink=downlink)

    @property
    def trains(self) -> bool:
        """Whether the recipe's clients train; if not, they refuse every training request."""
        return self.program is None or trains_model(self.program)

    @property
    def keeps_results(self) -> bool:
        """Whether metrics and statistics about a single client stay with it."""
        return keeps_results(find_privacy(self.uplink))

    @cached_property
    def statistics(self) -> SiteStatistics:
        """The statistics that the recipe allows the server to ask for."""
        found = [] if self.program is None else build_statistics(self._scored, self.study, self.program, self.size)
        return SiteStatistics(found, Sums.from_exchange(self.uplink, self.size))

    @cached_property
    def schema(self) -> Schema | None:
        """The columns of the task's records; None if statistics can't be computed from them."""
        return find_schema(self.training)

    @property
    def _scored(self) -> Training:
        """The task with the rows on which models are measured."""
        return self._unchanged or self.training

    def build_site(self, client: int, shard: Tensor, memory: Tree) -> Site:
        """Return the data from which a client computes statistics; the task must have a `schema`.

        Args:
            shard: (n,), positions of all samples of the client.
            memory: The client's memory, with its personal model.
        """
        assert self.schema is not None
        own = self.disclosure()
        disclosure = replace(own, min_cell=max(own.min_cell, self.study.min_cell), own_min_cell=own.min_cell)
        disclosure = replace(disclosure, keeps_results=self.keeps_results)
        trained_on, tested = self._training_indices(client, shard), self.evaluator.find_test_data(client, shard)
        if find_scored_split(self.program):
            trained_on = _NO_SAMPLES
        personal = partial(self.personal, memory=memory)
        alone = self.own_models.get(client)
        site = build_site(self._scored, self.schema, client, shard, trained_on, tested, personal, disclosure, alone)
        if self.statistics.sums.protocol is not None:
            site = replace(site, get_participant=lambda: self._participant(client, 0))
        return self.complete_site(site)

    @cached_property
    def fold_rows(self) -> FoldRows:
        """The division of the training rows for a cross-validation; the task must have a `schema`."""
        assert self.schema is not None
        return FoldRows(self.training, self.schema, self.study.folds)

    def _find_fold(self, numbers: Mapping[str, float]) -> Fold | None:
        """Return the cross-validation fold that a request with these `numbers` belongs to, if any; see `read_fold`."""
        return read_fold(numbers, self.study, self.size)

    def _enter_fold(self, task: ClientTask) -> ClientTask:
        """Return the task unchanged, or with empty memory if its request starts a different cross-validation fold.

        Raises:
            Refused: If the client has too few samples to train on in this fold.
        """
        fold = self._find_fold(task.request.numbers)
        if fold is not None:
            least = max(1, least_samples((self.program or {}).get("require")))
            if self.local(task.client, task.request.round, task.shard, task.request.numbers).samples < least:
                raise Refused(f"without {fold.describe()}, this client has fewer than {least:g} samples to train on")
        known = {name: float(each) for name, each in flatten(branch(task.memory, _FOLD)).items()}
        return task if known == ({} if fold is None else fold.numbers) else task._replace(memory={})

    def require_known(self, kind: str) -> None:
        """Reject training-related kinds of request if the recipe does not train a model.

        Raises:
            RunError: If the kind is not allowed; the message names it.
        """
        if not (self.trains or kind == "evaluate" or is_study_request(kind)):
            raise RunError(
                f"the server sends a request `{kind[:100]}`, but this client's recipe has no training"
            )._declare_public()

    @cached_property
    def protected(self) -> ProtectedUpdates | None:
        """How updates are protected by secure aggregation; None if the server reads each one."""
        return choose_protection(self.uplink, self.algorithm, self.training, self.size, self.rounds)

    @cached_property
    def _participant(self) -> Participants:
        """Function that returns a client's identity in secure aggregation, given the client and the round."""
        return self.simulated_secrets.participant if self.participants is None else self.participants

    @cached_property
    def simulated_secrets(self) -> SimulatedSecrets:
        """The keys of clients in secure aggregation, unless `participants` are given."""
        from quorate.privacy.secure_aggregation.common.vaults import SimulatedSecrets

        assert self.protected is not None
        return SimulatedSecrets(self.size, self.protected.settings)

    @cached_property
    def evaluator(self) -> ClientEvaluator:
        """The evaluator that measures models on the clients' own test data."""
        if find_scored_split(self.program) in ("all", "train"):
            return ClientEvaluator(self.training, 1.0)
        return ClientEvaluator(self._scored, self.held_out)

    @cached_property
    def _validator(self) -> ClientEvaluator:
        """The evaluator for early stopping; it uses the task's validation data, if any, instead of the test data."""
        task = self._scored.task
        is_other = task.early_stopping.metric == "loss" and self.evaluator.name != "loss"
        if task.validation is None and not is_other:
            return self.evaluator
        training, test = copy(self._scored), task.test if task.validation is None else task.validation
        metrics = {name: each for name, each in task.metrics.items() if not (is_other and name == "accuracy")}
        training.task = replace(task, test=test, metrics=metrics)
        return ClientEvaluator(training, self.held_out if task.validation is None else 0.0)

    def find_selection_data(self, client: int, shard: Tensor) -> ClientTestData:
        """Return a client's samples for the early-stopping metric: validation data, or else test data."""
        if self.training.task.early_stopping.validation is None:
            return self._validator.find_test_data(client, shard)
        return ClientTestData("held out", self._split(client, shard)[1])

    @cached_property
    def _measures(self) -> bool:
        """Whether clients evaluate each round's model for early stopping."""
        task = self.training.task
        if task.early_stopping.metric is None:
            return False
        return asks_for_measures(task.early_stopping, self.evaluator.name, list_pooled_measures(task))

    @cached_property
    def pooled(self) -> PooledMeasure | None:
        """The early-stopping metric if it is pooled from sums that accompany each update; otherwise None."""
        return find_pooled_measure(self.training.task)

    def _select_measured(self, own: ClientTestData, validation: Data | None = None) -> MeasuredRows:
        """Return the samples of a client's evaluation data; `validation` takes the place of the task's test data."""
        task = self._scored.task
        return MeasuredRows.select(own, task.train, task.test if validation is None else validation, self.group_sizes)

    def _sum_measure(self, task: ClientTask, pooled: PooledMeasure) -> Tensor:
        """Return a client's partial sums for the pooled metric, computed with the model that it has received."""
        rows = self._select_measured(self.find_selection_data(task.client, task.shard), self._scored.task.validation)
        data, positions, _ = rows
        if self.withholds_measures or not len(positions):
            return pooled.zeros()
        parameters = self.personal(self.decode_broadcast(task.request)["parameters"], task.memory)
        return pooled.summarize(self.training.outputs(parameters, data.x[positions]), data.y[positions], rows)

    def _evaluate_received_model(self, task: ClientTask) -> dict[str, float]:
        """Return the early-stopping metric of the model that a client has received; {} if it has no data for that."""
        parameters = self.personal(self.decode_broadcast(task.request)["parameters"], task.memory)
        own = self.find_selection_data(task.client, task.shard)
        (value,) = self._validator.values(parameters, [own])
        if value is not None and self._validator.rises:
            value = self._select_measured(own, self.training.task.validation).coarsen_accuracy(value)
        return {} if value is None else {MEASURE: value}

    @cached_property
    def _scoring(self) -> Scoring:
        """The messages of a round that only measures a model."""
        return Scoring(Sums.from_exchange(self.uplink, self.size), self.pooled)

    def _compute_score(self, task: ClientTask) -> Tensor:
        """Return a client's part of an evaluation, or of the early-stopping metric that would accompany an update."""
        if find_scored_split(self.program) and self.schema is None:
            return self._score_initial_model(task)
        if not self._measures:
            raise RunError(
                "the server asks for the score of a model, but this client's recipe has no [early_stopping]"
            )._declare_public()
        if self.pooled is not None:
            return self._sum_measure(task, self.pooled)
        if self.withholds_measures:
            return encode_mean(None, 0.0)
        numbers = dict.fromkeys(("steps", "loss", *self.algorithm.tells()), 1.0)
        numbers["samples"] = self.local(task.client, task.request.round, task.shard, task.request.numbers).samples
        (weight,) = equal_weights(self.uplink, self.algorithm.weights([numbers]))
        return encode_mean(self._evaluate_received_model(task).get(MEASURE), weight)

    def _score_initial_model(self, task: ClientTask) -> Tensor:
        """Return a client's part of the mean accuracy or loss of the model that it has loaded."""
        if self.withholds_measures:
            raise Refused("this site's rules withhold measures of the model's quality")
        own = self.evaluator.find_test_data(task.client, task.shard)
        if own.how != "held out":  # each of the common test samples counts once
            own = ClientTestData("keys", find_test_rows(self.training, task.client, task.shard, own)[1])
        (value,) = self.evaluator.values(self.training.initial(), [own])
        if value is not None and self.evaluator.rises:
            value = self._select_measured(own).coarsen_accuracy(value)
        return encode_mean(value, len(own.positions))

    def __call__(self, task: ClientTask) -> tuple[Tree, InMemoryReply]:
        """Carry out one request.

        Raises:
            QuorateError: if the task fails, or the update is not finite.
        """
        (result,) = self.run_batch([task], self.train)
        if isinstance(result, QuorateError):
            raise result
        return result

    def train(self, works: Sequence[LocalWork]) -> list[Trained | QuorateError]:
        """Execute the clients' local work sequentially; the reference for engines that train many clients at once."""
        training, results = self.training, list[Trained | QuorateError]()
        for work in works:
            try:
                if training.own_code is None:
                    results.append(self._release_parameters(train(training.gradient, training.layout, work), work))
                else:
                    results.append(train_by_own_code(training.own_code, work))
            except QuorateError as error:
                results.append(error)
        return results

    def _release_parameters(self, trained: Trained, work: LocalWork) -> Trained:
        """Detach large trained parameters from the module, which would keep them in memory until the next round."""
        initial, gradient = self.training.initial(), self.training.gradient
        if not is_large_update(initial):
            return trained
        if type(gradient) is Gradient:  # on a GPU, the module has a copy
            gradient.adopt(initial)
        # Attacks, and algorithms of users that wrap these two, may read the parameters after the update is computed.
        is_plain = type(self.algorithm) in (FedAvg, FedProx) and self.uplink.adversary is None
        return Donated(**vars(trained)) if is_plain and trained.parameters is not work.start else trained

    def run_batch(self, tasks: Sequence[ClientTask], train: Train) -> list[Result]:
        """Carry out the requests of many clients; `train` receives the local work of all of them together.

        Returns:
            The results in the order of the tasks.
        """
        results, tasks = dict[int, Result](), list(tasks)
        for place, task in enumerate(tasks):
            try:
                self.require_known(task.request.kind)
                if is_study_request(task.request.kind):
                    results[place] = task.memory, self._take_part_in_study(task)
                elif task.request.kind == "train":
                    tasks[place] = self._enter_fold(task)
            except QuorateError as error:
                results[place] = error
        rounds = [place for place, task in enumerate(tasks) if task.request.kind == "train" and place not in results]
        results |= zip(rounds, self._train_round([tasks[place] for place in rounds], train), strict=True)
        for place, task in enumerate(tasks):
            if place not in results:
                results[place] = (self._handle_protocol_request if task.request.kind in KINDS else self._evaluate)(
                    task, train
                )
        return [results[place] for place in range(len(tasks))]

    def _take_part_in_study(self, task: ClientTask) -> InMemoryReply:
        """Answer a statistics query, or a secure-aggregation request for the masks of its sum."""
        request = task.request

        def own_participant() -> Participant:
            """Return this client's secure-aggregation `Participant` for the request's round."""
            own = self._participant(task.client, request.round)
            # A study's query never gets these masks, with which the server could choose other sites for its sum.
            if is_score(request.kind) or (SCORING in request.numbers and not is_query(request.kind)):
                return separate_secrets(own, self._find_fold(request.numbers))
            return own

        if is_score(request.kind):
            return self._scoring.build_reply(task.client, request, self._compute_score(task), own_participant)
        self.statistics.describe_request(request.kind)  # or refuse it
        if not is_query(request.kind):
            return self.statistics.help_with_masks(request, own_participant)
        site = self.build_site(task.client, task.shard, task.memory)
        return self.statistics.answer(request, site, own_participant, self.on_contribution)

    def _handle_protocol_request(self, task: ClientTask, train: Train) -> Result:
        """Handle a request of the secure-aggregation protocol, which needs no training."""
        if self.protected is None:
            return RunError(
                "the server asks for secure aggregation, which this client's recipe does not use"
            )._declare_public()
        try:
            own = self._participant(task.client, task.request.round)
            if self.openings is not None:
                return task.memory, self.openings.reply(self.protected, task.request, own)
            return task.memory, self.protected.reply(task.request, own)
        except QuorateError as error:
            return error

    def _train_round(self, tasks: Sequence[ClientTask], train: Train) -> list[Result]:
        """Run one training round for many clients, batching their local work, and return their results."""
        broadcasts: dict[tuple[int, int], Mapping[str, Tensor]] = {}
        keys = [(id(task.request.tensors), task.request.round) for task in tasks]
        for key, task in zip(keys, tasks, strict=True):
            if key not in broadcasts:
                broadcasts[key] = self.decode_broadcast(task.request)
        running = [
            _RunningClient(self._start_algorithm(task, broadcasts[key]), branch(task.memory, _OWN_STATE))
            for key, task in zip(keys, tasks, strict=True)
        ]
        while waiting := [each for each in running if each.work is not None]:
            trained = deque(self._train_waiting(tasks, running, train))
            for each in waiting:
                each.resume(trained.popleft())  # and release it, before the next client's update needs memory
        return [self._build_reply(task, each) for task, each in zip(tasks, running, strict=True)]

    def _train_waiting(
        self, tasks: Sequence[ClientTask], running: Sequence[_RunningClient], train: Train
    ) -> Sequence[Trained | QuorateError]:
        """Execute the clients' pending local work, with DP-SGD if the recipe has example-level privacy."""
        works = [(task, each.work) for task, each in zip(tasks, running, strict=True) if each.work is not None]
        privacy = find_privacy(self.uplink)
        if privacy is None or privacy.settings.example_clip_norm is None:
            return train([work for _, work in works])
        if self._refusal_of_examples is not None:
            return [self._refusal_of_examples] * len(works)
        gradient = self.training.gradient
        return [train_privately(gradient, work, privacy, task.client, task.request.round) for task, work in works]

    @cached_property
    def _refusal_of_examples(self) -> QuorateError | None:
        """The error that explains why DP-SGD can't protect this task's examples; None if it can."""
        privacy = find_privacy(self.uplink)
        assert privacy is not None
        try:
            if self.training.own_code is not None:
                refuse_steps("example-level privacy (DP-SGD)")
            check_examples(self.training, privacy.settings, self.settings.batch)
        except QuorateError as error:
            return error
        return None

    def decode_broadcast(self, request: Request) -> dict[str, Tensor]:
        """Decode the tensors of a request.

        Raises:
            RunError: if they are not those that the algorithm broadcasts.
        """
        templates = self.broadcast_templates(request.kind)
        announced = () if self.protected is None else self.protected.announcement
        if {name for name in request.tensors if name not in announced} != templates.keys():
            raise RunError(
                f"the server broadcasts {', '.join(sorted(request.tensors))}, but the recipe's algorithm"
                f" {', '.join(sorted(templates))}",
                "start server and clients with the same recipe",
            )._declare_public(remedy="start server and clients with the same recipe")
        if request.kind != "train":
            return {name: message[0] for name, message in request.tensors.items()}
        at = StepContext(request.round, 0, self.size, self.training.rand.fold("downlink"))
        return {
            name: self.downlink.decode(message, templates[name], at)
            for name, message in sorted(request.tensors.items())
            if name in templates
        }

    def broadcast_templates(self, kind: str = "train") -> dict[str, Tensor]:
        """Return tensors with the shapes and dtypes of a broadcast, by name; codecs encode only those of "train".

        Raises:
            RunError: if there is no such kind of request.
        """
        initial = self.training.initial()
        if kind == "train":
            return dict(self.algorithm.broadcast(initial, self.algorithm.init(initial), self.training.layout))
        if is_score(kind):
            return {"parameters": initial} if self.trains else {}
        if kind not in ("evaluate", "alone"):
            raise RunError(
                f"the server sends a request of the kind `{kind[:40]}`, which this client does not support",
                "update quorate here",
            )._declare_public(remedy="update quorate at the client")
        return {"parameters": initial} if kind == "evaluate" else {}

    def local(self, client: int, round: int, shard: Tensor, numbers: Mapping[str, float]) -> Local:
        """Return a client's view of a round, without the samples that are held out.

        Args:
            shard: (n,) indices of all samples of the client.
            numbers: the request's scalar values.
        """
        training, trained_on = self.training, self._training_indices(client, shard, self._find_fold(numbers))
        weights = training.train.sampling_weights
        return Local(
            client,
            round,
            self.size,
            trained_on,
            self.settings,
            training.layout,
            training.initial(),
            training.rand,
            numbers,
            training.smallest_batch,
            None if weights is None else weights[trained_on],
        )

    @cached_property
    def _all_samples(self) -> Tensor:
        """The indices of all training samples."""
        return torch.arange(self.training.samples)

    def _training_indices(self, client: int, shard: Tensor, fold: Fold | None = None) -> Tensor:
        """Return the indices of the samples that a client trains on, without held-out samples and those of `fold`."""
        positions = self._all_samples if self.replicated else self._split(client, shard)[0]
        if fold == Fold("leave_one_site_out", client):
            return _NO_SAMPLES
        return positions if fold is None else self.fold_rows.exclude(positions, fold)

    def _split(self, client: int, shard: Tensor) -> tuple[Tensor, Tensor]:
        """Return the positions of a client's training and validation samples; its test samples are in neither."""
        task, rand = self.training.task, self.training.rand
        shard = split_samples(task, shard, self.held_out, client, rand)[0] if self.held_out else shard
        if task.early_stopping.validation is None:
            return shard, _NO_SAMPLES
        return split_validation_samples(task, shard, task.early_stopping.validation, client, rand)

    def samples(self, client: int, shard: Tensor) -> int:
        """Return the number of samples that a client trains on."""
        return self._training_indices(client, shard).shape[0]

    def personal(self, parameters: Tensor, memory: Tree) -> Tensor:
        """Return the parameters (d,) that a client uses: the server's, or its own.

        Args:
            parameters: (d,) the server's parameters.
            memory: the client's persistent state.
        """
        parameters = self._with_own_buffers(parameters, memory)
        return self.algorithm.personal(parameters, branch(memory, "algorithm"), self.training.layout)

    def cost(self, task: ClientTask) -> int:
        """Return the cost of a request as a number of per-sample gradients; nothing is computed, evaluation is free."""
        request = task.request
        if request.kind != "train":
            times = int(request.numbers.get("times", 1)) if request.kind == "alone" else 0
            return times * self.settings.epochs * self.samples(task.client, task.shard)
        return dry_run(self._start_algorithm(task, self.broadcast_templates())).samples

    def plan_work(self, task: ClientTask) -> Sequence[LocalWork]:
        """Return the local work that a training request would cause, without computing anything."""
        planned = list[LocalWork]()
        dry_run(self._start_algorithm(task, self.broadcast_templates()), planned.append)
        return planned

    def require_plain_work(self) -> None:
        """Reject an algorithm or attack that modifies local steps, since the user's own code takes those steps."""
        adversary, shard = self.uplink.adversary, self._all_samples[:2]
        for client in (0, *(() if adversary is None else adversary.byzantine(adversary.start, self.size))):
            request = Request(0 if adversary is None else adversary.start, {})
            for work in self.plan_work(ClientTask(client, {}, request, shard)):
                require_plain_work(work)

    def coding_seconds(self, request: Request) -> float:
        """Return the seconds of decoding a request, and encoding the reply; see `quorate.exchange.coding_time`.

        Updates are taken to be as long as what the algorithm broadcasts.
        """
        lengths = [len(each) for each in self.broadcast_templates().values()] if request.kind == "train" else []
        down, up = self.downlink.codec, self.uplink.codec
        return sum(decoding_seconds(down, length) + encoding_seconds(up, length) for length in lengths)

    def _evaluate(self, task: ClientTask, train: Train) -> Result:
        """Reply with the `value` of the client's model on its own test data, if it has any; its memory is unchanged."""
        request, shard = task.request, task.shard
        try:
            broadcast = self.decode_broadcast(request)
            if request.kind == "evaluate":
                parameters = self.personal(broadcast["parameters"], task.memory)
            else:
                times, rounds = (int(request.numbers.get(name, 1)) for name in ("times", "rounds"))
                (trained,) = train_locally(self.local, self.learning_rate, [(task.client, shard)], times, rounds, train)
                if isinstance(trained, QuorateError):
                    return trained
                parameters = trained
                if self.schema is not None:
                    self.own_models[task.client] = trained
            value = None  # without a training, measures leave a site as statistics only
            if self.trains:
                own = self.evaluator.find_test_data(task.client, shard)
                (value,) = self.evaluator.values(parameters, [own])
                if value is not None and self.evaluator.rises:
                    value = self._select_measured(own).coarsen_accuracy(value)
        except QuorateError as error:
            return error
        numbers = {"samples": 0.0, "steps": 0.0, "loss": 0.0}
        if self.trains:
            numbers["samples"] = float(len(shard))
        if value is not None and self.evaluator.rises and self.group_sizes:
            numbers["within"] = self._select_measured(own).bound_accuracy_error()
        numbers |= {} if value is None else {"value": value, "rises": float(self.evaluator.rises)}
        return task.memory, InMemoryReply(task.client, request.round, {}, numbers, request.kind)

    @property
    def _own_buffers(self) -> int:
        """Number of trailing parameter elements that each client keeps for itself: its running statistics."""
        return self.training.layout.buffers if self.training.task.buffers.name == "local" else 0

    def _with_own_buffers(self, parameters: Tensor, memory: Tree) -> Tensor:
        """Return the server's parameters (d,) with the client's own running statistics substituted, if it keeps any."""
        own = branch(memory, BUFFERS)
        if not own or not self._own_buffers:
            return parameters
        return torch.cat([parameters[: -self._own_buffers], leaf(own, "values")])

    def _start_algorithm(self, task: ClientTask, broadcast: Mapping[str, Tensor]) -> Work:
        """Create the generator for a client's round: the algorithm's, or the attack's if the client is Byzantine."""
        if "parameters" in broadcast:
            start = self._with_own_buffers(broadcast["parameters"], task.memory)
            broadcast = {**broadcast, "parameters": start}
        local = self.local(task.client, task.request.round, task.shard, task.request.numbers)
        memory, adversary = branch(task.memory, "algorithm"), self.uplink.adversary
        if adversary is not None and local.client in adversary.byzantine(local.round, local.clients):
            work: Work = adversary.attack.client(self.algorithm, memory, broadcast, local)
            return work
        return self.algorithm.client(memory, broadcast, local)

    def _build_reply(self, task: ClientTask, done: _RunningClient) -> Result:
        """Encode the updates of a client that has finished its local work, and return its new memory and its reply."""
        outcome = done.outcome
        client = task.client
        request = task.request
        if done.error is not None or outcome is None:
            return done.error or RunError(f"client {client} has trained without a result")
        messages = {}
        states = {}
        before = branch(task.memory, "codec")
        updates = dict(outcome.updates)
        buffers = dict[str, Tree]()
        count = self._own_buffers
        if count and len(updates.get("update", ())) == self.training.layout.numel:
            start = self._with_own_buffers(self.decode_broadcast(request)["parameters"], task.memory)
            update = materialize_tensor(updates["update"]).clone()
            buffers[BUFFERS] = {"values": start[-count:] - update[-count:]}
            update[-count:] = 0
            updates["update"] = update
        adversary = self.uplink.adversary
        is_honest = adversary is None or client not in adversary.byzantine(request.round, self.size)
        try:
            if is_honest:
                _require_finite(updates, done.loss)
            privacy = find_privacy(self.uplink)
            for name, update in sorted(private_updates(updates, privacy, client, request.round).items()):
                at = uplink_context(self.training, self.size, name, client, request.round)
                state = map_tree(Tensor.clone, branch(before, name)) if name in before else self.uplink.init(update)
                dense = update if isinstance(self.uplink.codec, Identity) else materialize_tensor(update)
                messages[name], states[name] = self.uplink.encode(dense, state, at)
            fold = self._find_fold(request.numbers)
            named = {} if fold is None else fold.numbers
            numbers = {
                "samples": float(len(self._training_indices(client, task.shard, fold))),
                "steps": float(done.steps),
                "loss": done.loss,
                **outcome.numbers,
            }
            if self.withholds_loss or withholds_losses(privacy):
                numbers["loss"] = 0.0
            if self.pooled is not None:
                messages[SUMS] = (self._sum_measure(task, self.pooled),)
            elif self._measures and not self.withholds_measures:
                numbers |= self._evaluate_received_model(task)
            if self.protected is not None and self.protected.has_proofs:
                messages, numbers = self._prove(task, messages["update"][0], numbers)
            elif self.protected is not None:
                own = self._participant(client, request.round)
                protect = self.protected.protect if self.openings is None else partial(self.openings.protect, self)
                messages, numbers = protect(messages, numbers, request, own)
        except QuorateError as error:
            return error
        memory: dict[str, Tensor | Tree] = {"algorithm": map_tree(materialize_tensor, outcome.memory), "codec": states}
        memory |= buffers
        if done.state:
            memory[_OWN_STATE] = done.state
        if named and flatten(memory):
            memory[_FOLD] = {name: torch.tensor(value) for name, value in named.items()}
        return memory, InMemoryReply(client, request.round, messages, numbers | named)

    def _prove(
        self, task: ClientTask, update: Tensor, numbers: Mapping[str, float]
    ) -> tuple[dict[str, Message], dict[str, float]]:
        """Return the messages and numbers of a reply that holds an update (d,) with its encrypted proof."""
        request, proven = task.request, cast("ProvenUpdates", self.protected)
        local = self.local(task.client, request.round, task.shard, request.numbers)
        return proven.make_upload(update, numbers, request, local, self._participant(task.client, request.round))


def _require_finite(updates: Mapping[str, Tensor], loss: float) -> None:
    """Raise `Diverged` in place of sending NaN or infinity, which the server would count as a protocol violation."""
    if not math.isfinite(loss):
        raise _RunDiverged(f"the loss is not finite ({loss})")
    for name, update in updates.items():
        if torch.dot(update, update).isfinite():  # needs no memory, and leaves a lazy update in factored form
            continue
        if not update.isfinite().all():
            raise _RunDiverged(f"its `{name}` holds NaN or infinity")


class _RunningClient:
    """Drives a client's generator, and holds its pending local work and finally its outcome or error."""

    def __init__(self, generator: Work, state: Tree) -> None:
        """Start a client's generator, and run it until it requests local work or ends."""
        self._generator, self.state = generator, state
        self.work: LocalWork | None = None
        self.outcome: Outcome | None = None
        self.error: QuorateError | None = None
        self.steps, self._losses = 0, 0.0
        self._advance(None)

    @property
    def loss(self) -> float:
        """The mean loss over all local steps."""
        return self._losses / self.steps if self.steps else 0.0

    def resume(self, trained: Trained | QuorateError) -> None:
        """Send the result of the work to the generator."""
        if isinstance(trained, QuorateError):
            self.work, self.error = None, trained
            self._generator.close()
            return
        self.steps, self.state = self.steps + trained.steps, trained.state
        self._losses += trained.loss * trained.steps
        self._advance(trained)

    def _advance(self, trained: Trained | None) -> None:
        """Run the generator to its next yield, and store the work that it yields, its outcome, or its error."""
        try:
            self.work = next(self._generator) if trained is None else self._generator.send(trained)
            if self.state:
                self.work = replace(self.work, state=self.state)
        except StopIteration as stop:
            self.work, self.outcome = None, stop.value
        except QuorateError as error:
            self.work, self.error = None, error


def make_client(
    program: Any,
    training: Training,
    uplink: Exchange,
    size: int,
    participants: Participants | None = None,
    study: StudySettings | None = None,
) -> Client:
    """Create the client function of a recipe.

    Args:
        program: the federated program, with its settings filled in.
        training: the task's model and data, for `size` clients or for a single one.
        uplink: the recipe's exchange.
        size: number of clients.
        participants: see `Client`.
        study: the recipe's [study]; None: the one in the program's settings, or else the default.

    Raises:
        RecipeError: if the algorithm can't train the model.
    """
    assert isinstance(program, partial)
    chosen = {name: each.default for name, each in settings(program.func).items()} | program.keywords
    study = study or chosen.get("study") or StudySettings()
    if not trains_model(chosen):
        unused = LocalSettings(Optimizer("sgd", {"lr": 1.0}))
        return Client(
            training, FedAvg(), unused, uplink, Exchange(), size, participants=participants, program=chosen, study=study
        )
    if "algorithm" not in chosen:
        return gradient_client(
            training, uplink, size, chosen["optimizer"], chosen["batch"], chosen["micro_batch"], chosen["downlink"]
        )
    local = LocalSettings(chosen["optimizer"], chosen["epochs"], chosen["batch"])
    chosen["algorithm"].check(local, training.layout)
    openings, privacy = None, find_privacy(uplink)
    if chosen.get("audits") and privacy is not None and privacy.protocol is not None:
        from quorate.federated.openings import Openings  # needs `cryptography`

        openings = Openings(chosen["tolerance"])
    return Client(
        training,
        chosen["algorithm"],
        local,
        uplink,
        Exchange(chosen["downlink"]),
        size,
        chosen.get("learning_rate", constant),
        chosen.get("held_out", 0.0),
        participants,
        openings=openings,
        rounds=chosen.get("rounds", 0),
        program=chosen,
        study=study,
    )


def gradient_client(
    training: Training, uplink: Exchange, size: int, optimizer: Optimizer, batch: int, micro_batch: int, downlink: Codec
) -> Client:
    """Create the client function for clients that hold all training data and send gradients.

    Args:
        optimizer: the server's optimizer.
        batch: maximum number of samples per request.
        micro_batch: number of samples per forward pass.
        downlink: codec of the broadcast.
    """
    local = LocalSettings(optimizer, 1, micro_batch)
    return Client(training, SampleGradient(batch), local, uplink, Exchange(downlink), size, replicated=True)


def uplink_context(training: Training, size: int, name: str, client: int, round: int) -> StepContext:
    """Return the context in which a client encodes, and the server decodes, the update called `name`."""
    return StepContext(round, client, size, _uplink_stream(training.rand, name))


@cache
def _uplink_stream(rand: Rand, name: str) -> Rand:
    """Derive and cache the random stream for the client-to-server tensor called `name`."""
    return rand.fold("uplink", name)


class DryRun(NamedTuple):
    """The result of running a client's round without changing the parameters.

    Args:
        outcome: the client's outcome; None if the algorithm failed.
        steps: number of local steps.
        samples: number of per-sample gradients in these steps.
    """

    outcome: Outcome | None
    steps: int
    samples: int


def dry_run(work: Work, visit: Callable[[LocalWork], None] = lambda planned: None) -> DryRun:
    """Run a client's generator without training, at almost no cost; `visit` receives each piece of local work."""
    steps = samples = 0
    try:
        planned = next(work)
        while True:
            visit(planned)
            steps, samples = steps + len(planned.sizes), samples + planned.samples
            planned = work.send(
                Trained(LazyUpdate.from_batch(UnchangedParameters(planned.start), 0), 0.0, len(planned.sizes))
            )
    except StopIteration as stop:
        return DryRun(stop.value, steps, samples)
    except QuorateError:
        return DryRun(None, steps, samples)
