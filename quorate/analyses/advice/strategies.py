"""Lists candidate strategies for a recipe: other programs, periods, collectives and codecs, and fewer machines.

All strategies keep the recipe's model, data, optimizer and batch size. A strategy that fails recipe validation stays in
the list, with the reason.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from quorate.core.cluster import Cluster
from quorate.core.errors import QuorateError, RecipeError
from quorate.core.mesh import Mesh
from quorate.core.prng import Rand
from quorate.programs.auto_choice.ways import step_overhead
from quorate.runs.recipe.partitions import divides_at_random
from quorate.runs.recipe.recipe import Recipe, resolve
from quorate.runs.recipe.recipe_tables import Tables, cluster_table, minimal_tables, with_program
from quorate.runs.recipe.slow_machines import cluster_without, fastest, slowest
from quorate.runs.recipe.tables.machines import mean_speeds

AS_IT_IS = "the recipe as it is"
_INT8, _BF16 = {"name": "int8"}, [{"name": "bf16"}]
_FEEDBACK = {"name": "error_feedback"}
_BY_LINKS = {"name": "load_balanced"}
_PERIODS = (4, 8, 16, 32)
_CLEARLY = 1.1  # times as slow as the fastest machine, above which load balancing is tried
_RATIO = 0.01  # of entries that a sparsifier sends
_OUTER = {"name": "momentum", "lr": 0.7, "momentum": 0.9, "nesterov": True}


@dataclass(frozen=True)
class Strategy:
    """One way to distribute the training of a recipe's task.

    Args:
        name: human-readable description.
        recipe: the resolved recipe; None if the strategy was rejected.
        tables: the recipe's TOML tables.
        alike: group key; strategies with the same key make the same progress per step, so the cheapest step wins.
        steps: expected number of steps relative to synchronous SGD; a guess that only orders the simulations.
        refused: reason why the strategy can't run, or "".
        left_out: ranks of the excluded machines.
    """

    name: str
    recipe: Recipe | None
    tables: Tables
    alike: str
    steps: float = 1.0
    refused: str = ""
    left_out: tuple[int, ...] = ()


def require_replaceable(recipe: Recipe) -> None:
    """Validate that other strategies can replace the recipe's program, and be compared on its cluster.

    Raises:
        RecipeError: if the program does more than train, there is only one worker, machines join or leave, or the
            compute time is "measured".
    """
    name = recipe.tables["program"]["name"]
    plan = recipe.plan(recipe.workers)
    if plan.federated or not plan.replaceable:
        raise RecipeError(
            f"`{name}` can't be replaced by other strategies: it also determines privacy or verification",
            "`quorate compare` with recipes of your own",
        )
    if recipe.workers < 2:
        raise RecipeError("comparing strategies needs at least 2 workers", "--workers 8")
    if any(event.kind not in ("pause", "slow") for event in recipe.cluster.event):
        raise RecipeError(
            "strategies can't be compared on a cluster whose machines join or leave", "leave out [[cluster.event]]"
        )
    measured = [
        rank for rank in range(recipe.workers) if recipe.cluster.machine_value(rank, "seconds_per_sample") == "measured"
    ]
    if measured:
        raise RecipeError(
            'the compute time must be a fixed value, not "measured"', 'seconds_per_sample = "1 ms" in [cluster]'
        )


def list_strategies(recipe: Recipe, leave_out: bool = True) -> list[Strategy]:
    """Return all strategies to compare, starting with the unchanged recipe.

    Args:
        leave_out: whether to include strategies that exclude the slowest machines and give their data to the rest.
    """
    tables = minimal_tables(recipe)
    found = [_resolve_strategy(each, recipe) for each in _generate_variants(recipe, tables)]
    if leave_out and _data_may_move(recipe):
        for ranks in slowest(recipe.cluster, recipe.workers, Rand(recipe.seed)):
            found += [_resolve_strategy(each, recipe) for each in _strategies_without_ranks(recipe, tables, ranks)]
    whole = recipe.to_toml()
    others = [each for each in found if each.recipe is None or each.recipe.to_toml() != whole]
    return [Strategy(AS_IT_IS, recipe, tables, AS_IT_IS), *others]


def single_machine_strategy(recipe: Recipe) -> Strategy | None:
    """Return the strategy of training only on the fastest machine; None if the data can't be moved there."""
    if not _data_may_move(recipe):
        return None
    rank, size = fastest(recipe.cluster, recipe.workers, Rand(recipe.seed)), recipe.workers
    cluster = cluster_without(recipe.cluster, size, [each for each in range(size) if each != rank], Rand(recipe.seed))
    program = {**_shared_program_settings(recipe), "name": "synchronous_sgd"}
    tables = with_program({**minimal_tables(recipe), **_cluster_tables(cluster, 1)}, program)
    return _resolve_strategy(Strategy(f"rank {rank} alone", None, tables, "alone"), recipe)


def _data_may_move(recipe: Recipe) -> bool:
    """Return whether data may be redistributed: the partition is IID, with no attack and no cluster event."""
    return (
        divides_at_random(recipe.tables, recipe.folder) and "attack" not in recipe.tables and not recipe.cluster.event
    )


def _cluster_tables(cluster: Cluster, size: int) -> Tables:
    """Return the recipe entries `workers` and `cluster` for a cluster of `size` machines."""
    return {"workers": size, "cluster": cluster_table(cluster)}


def _resolve_strategy(strategy: Strategy, recipe: Recipe) -> Strategy:
    """Return the strategy with its tables resolved to a recipe, or with the validation error in `refused`."""
    try:
        return replace(strategy, recipe=resolve(strategy.tables, recipe.name, recipe.folder))
    except QuorateError as error:
        return replace(strategy, refused=error.problem)


def _generate_variants(recipe: Recipe, tables: Tables) -> Iterator[Strategy]:
    """Yield every strategy that uses all machines, with its recipe not yet resolved."""
    size, common = recipe.workers, _shared_program_settings(recipe)
    unequal, speeds = _has_unequal_links(recipe.cluster, size), mean_speeds(recipe.cluster, size, Rand(recipe.seed))
    balanced = {"load_balancing": True} if max(speeds) > _CLEARLY * min(speeds) else {}

    def make_strategy(name: str, alike: str, steps: float, program: Mapping[str, Any], **more: Any) -> Strategy:
        """Build a strategy from the base tables, the given program settings and further tables."""
        return Strategy(name, None, with_program(tables, {**common, **program}, **more), alike, steps)

    sync = {"name": "synchronous_sgd"}
    collectives = ["backend", "tree", "halving_doubling", "direct", *(["load_balanced"] if unequal else [])]
    for name in collectives:
        how = "" if name == "backend" else f", {name}"
        yield make_strategy(f"synchronous_sgd{how}", "exact", 1.0, sync, collective={"name": name})
    for name in ("backend", *(["load_balanced"] if unequal else [])):
        how = "" if name == "backend" else f", {name}"
        yield make_strategy(f"synchronous_sgd{how}, bf16", "bf16", 1.0, sync, codec=_BF16, collective={"name": name})
    if balanced:
        yield make_strategy("synchronous_sgd, load balancing", "exact", 1.0, {**sync, **balanced})
        yield make_strategy("synchronous_sgd, load balancing, bf16", "bf16", 1.0, {**sync, **balanced}, codec=_BF16)
    yield make_strategy("synchronous_sgd, int8", "int8", 1.0, sync, codec=[_FEEDBACK, _INT8])
    yield make_strategy(
        "synchronous_sgd, power_sgd", "power_sgd", step_overhead("power_sgd"), sync, codec=[{"name": "power_sgd"}]
    )
    sparse = make_strategy(f"synchronous_sgd, top_k {_RATIO:.0%}", "top_k", 1.6, sync)
    yield replace(sparse, tables=_with_top_k(sparse.tables))
    for tau in _PERIODS:
        period, local = {"name": "every", "tau": tau}, {"name": "local_sgd"}
        name, steps = f"local_sgd, every {tau} steps", step_overhead(period=tau)
        yield make_strategy(name, name, steps, local, period=period)
        yield make_strategy(f"{name}, bf16", f"{name}, bf16", steps, local, period=period, codec=_BF16)
        if balanced:
            yield make_strategy(f"{name}, load balancing", name, steps, {**local, **balanced}, period=period)
        if unequal:
            yield make_strategy(f"{name}, load_balanced", name, steps, local, period=period, collective=_BY_LINKS)
    for tau in _PERIODS[1:]:
        period, diloco = {"name": "every", "tau": tau}, {"name": "diloco", "overlap": tau // 4}
        name = f"diloco, every {tau} steps"
        yield make_strategy(name, name, 1.2 + 0.02 * tau, diloco, period=period, outer_optimizer=_OUTER)
    for graph in ("ring", "exponential"):
        yield make_strategy(f"gossip, {graph}", f"gossip {graph}", 1.3, {"name": "gossip"}, topology={"name": graph})
    changing = {"name": "one_peer_exponential"}
    yield make_strategy("push_sum, one_peer_exponential", "push_sum", 1.3, {"name": "push_sum"}, topology=changing)
    yield make_strategy("ad_psgd, ring", "ad_psgd", 1.4, {"name": "ad_psgd"}, topology={"name": "ring"})
    for tau in (4, 16):
        easgd = {"name": "easgd", "asynchronous": True}
        name = f"easgd, asynchronous, every {tau} steps"
        yield make_strategy(name, name, 2.0, easgd, period={"name": "every", "tau": tau})
    yield from _parameter_server_strategies(make_strategy, size)
    for shards in ("states", "parameters"):
        yield make_strategy(f"sharded_sgd, {shards}", "exact", 1.0, {"name": "sharded_sgd", "shards": shards})
    yield from _model_parallel_strategies(make_strategy, recipe)


def _shared_program_settings(recipe: Recipe) -> dict[str, Any]:
    """Return the settings shared by all programs: the number of steps and the batch size per worker."""
    batch = recipe.tables["program"].get("batch", 32)
    if recipe.plan(recipe.workers).pipelined:
        batch = max(1, batch * recipe.program.keywords["mesh"].shape(recipe.workers).data // recipe.workers)
    return {"steps": recipe.steps, "batch": batch}


def _has_unequal_links(cluster: Cluster, size: int) -> bool:
    return any(len({cluster.machine_value(rank, link) for rank in range(size)}) > 1 for link in ("uplink", "downlink"))


def _with_top_k(tables: Tables) -> Tables:
    """Return the tables with a `top_k` codec, and SGD momentum moved into `error_feedback` (momentum correction)."""
    optimizer = dict(tables["optimizer"])
    momentum = optimizer.pop("momentum", 0.0) if optimizer["name"] == "sgd" else 0.0
    corrected = {"momentum": momentum} if momentum else {}
    codecs = [{**_FEEDBACK, **corrected}, {"name": "top_k", "ratio": _RATIO}]
    return {**tables, "optimizer": optimizer, "codec": codecs}


def _parameter_server_strategies(made: Any, size: int) -> Iterator[Strategy]:
    """Yield the parameter server strategies, built with the factory function `made`."""
    server = {"name": "parameter_server"}
    several = min(4, size)
    yield made("parameter_server", "exact", 1.0, server)
    yield made(f"parameter_server, {several} servers", "exact", 1.0, {**server, "servers": several})
    yield made(
        "parameter_server, without the slowest gradient", "backup", 1.1, {**server, "servers": several, "backup": 1}
    )
    for staleness, what in ((3, "up to 3 steps apart"), (float("inf"), "asynchronous")):
        name = f"parameter_server, {several} servers, {what}"
        yield made(name, name, 1.6, {**server, "servers": several, "staleness": staleness})
        coded = {**server, "servers": several, "staleness": staleness}
        yield made(f"{name}, int8", f"{name}, int8", 1.6, coded, codec=[_FEEDBACK, _INT8])


def _model_parallel_strategies(made: Any, recipe: Recipe) -> Iterator[Strategy]:
    """Yield pipeline-parallel and tensor-parallel strategies that keep the global batch size."""
    size, batch = recipe.workers, _shared_program_settings(recipe)["batch"]
    if batch == "full":
        return
    for stages in sorted({2, 4, size}):
        if size % stages == 0:
            mesh, copies = {"stage": stages, "data": size // stages}, size // stages
            program = {"name": "pipeline", "batch": batch * stages, "micro_batches": "auto"}
            name = f"pipeline of {stages} stages" + (f", {copies} copies" if copies > 1 else "")
            yield made(name, name, 1.0, program, mesh=mesh)
    if size % 2 == 0:
        mesh = Mesh(within=2, data=size // 2, stage=1).model_dump(mode="json", exclude_defaults=True)
        program = {"name": "pipeline", "batch": batch * 2, "micro_batches": 1}
        yield made("layers divided among 2 workers", "within", 1.0, program, mesh={**mesh, "shares": "speed"})


def _strategies_without_ranks(recipe: Recipe, tables: Tables, ranks: Sequence[int]) -> Iterator[Strategy]:
    """Yield strategies that exclude the given ranks, and divide all data among the remaining machines."""
    left = recipe.workers - len(ranks)
    cluster = cluster_without(recipe.cluster, recipe.workers, ranks, Rand(recipe.seed))
    reduced = replace(recipe, workers=left, cluster=cluster)
    fewer = {**tables, **_cluster_tables(cluster, left)}
    which = f"without rank{'s' * (len(ranks) > 1)} {', '.join(map(str, ranks))}"
    for each in _generate_variants(reduced, fewer):
        if each.name in ("synchronous_sgd", "synchronous_sgd, bf16") or each.name.startswith("local_sgd"):
            more = (recipe.workers / left) ** 0.5
            yield replace(
                each,
                name=f"{each.name}, {which}",
                alike=f"{each.alike}, {which}",
                steps=each.steps * more,
                left_out=tuple(ranks),
            )
