"""Pipeline parallelism: the layers of a model are divided among workers, and a batch passes them in micro-batches.

Workers form a mesh. The stages of a pipeline hold one part of the model each, or several, and the copies of a pipeline
train on samples of their own. The copies of a stage average their gradients in each step, or, with `local_steps`, their
parameters. No worker needs memory for the whole model.

A run gives the parameters of one worker that accumulates the gradients of the micro-batches, bit for bit, with any
schedule and any cut, except where layers draw random numbers.

Sources: Huang et al., "GPipe: efficient training of giant neural networks using pipeline parallelism", NeurIPS 2019,
section 2; Narayanan et al., "Efficient large-scale language model training on GPU clusters using Megatron-LM", SC 2021,
section 2.2.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, Literal

import torch
from pydantic import Field
from torch import Tensor

from quorate.core import state_names
from quorate.core.errors import RecipeError
from quorate.core.layout import PartOfModel
from quorate.core.mesh import ONE_PIPELINE, Mesh
from quorate.core.node import Node
from quorate.core.prng import StepContext
from quorate.core.trees import Tree, branch, leaf
from quorate.exchange.codecs import Codec
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.exchange import Exchange
from quorate.programs import PlainStepSetup, Plan, Traits, with_plan, with_traits
from quorate.programs.common.whole_batch import WholeBatch
from quorate.programs.cuts import Cut
from quorate.programs.cuts.balanced import balanced
from quorate.programs.cuts.common.checks import run_and_validate_cut as checked_cut
from quorate.programs.cuts.common.unit_costs import unit_costs
from quorate.programs.parallel.part_passes import GroupPasses, PartPasses
from quorate.programs.parallel.pipeline_step import StageWorker
from quorate.programs.schedules import Schedule, parts_by_rank
from quorate.programs.schedules.common.checks import validate_schedule
from quorate.programs.schedules.one_f_one_b import one_f_one_b
from quorate.programs.split.activation_channel import ActivationChannel
from quorate.training.lr_schedules import LearningRate
from quorate.training.lr_schedules.constant import constant
from quorate.training.optimizer import Optimizer, Update
from quorate.training.splitting.divided_layers import DividedLayers, ShareOfModel
from quorate.training.splitting.divided_training import DividedTraining
from quorate.training.splitting.model_stage import GradientSum, ModelStage

UNCODED = Identity()
Division = tuple[list[tuple[int, ...]], list[int], list[list[str]]]
"""The parts of each stage, the stage of each part, and the units of each part."""


def _explain_idle_settings(copies: int, parts: int, local_steps: int) -> dict[str, str]:
    """Return the settings that have no effect with so many copies and parts of the model, with the reasons."""
    idle: dict[str, str] = {}
    if parts == 1:
        idle |= dict.fromkeys(("cut", "activation_codec"), "the pipeline has only one stage")
    if copies > 1:
        return idle
    idle["partition"] = "the only copy of the pipeline has all training data"
    if local_steps == 1:
        reason = "a single copy of the pipeline exchanges no gradients; `data` in [mesh] sets the number of copies"
        of_exchange = ("aggregator", "pre_aggregator", "collective", "sparse_collective", "record.histogram")
        idle |= dict.fromkeys(of_exchange, reason)
        idle["codec"] = f"{reason}, and [[activation_codec]] compresses what stages send"
    return idle


def _plan(
    size: int,
    *,
    mesh: Mesh = ONE_PIPELINE,
    schedule: Schedule = one_f_one_b,
    batch: int = 32,
    micro_batches: int | Literal["auto"] = 4,
    activation_codec: Codec | None = None,
    optimizer: Optimizer | None = None,
    local_steps: int = 1,
    **_: Any,
) -> Plan:
    """Validate the mesh, optimizer, micro-batches, codec and schedule; return the pipeline's `Plan`."""
    copies, stages, within = mesh.shape(size)
    if within > 1 and optimizer is not None and not optimizer.without_clipping.elementwise:
        raise RecipeError(
            f"`{optimizer.name}` needs whole layers, but workers hold shards of them",
            "`adamw`, or within = 1 in [mesh]",
        )
    chosen = "as many micro-batches as take the least time" if micro_batches == "auto" else None
    micro_batches = stages if micro_batches == "auto" else micro_batches  # which every schedule accepts
    if micro_batches > batch and not chosen:
        raise RecipeError(
            f"a batch of {batch} samples can't be divided into {micro_batches} micro-batches",
            f"micro_batches = {batch}",
        )
    if activation_codec is not None and activation_codec.init(torch.zeros(16)):
        raise RecipeError(
            f"{activation_codec} carries the compression error of one batch over to the next, whose activations belong"
            " to other samples",
            "leave out `error_feedback` in [[activation_codec]]",
        )
    validate_schedule(schedule, stages, micro_batches)
    held = [len(each) for each in parts_by_rank(schedule, stages, micro_batches)]
    several = f", {held[0]} parts each" if held[0] > 1 else ""
    shape = f"{stages} {'stages' if stages > 1 else 'stage'}{several}, {copies} {'copies' if copies > 1 else 'copy'}"
    if within > 1:
        shares = " : ".join(f"{each / sum(mesh.weights):.0%}" for each in mesh.weights) if mesh.shares else "equally"
        shape += f"; {within} workers divide each layer, {shares}"
    unchanged = {"micro_batches": micro_batches, "activation_codec": UNCODED, "local_steps": 1}
    return Plan(
        copies,
        uses_point_to_point=True,
        divided=True,
        summary=(
            ("mesh", shape),
            ("batch", f"{batch} samples a copy, in {chosen or f'{micro_batches} micro-batches'}"),
        ),
        plain_step=PlainStepSetup(size, copies, micro_batches, unchanged),
        sends_gradients=local_steps == 1,
        pipelined=True,
        joins_batches=local_steps == 1,
        idle_settings=_explain_idle_settings(copies, sum(held), local_steps),
    )


@with_traits(Traits(runs_in_loop=False))
@with_plan(_plan)
async def pipeline(
    node: Node,
    training: DividedTraining,
    exchange: Exchange,
    *,
    optimizer: Optimizer,
    steps: int,
    batch: Annotated[int, Field(ge=1)] = 32,
    micro_batches: Annotated[int, Field(ge=1)] | Literal["auto"] = 4,
    mesh: Mesh = ONE_PIPELINE,
    schedule: Schedule = one_f_one_b,
    cut: Cut = balanced,
    activation_codec: Codec = UNCODED,
    local_steps: Annotated[int, Field(ge=1)] = 1,
    exact_ties: bool = True,
    learning_rate: LearningRate = constant,
) -> PartOfModel:
    """Train for a number of steps.

    Args:
        mesh: how the workers are divided into stages and copies.
        schedule: the order in which a worker computes its micro-batches.
        cut: which layers a stage has.
        activation_codec: codec of the activations and their gradients between stages.
        steps: number of updates, at least 1.
        batch: samples per step and copy.
        micro_batches: number of parts into which a batch is divided; "auto": the number with which a step takes the
            least time.
        local_steps: steps between two exchanges of the copies; 1: they average gradients, more: parameters.
        exact_ties: gradients of a parameter that two parts use are added for each micro-batch, which gives the bits of
            one worker; false: once in a step, which sends less.
        learning_rate: factor of the optimizer's learning rate.

    Returns:
        The parameters of this worker's parts.
    """
    if micro_batches == "auto":
        raise RecipeError(
            '`micro_batches = "auto"` must be resolved to a number for the machines before the program runs',
            "micro_batches = 4",
        )
    place = mesh.place(node.rank, node.size)
    line, copies, group = (node.among(mesh.ranks(node.size, place, name)) for name in ("stage", "data", "within"))
    divided = divide_model(training, schedule, micro_batches, cut, line.size)
    channel = ActivationChannel(line, activation_codec, training.rand, exchange.on_coding)
    pipe = _build_stage_worker(line, group, training, divided, mesh.weights, channel)
    pipe.exact_ties = exact_ties
    stage, actions = pipe.stage, schedule(line.rank, line.size, micro_batches)
    update = optimizer.without_clipping._update_part(stage.layout, training.layout)
    exchange = exchange.laid_out(stage.layout)
    start, own = _restore_stage_state(node, stage, exchange, averages=local_steps > 1)
    parameters, state, codec_state = leaf(own, "part"), branch(own, "optimizer"), branch(own, "exchange")
    average = leaf(own, "average") if local_steps > 1 else None
    del own
    alone, free = copies.size == group.size == 1 and optimizer.elementwise, None
    whole = WholeBatch(copies, training, exchange, batch, active=local_steps == 1)
    for step in range(start, steps):
        samples = training.batch(place.data, step, batch)
        if pipe.holders[-1] == line.rank:  # it computes the loss
            samples = await whole.join(parameters, samples._replace(parts=micro_batches), training.weights)
            samples = training.with_normalizers(samples)
        loss, total = await pipe.gradient(parameters, samples, min(micro_batches, samples.size), actions, step, free)
        gradient, context = (
            await pipe.passes.add_up(total.flat),
            StepContext(step, copies.rank, copies.size, training.rand),
        )
        factor, free = learning_rate(step, copies.size), total if alone else None
        del total
        if average is None and copies.size > 1:
            gradient, codec_state = await exchange(copies, gradient, codec_state, context, training.weights)
            gradient = await pipe.passes.agree(gradient, exchange)
        if optimizer.clip_norm is not None:
            gradient = await _clip_by_global_norm(
                line, pipe.passes, update._zero_unstepped(gradient), optimizer.clip_norm
            )
        if free is not None:  # it is not given away
            parameters, state = await node.compute(
                _step_with_reused_gradient, update.at(step), parameters, free, state, factor, donate=True
            )
        else:
            parameters, state = await node.compute(update.at(step), parameters, gradient, state, factor, donate=True)
        del gradient
        if average is not None and ((step + 1) % local_steps == 0 or step + 1 == steps):
            change, codec_state = await exchange(copies, parameters - average, codec_state, context, training.weights)
            change = await pipe.passes.agree(change, exchange)
            average = await node.compute(Tensor.add_, average, change, donate=True)
            parameters = average.clone()
        measures = dict[str, float]()
        if not place.data and (node.evaluates(step + 1) or step + 1 == steps):
            measures = await pipe.evaluate(parameters, step)
        kept: dict[str, Tensor | Tree] = {}
        if node.should_checkpoint(step + 1):
            kept = {"part": parameters, "optimizer": state, "exchange": codec_state}
            kept |= {} if average is None else {"average": average}
        node.commit(
            step + 1, whole.scale_loss(loss, samples), {}, state_names.split_by_parameter(kept, stage.layout), measures
        )
    stage.adopt(parameters)
    return PartOfModel(stage.layout, parameters, stage.untrained_state(), pipe.passes.entries())


def _step_with_reused_gradient(
    update: Update, parameters: Tensor, total: GradientSum, state: Tree, factor: float
) -> tuple[Tensor, Tree]:
    """Apply an optimizer update with a gradient buffer that will be reused, so it is neither modified nor kept."""
    return update(parameters, total.flat, state, factor)


def _restore_stage_state(node: Node, stage: ModelStage, exchange: Exchange, *, averages: bool) -> tuple[int, Tree]:
    """Restore this worker's state from a checkpoint, or initialise it; return the steps done and the state."""
    initial = stage.initial()
    begun: dict[str, Tensor | Tree] = {"part": initial, "optimizer": {}, "exchange": exchange.init(initial)}
    if averages:
        begun["average"] = initial
    if not stage.layout.numel:  # it has nothing to restore
        return node.restore({}, {})[0], begun
    start, _, own = node.restore({}, state_names.split_by_parameter(begun, stage.layout))
    return start, state_names.flat(own, stage.layout)


def _build_stage_worker(
    line: Node,
    group: Node,
    training: DividedTraining,
    divided: Division,
    weights: Sequence[float],
    channel: ActivationChannel,
) -> StageWorker:
    """Build this worker's parts of the model, and the `StageWorker` that runs them.

    Args:
        group: the workers that divide the layers of this stage.
        weights: relative sizes of these workers' shards.
    """
    held, holders, units = divided
    work = [max(sum(training.costs[unit] for unit in part), 1e-9) for part in units]
    if group.size > 1:
        layers = DividedLayers(training, units, weights)
        share = ShareOfModel(layers, layers.shares[group.rank])
        own = {at: each.units for at, each in enumerate(layers.segments) if each.part in held[line.rank]}
        stage = ModelStage(share, own, len(layers.segments) - 1)
        passes: PartPasses = GroupPasses(line, stage, group, layers)
    else:
        stage = ModelStage(training, {part: units[part] for part in held[line.rank]}, len(units) - 1)
        passes = PartPasses(line, stage)
    shares = [each / sum(work) for each in work]
    return StageWorker(line, training, stage, units, holders, shares, channel, True, passes)


def divide_model(training: DividedTraining, schedule: Schedule, micro_batches: int, cut: Cut, stages: int) -> Division:
    """Return how a model is divided: the parts of each stage, the stage of each part, and the units of each part."""
    held = parts_by_rank(schedule, stages, micro_batches)
    holders = [stage for _, stage in sorted((part, stage) for stage, its in enumerate(held) for part in its)]
    names = list(training.units)
    found, at = list[list[str]](), 0
    for count in checked_cut(cut, unit_costs(training), holders):
        found.append(names[at : at + count])
        at += count
    return held, holders, found


async def _clip_by_global_norm(line: Node, passes: PartPasses, gradient: Tensor, most: float) -> Tensor:
    """Clip this stage's gradient by the whole model's gradient norm; buffer changes are not scaled."""
    trained = gradient[: passes.stage.layout.parameters.numel]
    norm = float((await line.all_reduce(await passes.squared_norm(trained))).sqrt())
    if norm > most:
        gradient = gradient.clone()  # the copies of a stage may share their average
        gradient[: len(trained)] *= most / (norm + 1e-6)
    return gradient
