"""Builds the objects that a recipe's tables describe: task, exchange, optimizer, adversary."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from quorate.core import registry
from quorate.core.cluster import Cluster
from quorate.core.errors import DataError, QuorateError, RecipeError
from quorate.core.global_generators import after_import
from quorate.core.program_traits import get_traits
from quorate.core.settings import (
    BufferSettings,
    EarlyStoppingSettings,
    PrivacySettings,
)
from quorate.exchange.adversary import Adversary
from quorate.exchange.aggregators import Aggregator, aggregator_name, configured_f, max_byzantine, runtime_arguments
from quorate.exchange.codecs import Codec
from quorate.exchange.codecs.common.properties import sends_unchanged
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.collectives import Collective, _get_setting
from quorate.exchange.exchange import Exchange
from quorate.exchange.sparse_collectives import SparseCollective
from quorate.exchange.sparse_collectives.gather import gather
from quorate.programs import Plan
from quorate.runs.recipe.partitions import divides_at_random
from quorate.tasks import Task
from quorate.tasks.common.properties import find_properties
from quorate.tasks.data import SKIP
from quorate.tasks.data_gate import get_gate, list_pretrained_models
from quorate.training.lr_schedules import Product
from quorate.training.optimizer import Optimizer, optimizer_class

if TYPE_CHECKING:
    from quorate.tasks.models.identity import BaseIdentity

TABLES = "quorate.runs.recipe.tables"

# The task


def load_task(
    task: Mapping[str, Any],
    program: Mapping[str, Any],
    folder: Path,
    data: Path | None,
    base: BaseIdentity | None = None,
) -> Any:
    """Load a task: a `Task`, or one of another workload.

    Args:
        task: the recipe's [task] table.
        program: the recipe's [program] table.
        folder: the folder in which files that the recipe names are looked up.
        data: the folder of data sets, if one was given.
        base: the base model with which the run began; None for a new run.

    Raises:
        QuorateError: if the task can't be loaded, or is of another kind than the program trains.
    """
    make = task_function(task, folder, data)
    is_stored = base is not None
    reads_images = find_properties(task["name"], folder).reads_images
    if base is not None and base.is_old and reads_images:
        make = partial(make, preprocessing="0.3")
    for name in list_pretrained_models(task, folder):
        from quorate.tasks.models.base_model import find_base_model

        place, base = find_base_model(name, folder, base, takes_images=reads_images)
        make = partial(make, model=place)
    try:
        with after_import(make.func):
            made: Any = make()
    except QuorateError:
        raise
    except (Exception, SystemExit) as error:
        failed = registry.failure(f"task `{task['name']}` failed", error)
        if make.keywords.get("data", "") is None and isinstance(error, TypeError | AttributeError):  # None / "file.csv"
            raise DataError(failed.problem, "give --data FOLDER or set QUORATE_DATA, if it reads files") from error
        raise failed from error
    if getattr(made, "workload", None) is None:
        raise RecipeError(f"task `{task['name']}` must return a quorate.tasks.Task, got {made!r}")
    require_kind(type(made), task, program, folder)
    if is_stored and reads_images and "pixel_range" in made.settled:
        raise DataError(
            "these images have more than 8 bits, unlike those with which the run began",
            "add their values of black and white to [task] of the run's recipe.toml, such as pixel_range = [0, 4095]",
        )
    if isinstance(made, Task) and base is not None:
        made = replace(made, base_model=base)
    if isinstance(made, Task) and WEIGHTS in task and WEIGHTS not in make.keywords:
        if (gate := get_gate()) is not None:  # safetensors opens files past the gate's audit hook
            gate.require_file(folder / task[WEIGHTS], task[WEIGHTS])
            gate.admit_file(folder / task[WEIGHTS])
        made = replace(made, weights=folder / task[WEIGHTS])
    skips = SKIP in task and SKIP not in make.keywords
    if isinstance(made, Task) and (skips or not (made.train.in_memory and made.test.in_memory)):
        from quorate.tasks.data import damaged

        made = damaged.apply_skip_setting(made, task[SKIP] if skips else False)
    if VALIDATION in task and VALIDATION not in make.keywords:
        from quorate.tasks.data.validation import evaluate_on_held_out

        made = evaluate_on_held_out(made, task[VALIDATION])
    return made


WEIGHTS, VALIDATION = "weights", "validation"
"""Settings of every task: the file of initial parameters, and the fraction of training data used for evaluation."""
VALIDATION_SHARE = "validation_share"
"""The setting of every task by which tuning replaces the test data; a task may have a `validation` of its own."""
COMMON_TASK_SETTINGS: dict[str, Any] = {
    WEIGHTS: str,
    SKIP: bool | dict[str, list[int]],
    VALIDATION: float,
    VALIDATION_SHARE: float,
}
"""The types of the settings of every task."""


def task_function(task: Mapping[str, Any], folder: Path, data: Path | None) -> Any:
    """Return a task's function with its settings filled in; see `load_task`.

    Raises:
        RecipeError: for an unknown setting, or one of the wrong type.
    """
    accepted = registry.settings(registry.find("task", task.get("name"), folder))
    given = {name: value for name, value in {"data": data, "recipe_folder": folder}.items() if name in accepted}
    for name, hint in COMMON_TASK_SETTINGS.items():
        if name in task and (name not in accepted or name == VALIDATION_SHARE):
            example = {WEIGHTS: '"model.safetensors"', SKIP: "true"}.get(name, "0.2")
            registry.convert_value(f"[task] `{name}`", hint, task[name], f"{name} = {example}")
            task = {key: value for key, value in task.items() if key != name}
    return partial(registry.build("task", task, given, folder))


def require_kind(kind: Any, task: Mapping[str, Any], program: Mapping[str, Any], folder: Path) -> None:
    """Reject a task of a different kind than the program trains, such as an embedding table for a dense program.

    Args:
        kind: the task's class; any other value means that it is not known yet.
        task: the recipe's [task] table.
        program: the recipe's [program] table.
        folder: the folder in which files that the recipe names are looked up.

    Raises:
        RecipeError: if they don't fit together.
    """
    trained = registry._get_hints(registry.find("program", program["name"], folder)).get("training")
    given, wanted = getattr(kind, "workload", None), getattr(trained, "trains", "")
    if given is None or given == wanted:
        return
    if given:
        raise RecipeError(
            f"task `{task['name']}` is {kind.called}, which program `{program['name']}` would replicate and send as a"
            " whole",
            f'name = "{kind.program}" in [program]',
        )
    raise RecipeError(
        f"program `{program['name']}` trains {trained.called}, but task `{task['name']}` is a"  # type: ignore[union-attr]
        " dense model",
        f'name = "{trained.task_name}" in [task]',  # type: ignore[union-attr]
    )


OPTIMIZER = '[optimizer]\nname = "sgd"\nlr = 0.1'


def _accepts_own_training(tables: Mapping[str, Any], folder: Path | None) -> bool:
    """Return whether the clients of a recipe's program can train with the task's own code."""
    program = registry.find("program", tables["program"].get("name"), folder)
    return get_traits(program).accepts_own_training


def leaves_training_to_task(tables: Mapping[str, Any], folder: Path | None = None) -> bool:
    """Return whether a recipe describes a federation whose clients train with the task's own code."""
    is_own = ":" in str(tables["task"].get("name"))
    return is_own and "optimizer" not in tables and _accepts_own_training(tables, folder)


def require_matching_task(task: Any, tables: Mapping[str, Any], folder: Path | None = None) -> None:
    """Reject a loaded task whose way of training, with its own code or with [optimizer], contradicts the recipe.

    Raises:
        RecipeError: With what to change in the recipe.
    """
    name = tables["task"]["name"]
    program = tables["program"]["name"]
    if not (isinstance(task, Task) and task.trains_itself):
        if leaves_training_to_task(tables, folder):
            raise RecipeError(f"program `{program}` needs an [optimizer]", OPTIMIZER)
    elif not _accepts_own_training(tables, folder):
        raise RecipeError(
            f"task `{name}` trains with its own code, in rounds, but `{program}` needs single gradients",
            'name = "federated" in [program]; or call `quorate.distributed` in your own loop',
        )
    elif "optimizer" in tables:
        raise RecipeError(
            f"task `{name}` trains with its own code, which would ignore [optimizer]",
            "leave out [optimizer]; in Python, give `optimizer=None`",
        )


def describe_parties(task: Mapping[str, Any], folder: Path) -> Mapping[str, str] | None:
    """Return a description of each party's data, by party name; None if unknown before the task is loaded.

    Raises:
        RecipeError: if a setting is wrong.
    """
    part = registry.find("task", task.get("name"), folder)
    if hasattr(part, "parties"):
        return part.parties(**task_function(task, folder, None).keywords)  # type: ignore[no-any-return]
    return None if ":" in task["name"] else {}


def require_parties(task: Mapping[str, Any], folder: Path, size: int) -> None:
    """Reject a task that does not have exactly one party per worker.

    Raises:
        RecipeError: with the right number.
    """
    parties = describe_parties(task, folder)
    if parties is not None and not parties:
        raise RecipeError(
            f"the columns of task `{task['name']}` can't be split among several parties",
            'name = "vertical_table" in [task]',
        )
    if parties is not None and len(parties) != size:
        raise RecipeError(
            f"the task has {len(parties)} parties ({', '.join(parties)}), but the run has {size} workers",
            f"workers = {len(parties)}",
        )


def require_possible_rules(buffers: BufferSettings, stopping: EarlyStoppingSettings, program: str, plan: Plan) -> None:
    """Reject settings of [buffers] and [early_stopping] that the program does not support.

    Raises:
        RecipeError: with a supported setting as the hint.
    """
    if buffers.name == "local" and not plan.federated:
        raise RecipeError(
            f"[buffers] `local` is for clients of a federation; the workers of `{program}` end with one model",
            'name = "average" in [buffers]',
        )
    if buffers.name == "first" and not plan.syncs_buffers_each_step:
        raise RecipeError(
            f"[buffers] `first` needs workers with equal parameters in each step, unlike those of `{program}`",
            'name = "average" in [buffers]',
        )
    if stopping.metric is not None and plan.federated and not plan.synchronous_rounds:
        raise RecipeError(f"[early_stopping] is not possible with `{program}`", 'name = "federated" in [program]')
    if stopping.metric is not None and (plan.by_columns or plan.divided or plan.by_rows):
        raise RecipeError(
            f"[early_stopping] keeps the best parameters of rank 0, but `{program}` holds part of the model on other"
            " ranks",
            "leave out [early_stopping]",
        )


def require_unfreezing(program: str, plan: Plan) -> None:
    """Refuse [unfreeze] for programs whose workers have no common steps.

    Raises:
        RecipeError: with a hint on how to get the same effect with two runs.
    """
    if plan.federated or plan.by_rows:
        why = "clients of a federation train in rounds" if plan.federated else "it trains one table"
        raise RecipeError(
            f"`{program}` can't unfreeze layers at a step, because {why}",
            'two runs: one with `requires_grad_(False)` in the model, then one with `weights = "runs/..."` in [task]',
        )


# The exchange


def build_exchange(
    tables: Mapping[str, Any],
    folder: Path,
    adversary: Adversary | None = None,
    privacy: PrivacySettings | None = None,
    cluster: Cluster | None = None,
) -> Exchange:
    """Build the `Exchange` that encodes, transmits and aggregates updates, from a recipe's tables.

    Args:
        tables: the recipe's component tables.
        folder: the folder in which files that the recipe names are looked up.
        adversary: the adversary that forges the updates of some workers.
        privacy: the recipe's privacy settings.
        cluster: the cluster, for a collective that depends on the links.

    Raises:
        RecipeError: if the parts can't work together.
    """
    aggregator = build_aggregator(tables, folder)
    depends = "cluster" in getattr(registry.find("collective", tables["collective"].get("name"), folder), "given", ())
    given = {"cluster": cluster} if depends else {}
    collective: Collective = registry.build("collective", tables["collective"], given, folder)
    sparse: SparseCollective = registry.build("sparse_collective", tables["sparse_collective"], folder=folder)
    protects = privacy is not None and privacy != PrivacySettings()
    protected = registry.load_component(TABLES, "privacy")(folder, privacy) if protects else None
    codec = build_codec_chain("codec", tables["codec"], folder)
    return Exchange(codec, aggregator, collective, sparse, adversary=adversary, privacy=protected)


def _require_closed_ranks(collective: Collective, size: int, trainers: int) -> None:
    """Refuse ranks that a collective lists as accepting no connections, if they can't be such ranks."""
    for rank in _get_setting(collective, "closed", ()):
        if rank == 0:
            raise RecipeError(
                "`closed` in [collective] names rank 0, to which all other workers connect",
                "give rank 0 to a machine that accepts connections",
            )
        if not 0 < rank < size:
            raise RecipeError(
                f"`closed` in [collective] names rank {rank}, but the {size} workers have the ranks 0 to {size - 1}",
                f"leave {rank} out of `closed`",
            )
        if rank >= trainers:
            raise RecipeError(
                f"`closed` in [collective] names rank {rank}, which computes no gradients and so would have no work",
                f"give closed machines ranks below {trainers}",
            )


def select_library(privacy: PrivacySettings, library: str | None) -> PrivacySettings:
    """Return the privacy settings with a stored run's homomorphic encryption library, unless they name one already."""
    given = privacy.secure_aggregation
    table = dict(given) if isinstance(given, Mapping) else {"name": given}
    if library is None or table.get("name") != "homomorphic" or table.get("library") or table.get("python"):
        return privacy
    return privacy.model_copy(update={"secure_aggregation": table | {"library": library}})


def build_aggregator(tables: Mapping[str, Any], folder: Path) -> Aggregator:
    """Build a recipe's aggregator, preceded by its pre-aggregators if it has any."""
    aggregator: Aggregator = _build_aggregation_component("aggregator", tables["aggregator"], folder)
    before = tuple(
        _build_aggregation_component("pre_aggregator", each, folder) for each in tables.get("pre_aggregator", ())
    )
    if not before:
        return aggregator
    from quorate.exchange.aggregation import PreAggregatedRule

    return PreAggregatedRule(before, aggregator)


def _build_aggregation_component(kind: str, table: Mapping[str, Any], folder: Path) -> Any:
    """Build an aggregator or pre-aggregator from its table, leaving its runtime arguments unset."""
    part = registry.find(kind, table.get("name"), folder)
    return registry.build(kind, table, dict.fromkeys(runtime_arguments(part)), folder)


def build_codec_chain(kind: str, tables: Sequence[Mapping[str, Any]], folder: Path) -> Codec:
    """Build a chain of codecs, [[codec]] or [[downlink]].

    A codec that wraps another one, such as `error_feedback`, wraps all that follow it.
    """
    codecs: list[Codec] = []
    for table in reversed(tables):
        if table.get("name") in registry.UNNAMED:
            raise RecipeError(f"`{table['name']}` can't be named in a recipe", registry.UNNAMED[table["name"]])
        if "codec" not in registry.settings(registry.find(kind, table.get("name"), folder)):
            codecs.insert(0, registry.build(kind, table, folder=folder))
        elif codecs:
            codecs = [registry.build(kind, table, {"codec": _chain_codecs(codecs)}, folder)]
        else:
            raise RecipeError(
                f"`{table['name']}` wraps the codecs that follow it, but there are none",
                f'put [[{kind}]] name = "{table["name"]}" first, and e.g. name = "top_k" after it',
            )
    return _chain_codecs(codecs)


def _chain_codecs(codecs: Sequence[Codec]) -> Codec:
    """Combine codecs into one; no codec, or one that changes nothing, gives the identity."""
    if len(codecs) > 1:
        from quorate.exchange.codecs.chain import Chain

        return Chain(tuple(codecs))
    if not codecs:
        return Identity()
    if not isinstance(codecs[0], Identity) and sends_unchanged(codecs[0]):
        return Identity()
    return codecs[0]


def require_collective_communication(exchange: Exchange, program: str) -> None:
    """Refuse an exchange that needs collectives of all workers, for a program that has none.

    Raises:
        RecipeError: naming the program.
    """
    if exchange.runs_own_collective:
        raise RecipeError(
            f"{exchange.codec} needs collectives of all workers, and `{program}` has none",
            'name = "local_sgd" in [program], or another codec',
        )
    if exchange.sparse_collective is not gather:
        raise RecipeError(
            f"`{program}` has no collective of all workers, so it has no use for a sparse one",
            "leave out [sparse_collective]",
        )


# The optimizer


def build_optimizer(table: Mapping[str, Any], folder: Path | None = None) -> Optimizer:
    """Build the optimizer that a recipe's [optimizer] table describes."""
    if not isinstance(table.get("name"), str):
        raise RecipeError("[optimizer] needs `name`, a class of torch.optim", 'name = "sgd"')
    settings = {key: value for key, value in table.items() if key != "name"}
    clip = registry.convert_value(
        "[optimizer] `clip_norm`", float | None, settings.pop("clip_norm", None), "clip_norm = 1.0"
    )
    if ":" in table["name"]:
        from quorate.training.own_optimizer import OwnOptimizer

        interval = registry.convert_value(
            "[optimizer] `scheduler_interval`", int, settings.pop("scheduler_interval", 1)
        )
        make = registry.find("optimizer", table["name"], folder)
        return OwnOptimizer(table["name"], settings, clip, make, interval)
    optimizer = optimizer_class(table["name"])
    hints = registry._get_hints(optimizer.__init__) if optimizer else {}
    for key, value in table.items():
        if key in hints:
            registry.convert_value(f"[optimizer] `{key}`", hints[key], value)
    return Optimizer(table["name"], settings, clip)


def build_component(kind: str, table: Any, folder: Path) -> Any:
    """Build a component that a program takes as an argument, from its recipe table."""
    if kind == "optimizer":
        return build_optimizer(table, folder)
    if kind in ("downlink", "activation_codec", "site_codec"):
        return build_codec_chain(kind, table, folder)
    if isinstance(table, list):  # learning rates
        return Product(tuple(registry.build(kind, each, folder=folder) for each in table))
    return registry.build(kind, table, folder=folder)


def require_replicable(
    tables: Mapping[str, Any], adversary: Adversary | None, epochs: int | None, folder: Path | None = None
) -> None:
    """Reject settings that need partitioned training data, for a program whose clients each have all the data.

    Raises:
        RecipeError: with what to write instead.
    """
    name, partition = tables["program"]["name"], tables["partition"]["name"]
    if not divides_at_random(tables, folder):
        raise RecipeError(
            f"program `{name}` can't use [partition] `{partition}`: each client has all training data",
            "leave out [partition]",
        )
    if adversary is not None and adversary.poisons:
        raise RecipeError(
            f"`{tables['attack']['name']}` poisons the data of single workers, but clients of `{name}` share theirs",
            '[attack]\nname = "sign_flip"\n\n[adversary]\nknowledge = "own"',
        )
    if epochs is not None:
        raise RecipeError(f"program `{name}` counts steps, not epochs", "steps = 300 in [program]")


def require_within_tolerance(aggregator: Aggregator, n: int) -> None:
    """Refuse an aggregator whose f is larger than its theorem allows for n updates.

    Raises:
        RecipeError: naming the largest f.
    """
    f, most = configured_f(aggregator), max_byzantine(aggregator, n)
    if f > most:
        raise RecipeError(
            f"{aggregator_name(aggregator)} tolerates at most {most} Byzantine updates of {n}, not f = {f}",
            f"f = {most}",
        )
