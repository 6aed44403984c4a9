"""The code paths by which a run computes a step, each applied to the samples of a trial."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from statistics import fmean
from typing import Any

from torch import Tensor

from quorate.core.layout import PartOfModel
from quorate.core.trees import Tree
from quorate.engines import NullRecorder
from quorate.engines.simulator.batching import Batching, Request
from quorate.engines.simulator.simulator import Simulator
from quorate.exchange.exchange import Exchange
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.self_check.steps import Step
from quorate.runs.self_check.trial import Trial, divide_evenly, project_all, project_flat
from quorate.runs.special_parameters import note_unused_parameters
from quorate.training.lr_schedules.constant import constant
from quorate.training.training import Training


@dataclass(frozen=True)
class Path:
    """One code path by which a run computes a step, such as gradient accumulation.

    Args:
        name: The feature that this path adds to the previous ones, as the report names it.
        take_step: A function that computes the step, or returns None if the run will not take this path after all.
        plain: The entry of `plain` in [self_check] that avoids it; "" if there is none.
        is_split: Whether it computes parts of the batch separately, and so draws other random numbers.
        parts: The number of parts of the batch for which it computes separate losses.
        is_included: Whether a later path includes it. It is then computed only to find the cause of a difference.
        coupled: A description of what the run trains if the loss is not a mean over samples; "" if not even a
            stored run may have such a loss.
        always_coupled: Whether any difference is attributed to the loss, which this path defines in its own way.
        hint: What to change if it differs.
    """

    name: str
    take_step: Callable[[Trial], Step | None]
    plain: str = ""
    is_split: bool = True
    parts: int = 1
    is_included: bool = False
    coupled: str = ""
    always_coupled: bool = False
    hint: str = ""


def list_paths(recipe: Recipe, size: int, trial: Trial, simulated: bool) -> list[Path]:
    """List the code paths of a run, each of which includes more features than the previous ones."""
    plan, name = recipe.plan(size), recipe.tables["program"]["name"]
    parts = min(trial.task.training.accumulate, len(trial.samples))
    one = step_locally if plan.federated else step_once
    paths = [Path("flat parameters", partial(one, unpacked=True), is_split=False)]
    if hasattr(trial.model, "forward_plain"):
        paths.append(Path("packed texts", one, "packing"))
    if parts > 1:
        paths.append(Path("gradient accumulation", partial(one, parts=parts), "accumulation", parts=parts))
    if (setup := plan.plain_step) is not None and (setup.ranks > 1 or plan.divided):
        step = partial(step_program, recipe=recipe, size=size)
        if plan.divided:
            paths.clear()  # such a run has no flat tensor of the whole model
        if setup.parts > 1:
            paths.append(
                Path(
                    f"the divided model of {name}",
                    step,
                    parts=setup.trainers * setup.parts,
                    hint="micro_batches = 1 in [program]",
                )
            )
        else:
            coupled = "each worker computes the loss of its own samples, as in DistributedDataParallel"
            what = "divided model" if plan.divided or setup.ranks > setup.trainers else "workers"
            paths.append(Path(f"the {what} of {name}", step, parts=setup.trainers, coupled=coupled))
    has_room = setup is None or parts == 1 or len(trial.samples) >= 2 * setup.trainers  # for parts on each worker
    paths = [replace(each, is_included=has_room and each is not paths[-1]) for each in paths]
    if recipe.privacy.example_clip_norm is not None:
        coupled = "DP-SGD averages the losses of single examples"
        paths.append(Path("the per-example gradients of DP-SGD", step_privately, coupled=coupled, always_coupled=True))
    elif simulated and not plan.divided and not recipe.is_exact(size):
        if plan.federated:
            paths.append(Path("hand-written passes", partial(step_by_hand, shared=True), "vectorising"))
            paths.append(Path("hand-written passes", partial(step_by_hand, shared=False), "vectorising"))
        elif size > 1:
            paths.append(Path("vectorised workers", step_vectorised, "vectorising"))
    return paths


def step_once(trial: Trial, parts: int = 1, unpacked: bool = False) -> Step:
    """Take a worker's step: the gradient at flat parameters, and the optimizer's update."""
    with trial.isolate(unpacked=unpacked):
        training = trial.prepare(parts=parts)
        return _apply_optimizer_step(trial, training, *training.gradient(training.initial(), trial.batch))


def step_vectorised(trial: Trial) -> Step | None:
    """Take the step of one of two simulated workers whose gradients are computed in one pass."""
    if trial.mode.has_dropout:
        return None
    with trial.isolate():
        training, batching = trial.prepare(parts=trial.task.training.accumulate), Batching(exact=False)
        if training.gradient.sequential is not None:
            return None
        starts = training.initial(), training.initial().clone()
        result = batching.run([Request(training.gradient, (start, trial.batch), donate=False) for start in starts])[1]
        if isinstance(result, Exception):
            raise result
        return None if batching.reasons else _apply_optimizer_step(trial, training, *result)


def _apply_optimizer_step(trial: Trial, training: Training, loss: float, gradient: Tensor) -> Step:
    """Apply the trial's optimizer to a gradient at the initial parameters, and return the resulting `Step`."""
    parameters, _ = trial.optimizer.update(training.layout)(training.initial(), gradient, {}, 1.0)
    return Step(loss, project_flat(training.layout, parameters))


def step_locally(trial: Trial, parts: int = 1, unpacked: bool = False) -> Step:
    """Take a local step of a federation's client."""
    from quorate.federated.local import train

    with trial.isolate(unpacked=unpacked):
        training = trial.prepare(parts=parts)
        trained = train(training.gradient, training.layout, _plan_work(trial, training.initial()))
        return Step(trained.loss, project_flat(training.layout, trained.parameters))


def step_by_hand(trial: Trial, shared: bool) -> Step | None:
    """Take the local step of one of two simulated clients that are trained together by hand-written passes.

    Args:
        shared: Whether both start from the same tensor, which allows updates of low rank.
    """
    from quorate.engines.local_training.trainer import CohortTrainer
    from quorate.federated.lazy_updates import materialize_tensor

    if trial.mode.has_dropout or trial.optimizer.plain is None:
        return None
    with trial.isolate():
        training = trial.prepare(parts=trial.task.training.accumulate)
        trainer, start = CohortTrainer(training.gradient), training.initial()
        results = trainer.train_side_by_side(
            [_plan_work(trial, each) for each in (start, start if shared else start.clone())]
        )
        if results is None:
            return None
        if isinstance(results[1], Exception):
            raise results[1]
        return Step(results[1].loss, project_flat(training.layout, materialize_tensor(results[1].parameters)))


def _plan_work(trial: Trial, start: Tensor) -> Any:
    """Return the `LocalWork` for one local step on all of the trial's samples, starting from `start`."""
    from quorate.federated.local import LocalWork

    return LocalWork(start, [trial.batch.indices], "full", trial.optimizer, trial.rand, ("forward", 0))


def step_privately(trial: Trial) -> Step:
    """Take a step of DP-SGD that clips nothing and adds no noise."""
    from quorate.privacy.differential.example_level import PrivateGradient
    from quorate.privacy.differential.randomness import system_randomness

    with trial.isolate():
        training = trial.prepare()
        private = PrivateGradient(training.gradient, 1e30, 0.0, len(trial.samples), system_randomness())
        _, gradient = private.compute_for_examples(
            training.initial(), *trial.samples.take(trial.batch.indices, trial.rand)
        )
        return Step(None, project_flat(training.layout, training.initial() - trial.lr * gradient), True)


def step_program(trial: Trial, recipe: Recipe, size: int) -> Step:
    """Simulate a step of a program that claims to equal a plain one, without codecs, attacks and faults."""
    plan = recipe.plan(size)
    setup = plan.plain_step
    assert setup is not None
    trainers, recorder = setup.trainers, _Losses()
    with trial.isolate():
        if plan.divided:
            from quorate.training.splitting.divided_training import DividedTraining

            training: Training = DividedTraining(trial.task, divide_evenly, trainers, trial.training.rand)
        else:
            training = trial.prepare(trainers, trial.task.training.accumulate)
        settings = {"optimizer": trial.optimizer, "learning_rate": constant, "steps": 1, **setup.settings}
        program = partial(recipe.program, **settings, batch=len(trial.samples) // trainers)
        exchange = note_unused_parameters(training, plan, Exchange().laid_out(training.layout))
        simulator = Simulator(setup.ranks, rand=training.rand, recorder=recorder)
        returned = simulator.run(lambda node: program(node, training, exchange))
        parameters = (
            project_all(_join_model_parts(returned)) if plan.divided else project_flat(training.layout, returned[0])
        )
    has_server = setup.ranks > trainers and not plan.divided  # which knows only a part of the loss
    return Step(fmean(recorder.losses) if recorder.losses and not has_server else None, parameters)


class _Losses(NullRecorder):
    """Collects the losses of the ranks that have one."""

    def __init__(self) -> None:
        self.losses = list[float]()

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
        """Append the rank's loss to `losses`, unless it is NaN."""
        if not math.isnan(loss):
            self.losses.append(loss)


def _join_model_parts(parts: Sequence[PartOfModel]) -> dict[str, Tensor]:
    """Join the workers' parts of a divided model into whole parameters, by name."""
    whole = dict[str, Tensor]()
    for part in parts:
        for name, view in part.layout.views(part.parameters).items():
            if (entries := part.entries.get(name.removeprefix("model."))) is None:
                whole.setdefault(name, view)
                continue
            dim, ranges, length = entries
            if name not in whole:
                whole[name] = view.new_zeros([*view.shape[:dim], length, *view.shape[dim + 1 :]])
            for (start, stop), own in zip(ranges, view.split([b - a for a, b in ranges], dim), strict=True):
                whole[name].narrow(dim, start, stop - start).copy_(own)
    return whole
