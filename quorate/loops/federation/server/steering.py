"""What an operator does with the folder of a run of loops: export a model, return to an earlier one, add steps."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path

from quorate.core.errors import RecipeError, RunError
from quorate.core.files import quote_path
from quorate.core.tensor_files import write_tensors
from quorate.core.trees import branch
from quorate.engines.grpc.server_storage import ServerStore
from quorate.loops.federation.server.earlier_models import EarlierModels
from quorate.loops.federation.server.recorded import record_rewind
from quorate.loops.federation.server.storage import STORE, Saved, commit, load_run, read_run
from quorate.loops.federation.server.validations import BEST, open_validated_models
from quorate.programs.common.status import describe_work
from quorate.runs import run_folder


def _join(steps: list[int]) -> str:
    return ", ".join(map(str, steps))


def export_model(where: Path, step: int | None, out: Path) -> list[str]:
    """Write the last stored model, or an earlier one, as a `state_dict`; return notes. The server may be running."""
    saved = _require_stored(read_run(where / STORE), where)
    earlier = EarlierModels(where / STORE)
    record, model = saved.record, branch(saved.state, "model")
    validated = open_validated_models(where)
    steps = sorted({record.step, *earlier.list_steps(), *validated.list_steps()})
    if step is not None and step not in steps:
        raise RunError(f"the server has kept no model of step {step}", f"--step with one of {_join(steps)}")
    if step in validated.list_steps():  # a later round of the same step may have added what a codec had left out
        record, model = validated.load(step)
    elif step is not None and step != record.step:
        record, model = earlier.load(step)
    try:
        write_tensors(out, saved.setup.make_state_dict(model))
    except OSError as error:
        raise RunError(f"can't write `{out}`: {error.strerror}", "name another file with --out") from error
    notes = [f"this is the model of step {record.step}"]
    if others := [each for each in steps if each != record.step]:
        notes[0] += f"; --step takes {_join(others)}"
    if (where / BEST).exists():
        notes.append(f"the model with the best validation is in {where / BEST}")
    if saved.setup.lacks_naming:
        notes.append(
            "an earlier version has stored this run, so tied weights and constant buffers may be missing until a"
            " worker has joined it: load it with `strict=False`"
        )
    if left_out := saved.setup.naming.left_out:
        notes.append(
            f"it lacks {left_out} entries that the workers never send, such as frozen weights: load it with"
            " `strict=False`"
        )
    return notes


def rewind(where: Path, step: int) -> None:
    """Make an earlier model the run's; the present one is kept until the run has passed its step again."""
    if run_folder.read(where)["recipe"] is not None:
        raise RunError(f"`{where}` is the run of a recipe, whose server keeps no earlier models")
    with ExitStack() as stack:
        try:
            stack.enter_context(run_folder.lock_folder(where))
        except RunError as error:
            raise RunError(error.problem, f"quorate federation stop {quote_path(where)}") from error
        store = stack.enter_context(closing(ServerStore(where / STORE)))
        saved = _require_stored(load_run(store), where)
        present = saved.record
        earlier = EarlierModels(where / STORE)
        record, model = earlier.load(step)
        if (record.scripts.clock or step) >= (saved.setup.settings.steps or step + 1):
            raise RunError(f"step {step} is the run's last one", "an earlier --step; `serve --steps` adds steps")
        earlier.add(present, branch(saved.state, "model"))
        record.training = present.training
        record.generation = present.generation + 1
        record.returned_to = step
        # A rewind is how an operator undoes the earlier updates of a cheat, who must not return with it.
        record.suspects = present.suspects
        record.excluded = present.excluded
        record.version = present.version + 1
        record.is_over = False
        record.early_end = ""
        record.workers = []
        record.scripts.outdate_schedule()
        record.pace = record.pace.model_copy(update={"number": present.pace.number + 1})
        saved = saved._replace(record=record, state={"model": model})
        commit(store, saved)
        record_rewind(where, saved)
        _reopen(where)


def change_length(store: ServerStore, where: Path, steps: int, log: Callable[[str], None]) -> None:
    """Give a stored run another number of steps, unless it has that already, and has not ended long before."""
    saved = load_run(store)
    if saved is None:
        raise RecipeError("--steps continues a run, but this one has not begun", "give `steps` in the workers' script")
    record = saved.record
    if steps == saved.setup.settings.steps and not record.early_end:
        return
    done = record.scripts.clock or record.step
    if steps <= done:
        amount = describe_work(done) if record.scripts.clock else str(done)
        raise RecipeError(f"--steps is {steps}, but the run has done {amount}", f"--steps {2 * done}")
    if record.is_over:
        EarlierModels(where / STORE).add(record, branch(saved.state, "model"))
        record.workers = []
    record.is_over = False
    record.early_end = ""
    record.scripts.outdate_schedule()
    settings = saved.setup.settings.model_copy(update={"steps": steps})
    commit(store, saved._replace(setup=saved.setup.model_copy(update={"settings": settings})))
    _reopen(where)
    span = f"step {done} to {steps}"
    if record.scripts.clock:
        span = f"step {record.step} ({describe_work(done, steps)})"
    log(f"the run continues from {span}; its workers need `steps={steps}`, too")


def _reopen(where: Path) -> None:
    """Remove the result of a run that is no longer finished."""
    run_folder.update(where, {"status": "stopped", "error": None, "result": None})
    (where / run_folder.parameters_name(0)).unlink(missing_ok=True)


def _require_stored(saved: Saved | None, where: Path) -> Saved:
    if saved is None:
        raise RunError(f"the run in `{where}` has no model yet", "start a worker")
    return saved
