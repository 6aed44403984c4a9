"""The records of a client, from which statistics are computed: a table's own, or else the targets of its task."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from quorate.core.errors import RunError
from quorate.core.normalizer import unwrap_loss
from quorate.core.prng import Rand
from quorate.federated.seen_rows import has_seen_test_rows
from quorate.statistics import Disclosure, Site
from quorate.tasks import Data, logits
from quorate.tasks.records import Floats, Records, Schema, Variable
from quorate.training.metrics.evaluation import compute_output, outputs_on
from quorate.training.training import Training

if TYPE_CHECKING:
    from quorate.federated.evaluation import ClientTestData

_TARGET = "target"
_READ = 256  # samples at once
_OF_CLASSES = (functional.cross_entropy, functional.nll_loss)
_OF_NUMBERS = (functional.mse_loss, functional.l1_loss, functional.smooth_l1_loss, functional.huber_loss)


def find_schema(training: Training) -> Schema | None:
    """Return the schema of a task's records; None if statistics can't be computed from its targets.

    A task without records of its own needs one target for each sample, and one of torch's usual losses, which says what
    the model's outputs mean: a logit for each class, one logit for the second of two classes, or the predicted number.
    """
    task = training.task
    if task.records is not None:
        return task.records.schema
    function, _ = unwrap_loss(task.loss) or (None, {})
    is_binary = function is functional.binary_cross_entropy_with_logits
    if not (is_binary or function in (*_OF_CLASSES, *_OF_NUMBERS)) or training.own_code is not None or task.tokens:
        return None
    x, y = training.train.take(torch.arange(1), Rand(0), ("evaluation",))
    if not isinstance(y, Tensor) or y.numel() != 1:
        return None
    training.gradient.adopt(training.initial())
    output = logits(compute_output(training.gradient.objective, x, device=training.device))
    if function in _OF_CLASSES:
        classes = output.shape[1] if output.dim() == 2 and not y.is_floating_point() else 0
    else:
        classes = 2 if is_binary and output.numel() == 1 else 0
    if classes >= 2:
        return Schema((), Variable(_TARGET, tuple(map(str, range(classes)))), 1 if classes == 2 else None)
    return Schema((), Variable(_TARGET)) if function in _OF_NUMBERS and output.numel() == 1 else None


def count_terms(schema: Schema) -> int:
    """Return the number of coefficients of a regression on all predictors, with an intercept."""
    return 1 + sum(max(1, len(each.categories) - 1) for each in schema.predictors)


def find_test_rows(training: Training, client: int, shard: Tensor, tested: ClientTestData) -> tuple[Data, Tensor]:
    """Return the data that hold a client's test rows, and their positions (n,), ascending.

    Test data that all clients of a simulation have in common are dealt out among them, so that a row counts once.
    A person's rows stay together, since intervals treat them as one cluster.
    """
    if tested.how == "held out":
        return training.task.train, tested.positions.sort().values
    if tested.how == "keys":
        return training.task.test, tested.positions
    part = _find_shard_index(training, client, shard)
    test, records = training.task.test, training.task.records
    if records is not None and records.schema.has_groups and len(records.test) == len(test):
        person = torch.from_numpy(np.unique(records.test.person, return_inverse=True)[1])
        return test, (person % len(training.shards) == part).nonzero()[:, 0]
    return test, torch.arange(len(test))[part :: len(training.shards)]


def build_site(
    training: Training,
    schema: Schema,
    client: int,
    shard: Tensor,
    trained_on: Tensor,
    tested: ClientTestData,
    personal: Callable[[Tensor], Tensor],
    disclosure: Disclosure,
    alone: Tensor | None = None,
) -> Site:
    """Build the `Site` from which a client computes statistics, with its rows in file order.

    Args:
        shard: (n,), the positions of all its samples in the training data.
        trained_on: The positions of the samples on which the client fits models.
        tested: The client's test data.
        personal: Returns the parameters (d,) that the client uses in place of the server's.
        alone: The parameters (d,) of the model that the client has trained alone, if it has one.

    Raises:
        RunError: If the records of a table don't belong to the task's samples.
    """
    task, (data, positions) = training.task, find_test_rows(training, client, shard, tested)
    known = task.records

    def select(data: Data, positions: Tensor) -> Records:
        """Return the records of the samples of `data` at `positions`."""
        if known is None:
            return read_targets(data, positions, schema)
        records = known.train if data is task.train else known.test
        if len(records) != len(data):
            raise RunError(
                "statistics need the table's rows as they were read, and the recipe has replaced or divided them",
                "leave out --tune, and an [attack] on the data",
            )
        return records.select(positions.numpy())

    def predict(parameters: Floats, rows: Records) -> Floats:
        """Return the outputs for `rows` of the client's personal version of the given global model."""
        own = personal(torch.from_numpy(np.array(parameters)).to(training.initial()))
        return compute_outputs(training, own, data, torch.from_numpy(rows.position))

    def predict_alone(rows: Records) -> Floats:
        """Return the outputs for `rows` of the model that the client trained on its own data only."""
        assert alone is not None
        return compute_outputs(training, alone, data, torch.from_numpy(rows.position))

    counts = (0, 0)
    read_facts = None
    if known is not None:
        is_own = partial(_has_owner, training, client, shard)
        counts = _count_own_rows(known.without_target, is_own), _count_own_rows(known.not_selected, is_own)
        if known._facts is not None:
            read_facts = partial(known._facts.select_owners, is_own)
    train, test = select(task.train, trained_on.sort().values), select(data, positions)
    return Site(
        client,
        train,
        test,
        training.rand,
        disclosure,
        predict,
        *counts,
        None if alone is None else predict_alone,
        _read_facts=read_facts,
        _outcomes=None if known is None else known._outcomes,
        _has_seen_test_rows=partial(has_seen_test_rows, training, client, trained_on, data, positions),
    )


def _find_shard_index(training: Training, client: int, shard: Tensor) -> int:
    """Return the index of a client's shard, which differs from its number if a real client has chosen a part."""
    shards = training.shards
    if client < len(shards) and shards[client] is shard:
        return client
    return next((part for part, each in enumerate(shards) if each is shard), client % len(shards))


def read_targets(data: Data, positions: Tensor, schema: Schema) -> Records:
    """Return records without predictors; labels that are no class, such as ignored ones, are left out."""
    target = data.y[positions].reshape(-1).double().numpy() if len(positions) else np.empty(0)
    count, rows = len(target), positions.numpy()
    records = Records(np.empty((count, 0)), target, np.full(count, np.nan), np.arange(count), rows)
    classes = len(schema.target.categories)
    return records.select(np.isin(target, np.arange(classes)) if classes else np.isfinite(target))


def compute_outputs(training: Training, parameters: Tensor, data: Data, positions: Tensor) -> Floats:
    """Return the model's outputs (n, ...) for some samples."""
    if not len(positions):
        return compute_outputs(training, parameters, training.task.train, torch.arange(1))[:0]
    parts = positions.split(min(_READ, training.evaluation_batch))
    batches = ((x, y.cpu()) for part in parts for x, y in data.take_for_evaluation(part))
    training.gradient.adopt(parameters)
    pieces = outputs_on(training.gradient.objective, batches, training.device)
    return torch.cat([logits(output) for output, _ in pieces]).double().numpy()


def _has_owner(training: Training, client: int, shard: Tensor, key: int) -> bool:
    """Return whether the rows that the owner `key` has left out count for a client.

    In a simulation, they count for the client that has the owner's first sample, and those without a known owner for
    the first client.
    """
    keys = training.task.train.key
    samples = torch.empty(0) if keys is None else (keys == key).nonzero()
    if len(samples):
        return bool((shard == samples[0]).any())
    return _find_shard_index(training, client, shard) == 0


def _count_own_rows(by_key: Mapping[int, int], is_own: Callable[[int], bool]) -> int:
    return sum(rows for key, rows in by_key.items() if is_own(key))
