"""Vertical split learning: several parties have different columns of the same rows, such as data on the same people.

Each party applies its own layers to its columns. Rank 0, which has the labels, joins the outputs, applies the top
model, and returns the derivatives of the loss. If the tables have keys, the parties first find the rows that all of
them have, by private set intersection. Neither columns, labels nor parameters are sent. Without codec, noise,
`penalty` and `secret_layers`, a run equals training of the whole model on the joined table by one worker, bit for bit.

Activations reveal columns, and derivatives reveal labels, though less than the data themselves:

- Who knows the parameters of a layer computes its inputs from its outputs. So with `secret_layers`, each party puts the
  initial parameters of its layers in a secret order. Without it they follow from the recipe's seed, and rank 0 can
  trace them.
- `noise`, codecs and [distance_correlation] (NoPeek) make activations reveal less of the columns.
- Derivatives of different classes differ in norm and direction, which noise on activations does not hide.

All parties must follow the protocol. If one of them fails, the run stops: its columns are part of the model, and the
last checkpoint can be resumed once it is back.

Sources: Vepakomma, Gupta, Swedish and Raskar, "Split learning for health: distributed deep learning without sharing raw
patient data", 2018, section 2 (vertically partitioned data); Ceballos et al., "SplitNN-driven vertical partitioning",
2020 (joining by concatenation). On what leaks: Luo, Wu, Xiao and Ooi, "Feature inference attack on model predictions in
vertical federated learning", ICDE 2021; Li et al., "Label leakage and protection in two-party split learning", ICLR
2022.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from math import nan
from typing import Annotated, Any, Literal

import torch
from pydantic import Field
from torch import Tensor

from quorate.core.errors import RecipeError, RunError
from quorate.core.layout import Layout
from quorate.core.node import Departed, Node
from quorate.core.prng import Rand
from quorate.core.registry import ADDED
from quorate.core.trees import branch, leaf
from quorate.exchange.exchange import Exchange
from quorate.privacy.differential.randomness import keyed_stream, shuffle_entries
from quorate.programs import ExchangeUse, Plan, Traits, with_plan, with_traits
from quorate.programs.split.activation_channel import ActivationChannel, require_activations_only
from quorate.programs.split.key_matching import matched_rows
from quorate.programs.split.party_batch import PartyBatch, PartyRows
from quorate.tasks import Data
from quorate.tasks.partitions.iid import iid
from quorate.tasks.vertical import TOP, PartyData, PartyModel, PartyTables, no_common_rows
from quorate.tasks.vertical.binned import select_input_rows
from quorate.training.data_shards import DataShards
from quorate.training.gradient import Batch
from quorate.training.lr_schedules import LearningRate
from quorate.training.lr_schedules.constant import constant
from quorate.training.optimizer import Optimizer
from quorate.training.splitting.party_parts import split_by_party
from quorate.training.splitting.split_model import JoinedParts
from quorate.training.training import Training


def _plan(
    size: int,
    *,
    optimizer: Optimizer,
    noise: float = 0.0,
    secret_layers: bool = True,
    exchange: Exchange | None = None,
    **_: Any,
) -> Plan:
    """Validate optimizer and exchange; return a `Plan` for data split by columns, with a privacy summary."""
    require_activations_only("vertical_split_learning", optimizer, exchange)
    noisy = f" with noise of standard deviation {noise:g}" if noise else ""
    secret = "are a secret of each party, unless [task] loads them from `weights`"
    traced = "follow from the seed: rank 0 can compute columns from activations, and the others labels"
    return Plan(
        1,
        collective=False,
        uses_point_to_point=True,
        summary=(
            ("rows", "are matched by the task's key, if it has one: all learn the common keys, and how many each has"),
            ("sent to rank 0", f"the outputs of each party's layers for its columns{noisy}; they reveal some of these"),
            ("sent back", "derivatives of the loss by these outputs; they reveal some of the labels"),
            ("not sent", "columns, labels, parameters"),
            ("initial layers", secret if secret_layers else traced),
        ),
        by_columns=True,
        sends_gradients=False,
        replaceable=False,
        exchange_use=ExchangeUse.CODEC,
        ignores_shards=True,
    )


def _complete_training(program: Mapping[str, Any]) -> dict[str, Any]:
    """Return the tables with which the model of `vertical_table` reaches a logistic regression's accuracy."""
    tables = {"program": {"batch": 128, **program}, "optimizer": {"name": "adam", "lr": 0.003}}
    if "epochs" not in program:
        steps = tables["program"].setdefault("steps", 1000)
        tables["learning_rate"] = {"name": "cosine", "steps": steps}
    return tables


@with_traits(Traits(runs_in_loop=False, default_training=_complete_training))
@with_plan(_plan)
async def vertical_split_learning(
    node: Node,
    training: Training,
    exchange: Exchange,
    *,
    optimizer: Optimizer,
    steps: int,
    batch: int | Literal["full"] = 32,
    noise: Annotated[float, Field(ge=0)] = 0.0,
    secret_layers: bool = True,
    penalty: Annotated[Annotated[float, Field(ge=0, allow_inf_nan=False)] | None, ADDED] = None,
    learning_rate: LearningRate = constant,
) -> Tensor:
    """Train for a number of steps.

    A recipe without [optimizer] gets Adam with `lr = 0.003`. Its `steps` are then 1,000 by default, its `batch` is 128,
    and its [learning_rate] is a cosine over all steps.

    Args:
        steps: number of updates, at least 1.
        batch: rows per step; "full": all.
        noise: standard deviation of Gaussian noise on the activations that are sent.
        secret_layers: each party keeps the initial parameters of its layers secret, unless the task has `weights`.
            False: they follow from the seed, so that real runs are repeatable, but rank 0 can compute the other
            parties' columns.
        penalty: weight decay against overfitting: adds penalty/2 * |parameters|^2, with the model's factor for each
            layer, to the loss summed over all training rows. None: 10 for the task `vertical_table`, and 0 for a model
            of your own. The recorded losses do not include it.
        learning_rate: factor of the optimizer's learning rate.

    Returns:
        The parameters (d,), NaN for the layers of other parties.

    Raises:
        RunError: if another party has failed.
    """
    tables = _tables(training, node.size)
    name, parts = tables.names[node.rank], split_by_party(training)
    with _name_departed_party(tables.names, node.rank):
        rows = await _common_rows(node, tables, training.initial().device)
        held = [each for each in parts if each == name or (each == TOP and not node.rank)]
        own = JoinedParts([parts[each] for each in held])
        layout, initial = own.layout, own.initial
        if secret_layers and training.task.weights is None:
            initial = _shuffle_secretly(layout, initial, node.secret().fold("layers"))
        update = optimizer._update_part(layout, training.layout)
        start, _, state = node.restore({}, {"part": initial, "optimizer": {}})
        parameters, optimizer_state = leaf(state, "part"), branch(state, "optimizer")
        channel = ActivationChannel(node, exchange.codec, training.rand, exchange.on_coding)
        party = PartyBatch(node, training, tables.names, parts, rows, channel, noise)
        count = len(rows.x)
        # The parties know their number of common rows only after matching, so the task can't set this decay.
        decay = _compute_decay(training, layout, penalty, count)
        order = DataShards(Data(torch.empty(count, 0), torch.empty(count, 0)), iid, 1, training.rand)
        for step in range(start, steps):
            indices = order.indices(0, step, batch)
            each = Batch(indices, len(indices), ("forward", 0, step), training.rand)
            if node.rank:
                loss, gradient = nan, await party.train(parameters, each, step)
            else:
                loss, gradient = await party.train_top(parameters, each, step)
            if decay is not None:
                gradient = await node.compute(_add_decay, gradient, parameters, decay)
            parameters, optimizer_state = await node.compute(
                update.at(step), parameters, gradient, optimizer_state, learning_rate(step, 1), donate=True
            )
            measures = dict[str, float]()
            if node.evaluates(step + 1) or step + 1 == steps:
                measures = await party.evaluate(parameters, step)
            node.commit(step + 1, loss, {}, {"part": parameters, "optimizer": optimizer_state}, measures)
    return parts.concatenate_parameters(
        dict(zip(held, parameters.split([parts[each].layout.numel for each in held]), strict=True))
    )


def _compute_decay(training: Training, layout: Layout, penalty: float | None, rows: int) -> Tensor | None:
    """Return the weight decay (k,) of a party's parameters, for the mean loss of the rows; None if there is none."""
    model = training.gradient.objective.model
    assert isinstance(model, PartyModel)
    if penalty is None:
        penalty = model.penalty
    if not penalty:
        return None
    decay = training.initial().new_empty(layout.numel)
    for name, view in layout.views(decay).items():
        view.fill_(penalty * model.weigh_penalty(name.removeprefix("model."), rows) / rows)
    return decay


def _add_decay(gradient: Tensor, parameters: Tensor, decay: Tensor) -> Tensor:
    return gradient + decay * parameters


def _tables(training: Training, size: int) -> PartyTables:
    """Return the tables of a task's parties.

    Raises:
        RecipeError: if the task has none, or not one for each rank.
    """
    data = training.task.train
    if not isinstance(data, PartyData):
        raise RecipeError(
            "`vertical_split_learning` needs a task whose columns are split among several parties",
            'name = "vertical_table" in [task]',
        )
    names = data.tables.names
    if len(names) != size:
        raise RecipeError(f"the task has {len(names)} parties, {', '.join(names)}, but the run has {size} workers")
    return data.tables


async def _common_rows(node: Node, tables: PartyTables, device: torch.device) -> PartyRows:
    """Return this party's data for the rows that all parties have, in an order that all share.

    Raises:
        DataError: if there are none.
    """
    own = tables[tables.names[node.rank]]
    places = torch.arange(len(own.x)) if own.keys is None else await matched_rows(node, own.keys)
    if own.keys is not None and len(places):
        tables.warn_if_few_matches(tables.names[node.rank], len(places))
    train, test = (places[tables.rows(part, len(places))] for part in ("train", "test"))
    if not len(train):
        raise no_common_rows(tables.names)
    y = torch.empty(len(own.x), 0) if own.y is None else own.y
    x, test_x = (select_input_rows(own.x, part).to(device) for part in (train, test))
    return PartyRows(x, test_x, y[train].to(device), y[test])


def _shuffle_secretly(layout: Layout, initial: Tensor, secret: Rand) -> Tensor:
    """Return initial parameters (k,) with the entries of each tensor in a secret order.

    They are not drawn anew, because torch's generator has only 2^32 different seeds, which rank 0 could try.
    """
    random = keyed_stream(secret.seed.to_bytes(32, "big"))
    return torch.cat([shuffle_entries(view, random).reshape(-1) for view in layout.views(initial).values()])


@contextmanager
def _name_departed_party(names: Sequence[str], rank: int) -> Iterator[None]:
    """Turn a `Departed` error in the block into a `RunError` that names the party that has left."""
    try:
        yield
    except Departed as error:
        party = f"`{names[error.rank]}` (rank {error.rank})"
        problem = f"{party} has left, without which the model can't be trained: {error.why}"
        others = [name for name in names[1:] if name != names[rank]]
        hint = None
        if rank != 0 and error.rank == 0 and others:  # rank 0 stops if any party does, and the others see only this
            hint = f"see the message of `{names[0]}`: it may have stopped because of {' or '.join(others)}"
        raise RunError(problem, hint) from error
