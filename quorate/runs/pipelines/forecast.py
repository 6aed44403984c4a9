"""Forecasts a pipeline's step time by simulating its schedule and messages, without a model, on a virtual clock.

Each stage is one machine: the slowest of its replicas. The exchange between replicas is charged with the time of its
collective, and evaluations are not counted.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from quorate.core.cluster import Cluster, Exceptional
from quorate.core.prng import Rand
from quorate.engines.simulator.simulator import Simulator
from quorate.exchange.cost_model import EqualLinks, equal_links, message_cost, processor_seconds
from quorate.programs.schedules import Action, Kind
from quorate.programs.schedules.common.step_model import StepModel, Tie
from quorate.runs.costs.energy import Energy, energy
from quorate.runs.pipelines.division import Division, division
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.recipe.tables.machines import machine_speeds, sent_bytes
from quorate.runs.recipe_summary import collective_name
from quorate.training.splitting.activations import activation_bytes
from quorate.training.splitting.divided_training import DividedTraining
from quorate.training.splitting.pass_times import UnitTimes

_STEPS = 4  # of which the first does not count: in it, the pipeline fills
_SHARES = {Kind.FORWARD: 1 / 3, Kind.BACKWARD: 2 / 3, Kind.INPUT_GRADIENT: 1 / 3, Kind.WEIGHT_GRADIENT: 1 / 3}
"""The fraction of a gradient's time that a simulation charges for each kind of action."""


@dataclass(frozen=True)
class Forecast:
    """The forecast of one pipeline step.

    Args:
        seconds: the time between the ends of two steps.
        busy: each stage's compute seconds.
        between_stages: bytes that the workers of one model replica send to each other.
        between_copies: bytes that all workers send to other model replicas.
    """

    seconds: float
    division: Division
    busy: Sequence[float]
    between_stages: float
    between_copies: float

    @property
    def idle(self) -> float:
        """The mean fraction of a step during which a stage computes nothing."""
        return max(0.0, 1 - sum(self.busy) / len(self.busy) / self.seconds) if self.seconds else 0.0


def forecast(
    recipe: Recipe, size: int, training: DividedTraining, times: Mapping[str, UnitTimes] | None = None
) -> Forecast:
    """Forecast a step of a recipe's pipeline.

    Args:
        size: number of workers.
        times: the times of the model's units, measured on the first machine; None: use the times that a simulation
            charges.

    Raises:
        RecipeError: see `division`.
    """
    settings, found = recipe.program.keywords, division(recipe, size, training)
    copies, period = settings["mesh"].shape(size).data, settings["local_steps"]
    lasts = _make_action_timer(recipe, size, training, found, times)
    exchange = [_replica_exchange_cost(recipe, size, copies, stage.parameters) for stage in found.stages]
    model = StepModel(
        found.actions,
        found.holders,
        _activation_bytes(recipe, training, found),
        _find_tied_parameters(training, found, settings["exact_ties"]),
        lasts,
        [seconds / period for seconds, _ in exchange],
        settings["optimizer"].clip_norm is not None,
    )
    simulator = Simulator(
        len(found.stages), _single_replica_cluster(recipe.cluster, [stage.ranks for stage in found.stages])
    )
    ends = simulator.run(lambda node: model.simulate(node, _STEPS))[0]
    return Forecast(
        (ends[-1] - ends[0]) / (_STEPS - 1),
        found,
        [sum(map(lasts, its)) for its in found.actions],
        simulator.trace.bytes / _STEPS,
        sum(sent for _, sent in exchange) / period,
    )


def forecast_energy(recipe: Recipe, size: int, found: Forecast, steps: int) -> Energy:
    """Forecast the energy of a pipeline run of `steps` steps, assuming that all workers send equally many bytes."""
    computing = [0.0] * size
    for stage, busy in zip(found.division.stages, found.busy, strict=True):
        for rank in stage.ranks:
            computing[rank] = steps * busy
    copies = size / len(found.division.stages)
    sent = steps * (copies * found.between_stages + found.between_copies) / size
    workers = [{"computing_seconds": each, "sent_bytes": sent, "away_seconds": 0.0} for each in computing]
    return energy(recipe.cluster, {"seconds": steps * found.seconds, "workers": workers})


def forecast_evaluation(
    recipe: Recipe, size: int, training: DividedTraining, found: Forecast, times: Mapping[str, UnitTimes] | None = None
) -> tuple[float, float]:
    """Forecast the seconds and bytes of an evaluation.

    In an evaluation, the test data pass through the first replica's stages.
    """
    samples, division = len(training.task.test), found.division
    lasts, outputs = (
        _make_action_timer(recipe, size, training, division, times),
        _activation_bytes(recipe, training, division),
    )
    cluster = _single_replica_cluster(recipe.cluster, [stage.ranks for stage in division.stages])
    taken, sent, holders = list[float](), 0.0, division.holders
    for part, holder in enumerate(holders):
        taken.append(lasts(Action(Kind.FORWARD, part, 0)) / division.samples)
        after = holders[part + 1] if part + 1 < len(holders) else 0
        if after != holder:
            rate = min(cluster.machine_value(holder, "uplink"), cluster.machine_value(after, "downlink"))
            taken.append(outputs[part] / division.samples / rate)
            sent += outputs[part] / division.samples
    return samples * sum(taken), samples * sent


def _make_action_timer(
    recipe: Recipe, size: int, training: DividedTraining, found: Division, times: Mapping[str, UnitTimes] | None
) -> Callable[[Action], float]:
    """Return a function that gives the seconds of a pipeline action, from measured or from modelled times."""
    speeds = machine_speeds(recipe.cluster, size, Rand(recipe.seed))
    slowest = [max(speeds[rank] for rank in stage.ranks) for stage in found.stages]
    work = [max(sum(training.costs[unit] for unit in its), 1e-9) for its in found.units]

    def modelled_seconds(action: Action) -> float:
        """Estimate a pipeline action's time from its part's share of the work and its slowest worker."""
        share = work[action.part] / sum(work)
        return _SHARES[action.kind] * share * found.samples * slowest[found.holders[action.part]]

    def measured_seconds(action: Action) -> float:
        """Estimate a pipeline action's time from the measured times of its units, scaled to its slowest worker."""
        assert times is not None
        kind, part, _ = action
        passes = [times[unit].forward if kind == Kind.FORWARD else times[unit].backward for unit in found.units[part]]
        half = 1.0 if kind in (Kind.FORWARD, Kind.BACKWARD) else 0.5
        slower = slowest[found.holders[part]] / speeds[0] if speeds[0] else 1.0
        slower *= recipe.cluster.measured_factor if recipe.cluster.seconds_per_sample == "measured" else 1.0
        return half * slower * sum(each.seconds(found.samples) for each in passes)

    return modelled_seconds if times is None else measured_seconds


def _activation_bytes(recipe: Recipe, training: DividedTraining, found: Division) -> list[float]:
    """Return the bytes in which each part's output for one micro-batch is sent, after the activation codec."""
    like = dict(zip(training.units, training.outputs_like(1), strict=True))
    outputs = [like[its[-1]] for its in found.units]
    codec = recipe.program.keywords["activation_codec"]
    sizes = [found.samples * activation_bytes(each) for each in outputs]
    return [sent_bytes(codec, size) for size in sizes[:-1]] + sizes[-1:]  # an evaluation sends the last as it is


def _find_tied_parameters(training: DividedTraining, found: Division, exact: bool) -> list[Tie]:
    """Return the tied parameters that two different model parts share."""
    part_of = {unit: part for part, its in enumerate(found.units) for unit in its}
    shapes, ties = {name.removeprefix("model."): shape for name, shape, _ in training.layout.places}, []
    for alias, name in training.tied.items():
        late, early = part_of[training.unit_of[alias]], part_of[training.unit_of[name]]
        if late != early:
            ties.append(Tie(late, early, shapes[name].numel() * training.layout.dtype.itemsize, exact))
    return ties


def _replica_exchange_cost(recipe: Recipe, size: int, copies: int, parameters: int) -> tuple[float, float]:
    """Return the seconds and bytes that the replicas of a stage need to exchange one update."""
    if copies == 1 or not parameters:
        return 0.0, 0.0
    exchange = recipe.exchange
    cost = message_cost(exchange, 4.0 * parameters, copies)
    links = EqualLinks(copies, *equal_links(recipe.cluster, size), recipe.cluster.transport == "gloo")
    coding = processor_seconds(exchange, parameters, recipe.cluster, copies)
    if not exchange.uses_all_reduce:
        return coding + links.all_gather(cost), copies * (copies - 1) * cost.sent
    taken = [links.all_reduce(collective_name(recipe), exchange.collective, count) for count in cost.messages]
    return coding + sum(seconds or 0.0 for seconds in taken), 2 * (copies - 1) * cost.sent


def _single_replica_cluster(cluster: Cluster, ranks: Sequence[Sequence[int]]) -> Cluster:
    """Return a cluster with one machine per stage, whose links are as slow as the stage's slowest replica."""
    nodes = [
        Exceptional(
            ranks=(stage,),
            uplink=min(cluster.machine_value(rank, "uplink") for rank in its),
            downlink=min(cluster.machine_value(rank, "downlink") for rank in its),
            latency=max(cluster.machine_value(rank, "latency") for rank in its),
        )
        for stage, its in enumerate(ranks)
    ]
    return Cluster(seconds_per_sample=1.0, transport=cluster.transport, node=tuple(nodes))
