"""The one path from a recipe to a run that is ready to start.

Every engine, every party of a federation, `quorate check`, proofs and the analyses call `prepare_run`. They differ only
in how they load the task, and in their `Role`. A rule that all runs need belongs here.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

from torch import Tensor

from quorate.core.errors import DataError, RecipeError
from quorate.core.log import Notice, Problem
from quorate.programs import require_trainable
from quorate.runs import run_folder
from quorate.runs.early_stopping import describe_selection, require_effect
from quorate.runs.loss_notes import describe_loss
from quorate.runs.preparation.setting_checks import find_idle, refuse_unused, try_own_program
from quorate.runs.recipe.evaluation_interval import settle_evaluation_interval
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.self_check import ANYWAY, AT_CLIENTS, Checked, Findings, run_self_check
from quorate.runs.special_parameters import check_parameters
from quorate.runs.validation import check_study
from quorate.runs.workload import workload_for_recipe
from quorate.tasks import Task
from quorate.tasks.data import readable
from quorate.training.prepared import PreparedTask
from quorate.training.training import Training

Topic = Literal["settings", "data", "effects", "loss", "model", "study", "self-check"]
Report = Callable[[Topic, str], None]
"""A callback that receives each note on the run with its topic; a note that is a `Problem` is a warning."""


@dataclass(frozen=True)
class Launcher:
    """The process that starts a run. It has the data of all ranks, and settles what the recipe leaves open.

    Args:
        simulated: Whether the run is a simulation.
        members: The initial number of training ranks if ranks may join and leave; otherwise None.
    """

    simulated: bool
    members: int | None = None


@dataclass(frozen=True)
class RemoteServer:
    """A server whose clients are on other machines. It lacks their data, and must keep the recipe that they have.

    Args:
        is_new: Whether the run begins. One that is resumed may have settings without an effect.
    """

    is_new: bool = True


@dataclass(frozen=True)
class RemoteClient:
    """A client of a server on another machine. It has its own data only, and must keep the server's recipe.

    Args:
        shard: (n,), the positions of the client's samples in the task's training data.
    """

    shard: Tensor


Role = Launcher | RemoteServer | RemoteClient


class PreparedRun(NamedTuple):
    """A run before its folder is created.

    Args:
        recipe: The recipe with steps instead of epochs, its open settings resolved, and the self-check's fallbacks.
        training: The task, loaded for that recipe.
        facts: Entries of `run.json`.
        findings: What the self-check has found.
    """

    recipe: Recipe
    training: PreparedTask
    facts: dict[str, Any]
    findings: Findings


def prepare_run(
    recipe: Recipe,
    size: int,
    load: Callable[[Recipe], PreparedTask],
    role: Role,
    report: Report = lambda topic, note: None,
    warn_of_memory: Callable[[Recipe, PreparedTask], None] = lambda recipe, training: None,
) -> PreparedRun:
    """Load a recipe's task, refuse what can't work, settle the open settings, and run the self-check.

    Args:
        size: The number of ranks.
        load: A function that loads the task. It is called again after a trial of a user's program, and if the
            self-check changes the recipe.
        role: The part that this process has in the run.
        warn_of_memory: A function that is called before the self-check, which may exhaust the memory.

    Raises:
        QuorateError: If the recipe can't be run.
    """
    _refuse_unused_settings(recipe, size, role)
    if isinstance(role, Launcher) and _checks_settings(recipe, role) and "weights" in recipe.tables["task"]:
        from quorate.runs.model.continuing import inherit_settings

        recipe = inherit_settings(recipe)
    with readable():
        training = load(recipe)
    _try_codecs(recipe)
    _require_possible(recipe, size, training, role)
    _check_repeatable_samples(recipe, size, training, role, report)
    _check_continuation(recipe, training, role, report)
    if isinstance(role, Launcher):
        _report_changing_epochs(recipe, role, report)
        recipe = recipe.with_steps(training, role.members)
        recipe = settle_evaluation_interval(recipe, training.task, role.members or training.size)
    if _checks_settings(recipe, role):
        require_effect(recipe)
    _report_notes(recipe, size, training, role, report)

    decisions: dict[str, Any] = {}
    if isinstance(role, Launcher):
        workload = workload_for_recipe(recipe, size)
        recipe = recipe.with_task(training.task.settled)
        recipe, decisions = workload.resolve_open_settings(recipe, size, training, simulated=role.simulated)

    warn_of_memory(recipe, training)
    is_tried = _check_idle_settings(recipe, size, training, role, report)
    if is_tried:
        del training  # before the next one takes its memory
        training = load(recipe)
    if _try_undeclared_program(recipe, size, training, role, report):
        del training
        training = load(recipe)
    checked = _compare_with_plain_loop(recipe, size, training, role)
    if checked.is_changed:
        del training  # before the next one takes its memory
        training = load(checked.recipe)
    if isinstance(role, Launcher) and _checks_settings(recipe, role) and recipe.self_check.enabled:
        workload_for_recipe(recipe, size)._try_later_batches(checked.recipe, training)
    checked.findings.log(lambda note: report("self-check", note))

    facts = _collect_facts(training, role) | checked.findings.as_facts() | decisions
    return PreparedRun(checked.recipe, training, facts, checked.findings)


def prepare_party(
    recipe: Recipe, training: PreparedTask, role: RemoteServer | RemoteClient, log: Callable[[str], None]
) -> dict[str, Any]:
    """Call `prepare_run` for a party of a federation that has loaded its task, and return entries of `run.json`."""
    return prepare_run(recipe, recipe.workers, lambda recipe: training, role, lambda topic, note: log(note)).facts


def _checks_settings(recipe: Recipe, role: Role) -> bool:
    """Return whether this process begins a new run; a stored one may have settings without an effect."""
    if isinstance(role, Launcher):
        return recipe.run_rules is None
    return isinstance(role, RemoteServer) and role.is_new


def _refuse_unused_settings(recipe: Recipe, size: int, role: Role) -> None:
    """Refuse a new run with a setting that its program can't use, or with which its exchange would go wrong."""
    if not _checks_settings(recipe, role):
        return
    members_change = isinstance(role, Launcher) and role.members is not None
    refuse_unused(recipe, size, members_change)
    if "attack" in recipe.tables:
        from quorate.runs.preparation.exchange_checks import require_effective_attack

        require_effective_attack(recipe, size)
    if "code" in recipe.tables or {"codec", "site_codec", "aggregator"} & set(recipe._changed_settings):
        from quorate.runs.preparation.exchange_checks import require_sound_exchange

        require_sound_exchange(recipe, size, members_change)


def _check_idle_settings(recipe: Recipe, size: int, training: PreparedTask, role: Role, report: Report) -> bool:
    """Report the settings that have no effect on a new run, and return whether the program was tried for that."""
    if not _checks_settings(recipe, role):
        return False
    idle = find_idle(recipe, size, training)
    for setting in idle:
        report("settings", Notice(setting.describe()))
    if isinstance(role, RemoteServer):  # a trial needs the data of all ranks
        return False
    return try_own_program(recipe, size, training, idle, lambda note: report("settings", note))


def _try_undeclared_program(recipe: Recipe, size: int, training: PreparedTask, role: Role, report: Report) -> bool:
    """Refuse a user's program without a `Plan` that has a mistake, and return whether it was simulated."""
    if not recipe._has_own_program or not recipe.self_check.enabled or hasattr(recipe.program.func, "plan"):
        return False
    if not isinstance(role, Launcher) or type(training) is not Training or not _checks_settings(recipe, role):
        return False
    from quorate.runs.preparation.program_trial import find_mistake, is_affordable

    if not is_affordable(size, training):
        report("settings", "the run is too large to try whether its program resumes correctly; check a smaller one")
        return False
    mistake = find_mistake(recipe, size, training)
    if mistake is not None:
        raise RecipeError(mistake.problem, f"{mistake.remedy}; {ANYWAY}")
    return True


def _try_codecs(recipe: Recipe) -> None:
    """Refuse common mistakes in the user's codecs."""
    if "codec" in recipe._changed_settings:
        from quorate.runs.preparation.codec_trial import try_own_codecs

        try_own_codecs(recipe.exchange, is_new=not recipe.rules.before_0_10, must_repeat=recipe.self_check.enabled)


def _require_possible(recipe: Recipe, size: int, training: PreparedTask, role: Role) -> None:
    """Refuse a recipe that does not fit the model or, as far as this process has them, the data."""
    if isinstance(role, Launcher):
        workload_for_recipe(recipe, size).require_possible(recipe, training)
    else:
        require_trainable(recipe.program, training)
    check_parameters(recipe, training)


def _check_repeatable_samples(recipe: Recipe, size: int, training: PreparedTask, role: Role, report: Report) -> None:
    """Refuse data with which audits or a redundancy code would accuse honest workers; a `tolerance` accepts them."""
    if not isinstance(training, Training) or training.train.in_memory or isinstance(role, RemoteServer):
        return
    program = recipe.tables["program"]
    compares_bits = recipe.plan(size).needs_equal_machines
    if not compares_bits and not program.get("audits"):
        return
    from quorate.tasks.data.reading import require_repeatable

    try:
        require_repeatable(training.train, role.shard if isinstance(role, RemoteClient) else None)
    except DataError as error:
        if compares_bits or not program.get("tolerance"):
            raise
        note = (
            "a sample differs when it is read again with the same seed, so an audit excludes an honest client if that"
            f" changes its update by more than the `tolerance` of {program['tolerance']:g}; {error.hint}"
        )
        report("data", Notice(note))


def _check_continuation(recipe: Recipe, training: PreparedTask, role: Role, report: Report) -> None:
    """Compare a new run with the one whose weights it loads."""
    task = training.task
    if isinstance(task, Task) and task.weights is not None and _checks_settings(recipe, role):
        from quorate.runs.model.continuing import check_continuation

        for note in check_continuation(recipe, task):
            report("model", note if isinstance(note, Problem) else Notice(note))


def _report_changing_epochs(recipe: Recipe, role: Launcher, report: Report) -> None:
    """Say that `epochs` is converted to steps only once, if the workers may change."""
    loses_workers = role.simulated and any(event.kind in ("crash", "cut") for event in recipe.cluster.event)
    if recipe.epochs is not None and (loses_workers or role.members is not None):
        report(
            "settings",
            "`epochs` is converted to steps for the initial workers: if workers leave or join, the run may make fewer"
            " or more passes over the data",
        )


def _report_notes(recipe: Recipe, size: int, training: PreparedTask, role: Role, report: Report) -> None:
    """Report what was assumed about the data, and how the settings will act on this model."""
    if isinstance(role, RemoteClient):
        return
    has_all_rows = isinstance(role, Launcher)
    if has_all_rows:
        for note in training.task.notes:
            report("data", note)
    for note in workload_for_recipe(recipe, size).describe_expected_effects(recipe, training):
        report("effects", note)
    if has_all_rows and not recipe._evaluates_model:
        for note in describe_loss(recipe, training):
            report("loss", note)
        for note in describe_selection(recipe, training):
            report("model", note)
    for note in check_study(recipe, training, has_all_rows=has_all_rows):
        report("study", note)


def _compare_with_plain_loop(recipe: Recipe, size: int, training: PreparedTask, role: Role) -> Checked:
    """Run the self-check on the samples that this process may use."""
    if isinstance(role, Launcher):
        return run_self_check(recipe, size, training, simulated=role.simulated)
    if isinstance(role, RemoteClient):
        return run_self_check(recipe, size, training, simulated=False, among=role.shard, may_change=False)
    return Checked(recipe, Findings(notes=[AT_CLIENTS]))


def _collect_facts(training: PreparedTask, role: Role) -> dict[str, Any]:
    """Return the entries of `run.json` on the model and the data."""
    facts: dict[str, Any] = {"batching": None, "parameters": training.layout.numel}
    facts |= run_folder.base_model_facts(training)
    if isinstance(role, Launcher):
        facts |= run_folder.training_data_facts(training)
        if role.simulated:
            facts |= run_folder.identify_test_data(training)
    return facts
