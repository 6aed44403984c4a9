"""Compares a forecast with the memory that machines have, and says which settings would help."""

from __future__ import annotations

from collections.abc import Iterator
from math import ceil, prod
from typing import Any

import torch
from torch import Tensor

from quorate.core import limits, units
from quorate.core.cluster import values_by_machine
from quorate.core.program_traits import get_traits
from quorate.core.warning_kinds import Expense, WarningText
from quorate.runs.memory import estimates
from quorate.runs.memory.estimates import Estimate, MemoryForecast
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.workload import workload_for_recipe
from quorate.training.call_mode import find_tensors
from quorate.training.metrics.evaluation import MOST_SAMPLES
from quorate.training.model_size import count_weights
from quorate.training.prepared import PreparedTask
from quorate.training.training import Training

_MOST_HINTS, _MOST_PROCESSES = 4, 8
_WORTH = 0.1  # the share of the memory that a setting must save to be named
_SHOWN = 0.02  # the share of the memory from which a part is named
_COMMON_COPIES, _WORKER_COPIES = 10, 8  # more copies of the trained parameters than any ready program holds
_PER_OUTPUT = 16  # bytes that a pass keeps for each input and output of a matrix, at each position
_PER_PAIR = 16  # bytes for each pair of positions and each matrix: attention that keeps its weights


def find_shortages(recipe: Recipe, found: MemoryForecast, where: str, device: str = "cpu") -> list[WarningText]:
    """Return a warning for each memory limit, of the machine or its GPU, that a run would exceed.

    Args:
        where: What runs on this machine: "simulation", "one_machine" for all real processes, or one of the roles.
        device: The device on which the model is trained.
    """
    estimate = {"simulation": found.simulation, "one_machine": found.one_machine, **found.roles}[where]
    subject = {
        "simulation": "the simulation",
        "one_machine": f"with --workers {recipe.workers}, all processes together",
    }.get(where, f"this {where}")
    needs: list[tuple[str, Estimate, float, str]] = [
        (subject, estimate, limits.machine_memory(), "this machine allows")
    ]
    if where != "server" and (on_gpu := measure_gpu(device)) is not None:
        is_federated = "client" in found.roles
        # Each real worker has a GPU of its own. Of a federation, only the model and its local steps are on the GPU.
        one = found.trainer if where == "one_machine" or is_federated else estimate
        if is_federated and where == "one_machine":  # the clients share one
            one = Estimate({name: size * one.processes for name, size in one.parts.items()})
        moved = (
            (estimates.ACTIVATIONS, estimates.EVALUATION) if is_federated else _without_python_and_data(estimate).parts
        )
        on_host = {name: size for name, size in estimate.parts.items() if name not in moved}
        needs = [
            (subject, Estimate(on_host), limits.machine_memory(), "this machine allows"),
            ("the training", _without_python_and_data(one), on_gpu, "the GPU has"),
        ]
    return [
        _describe_shortage(recipe, found, f"{who} would take", needed, available, f"{owner} {{}}", where)
        for who, needed, available, owner in needs
        if needed.total > available
    ]


def list_shortages(recipe: Recipe, found: MemoryForecast) -> list[WarningText]:
    """Return the memory warnings of `quorate check`: for a local simulation or else real processes, and for [cluster].

    Nobody starts more than a few real processes on one machine, so there is no such warning for many workers.
    """
    device = recipe.processes.device
    here = find_shortages(recipe, found, "simulation", device)
    if not here and recipe.workers <= _MOST_PROCESSES:
        here = find_shortages(recipe, found, "one_machine", device)
    return here + _find_cluster_shortage(recipe, found)


def find_smallest_machine(recipe: Recipe) -> tuple[float, int] | None:
    """Return the memory and rank of the [cluster] machine with the least memory; None if none specifies it."""
    sizes = enumerate(values_by_machine(recipe.cluster, recipe.workers, "memory"))
    return min(((size, rank) for rank, size in sizes if size is not None), default=None)


def _find_cluster_shortage(recipe: Recipe, found: MemoryForecast) -> list[WarningText]:
    """Return a warning if the training does not fit into a machine of [cluster]."""
    smallest, needed = find_smallest_machine(recipe), _without_python_and_data(found.trainer)
    is_cut_to_fit = recipe.plan(recipe.workers).pipelined  # each stage for its own machine
    if smallest is None or needed.total <= smallest[0] or is_cut_to_fit:
        return []
    available, rank = smallest
    subject = f"the training of a {'client' if 'client' in found.roles else 'worker'} would take"
    return [_describe_shortage(recipe, found, subject, needed, available, f"rank {rank} of [cluster] has {{}}", "")]


def warn_of_shortage(
    recipe: Recipe, size: int, training: PreparedTask, where: str, device: str = "cpu"
) -> list[WarningText]:
    """Return the warnings of `find_shortages` for a run that is about to begin; trace only if memory may be short."""
    if not isinstance(training, Training):
        return []
    copies = 1 if where in ("worker", "client", "server") else size
    try:
        bound = _bound_memory(recipe, training, copies, copies + 1 if where == "one_machine" else 1)
        if bound <= min(limits.machine_memory(), measure_gpu(device) or bound):
            return []
        found = workload_for_recipe(recipe, size).forecast_memory(recipe, size, training)
        return [] if found is None else find_shortages(recipe, found, where, device)
    except Exception:  # of the user's data or recipe; the run raises it again, at its place
        return []


def measure_gpu(device: str) -> float | None:
    """Return the bytes of a GPU's memory; None for the CPU, and for a GPU that shares the machine's or is not here."""
    if not device.startswith(("cuda", "auto")) or not torch.cuda.is_available():
        return None
    return float(torch.cuda.get_device_properties(torch.device(device if ":" in device else "cuda:0")).total_memory)


def describe_forecast(found: MemoryForecast, details: bool = False) -> list[tuple[str, str]]:
    """Return the (label, text) lines of `quorate check` on a memory forecast.

    Args:
        details: Whether to list the parts of real processes, too, and the assumptions.
    """
    least = "at least " if found.omissions else ""
    lines = [("memory", f"{least}{units.size(found.simulation.total)} simulated: {_list_parts(found.simulation)}")]
    roles = {name: each for name, each in found.roles.items() if name != "launcher"}
    each = ", ".join(f"{units.size(each.total)} a {name}" for name, each in roles.items())
    lines.append(("", f"real processes: {least}{each}; {units.size(found.one_machine.total)} on one machine"))
    if details:
        lines += [("", f"a {name}: {_list_parts(each)}") for name, each in roles.items()]
    lines += [("", f"assumed: {each}") for each in found.assumptions]
    return lines + [("", each) for each in found.omissions]


def _without_python_and_data(estimate: Estimate) -> Estimate:
    """Return the memory estimate without the parts for the Python process and the dataset."""
    return Estimate(
        {name: size for name, size in estimate.parts.items() if name not in (estimates.PYTHON, estimates.DATA)}
    )


def _list_parts(estimate: Estimate) -> str:
    """Format the parts of an estimate that take at least 2% of its total, largest first."""
    parts = sorted(estimate.parts.items(), key=lambda part: -part[1])
    return ", ".join(f"{name} {units.size(size)}" for name, size in parts if size >= _SHOWN * estimate.total)


def _describe_shortage(
    recipe: Recipe, found: MemoryForecast, subject: str, needed: Estimate, available: float, limit: str, where: str
) -> Expense:
    """Build the warning that a run needs more memory than is available, with hints on settings that save memory."""
    amount = f"{'at least' if found.omissions else 'about'} {units.size(needed.total)} of memory"
    savings = sorted(_list_savings(recipe, found, needed, needed.total - available, where), reverse=True)
    hints = [text for saved, text in savings if saved >= _WORTH * needed.total][:_MOST_HINTS]
    text = f"{subject} {amount} ({_list_parts(needed)}), and {limit.format(units.size(available))}"
    return Expense(f"{text}\nhint: {'; or '.join([*hints, 'a machine with more memory'])}")


def _list_savings(
    recipe: Recipe, found: MemoryForecast, needed: Estimate, excess: float, where: str
) -> Iterator[tuple[float, str]]:
    """Yield (approximate bytes saved, hint) for each memory-saving setting that applies to the recipe."""
    parts, task, program = dict(needed.parts), recipe.tables["task"], recipe.tables["program"]
    activations, state = parts.get(estimates.ACTIVATIONS, 0.0), parts.get(estimates.OPTIMIZER, 0.0)
    of_trained = (
        sum(parts.get(each, 0.0) for each in (estimates.TRAINED, estimates.CODEC, estimates.COPIES, estimates.CLIENTS))
        + state
    )
    batch, now = program.get("batch", 32), recipe.gradients.accumulate
    if activations and (batch == "full" or batch > now):
        factor = 2 ** ceil(activations / max(activations - excess, activations / 8) - 1).bit_length()
        count = now * factor if batch == "full" else min(batch, now * factor)
        yield activations * (1 - now / count), f"accumulate = {count} in [training]"
    if not recipe.gradients.checkpoint_activations:
        yield activations * 0.6, "checkpoint_activations = true in [training]"
    if recipe.task_properties.generates_text:
        yield (activations + parts.get(estimates.EVALUATION, 0.0)) / 2, "a smaller `length` in [task]"
        if task.get("model") == recipe.task_properties.untrained_model:
            yield of_trained / 2, "smaller `layers` and `width` in [task]"
        elif not task.get("lora"):
            yield of_trained - parts.get(estimates.TRAINED, 0.0), "[task.lora], which trains adapters only"
        elif task.get("quantize", "none") == "none":
            yield parts.get(estimates.FROZEN, 0.0) * 0.7, 'quantize = "nf4" in [task]'
    yield state, 'name = "sgd" without momentum in [optimizer]'
    yield parts.get(estimates.CODEC, 0.0), "a [codec] without `error_feedback`"
    yield parts.get(estimates.DATA, 0.0), "a data set that reads its samples one by one"
    if recipe.workers > 1 and where in ("simulation", "one_machine"):
        fewer = "a smaller `cohort` in [program]" if where == "simulation" and "cohort" in program else "fewer workers"
        yield needed.total - found.trainer.total, fewer
    if where == "one_machine":
        yield needed.total - found.simulation.total, f"--simulate {recipe.workers} in place of --workers"
    elif recipe.workers > 1 and where != "simulation" and get_traits(recipe.program).equal_replicas:
        yield of_trained * (1 - 1 / recipe.workers), 'name = "sharded_sgd" with shards = "parameters" in [program]'


def _bound_memory(recipe: Recipe, training: Training, workers: int, processes: int) -> float:
    """Return a cheap upper bound on the bytes that usual models need, from the shapes of parameters and one sample."""
    task, model = training.task, training.gradient.objective.model
    weights = count_weights(model, task.unfreeze)
    positions = task.tokens or _count_positions(training)
    matrices = [each.shape for each in model.parameters() if each.dim() > 1]
    widths = [shape[0] + shape[1] for shape in matrices]
    has_attention = task.tokens or any("attention" in type(each).__name__.lower() for each in model.modules())
    pairs = _PER_PAIR * min(positions, task.tokens or 1024) ** 2 * bool(has_attention)
    in_training = estimates.count_samples(recipe, task, training.size) * (
        _PER_OUTPUT * positions * sum(widths) + pairs * len(widths)
    )
    at_once = model.count_at_once(task.tokens) if hasattr(model, "count_at_once") else MOST_SAMPLES  # type: ignore[operator]
    in_evaluation = min(len(task.test), at_once) * (_PER_OUTPUT * positions * max(widths, default=0) + pairs)
    each = sum(estimates.count_fixed(task).values()) + weights.frozen + _COMMON_COPIES * weights.trained
    return float(processes * (each + in_training + in_evaluation) + _WORKER_COPIES * workers * weights.trained)


def _count_positions(training: Training) -> int:
    """Return the number of positions in a sample at which a layer may be applied: its tokens or its pixels."""
    data = training.task.train
    if not len(data):
        return 1
    if data._is_ragged:
        from quorate.tasks.data.token_rows import TokenRows  # which only texts need

        assert isinstance(data, TokenRows)
        return data.width
    x: Any = data.x[:1] if data.in_memory else data.take(torch.arange(1), training.rand, ("trial",))[0]

    def count(each: Tensor) -> int:
        """Return the number of tokens or pixels per sample of one input tensor."""
        shape = each.shape[1:]
        if not each.is_floating_point():
            return prod(shape)
        return prod(shape) // max(1, min(shape)) if len(shape) > 1 else 1

    return max(map(count, find_tensors(x)), default=1)
