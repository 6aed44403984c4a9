"""The folder of a run: created once, locked while a process writes to it, finished with results and report.

Only its owner can read it, since a model and its metrics reveal training data.

Files:
    run.json: how the run was started, its status and its result; see `create`.
    recipe.toml: the recipe with all defaults, from which the run can be repeated.
    metrics.jsonl: the metrics, a JSON object for each recorded step; see `quorate.runs.recorder`.
    tensorboard/: the same metrics for TensorBoard.
    trackers/: what each tracker of `--track` has received; see `quorate.runs.trackers.sent`.
    parameters.safetensors: the trained parameters and buffers by their names, as in a state dict.
    parameters-RANK.safetensors: the parameters of another party, if organisations with different columns trained the
    model.
    model.json: the types of the model's inputs, and what the task has derived from its data: `site.toml`, units,
        coarse ranges, encodings. Another party's is `model-RANK.json`.
    pretrained/: the configuration of a pretrained classifier, and its tokenizer or image processor.
    report.html: the report, which needs no network.
    performance.csv: the metrics of a study, by design and site; `site` is empty for all sites together.
    trace.json: traffic and time of each worker; see `quorate.engines.trace`.
    checkpoints/: the last complete checkpoints, from which `quorate resume` continues; see `quorate.core.checkpoint`.
    histogram.jsonl: the distribution of updates, if [record] has `histogram`; see `quorate.runs.update_histogram`.
    suspects.jsonl: with a robust aggregator, the outlier scores of each worker's updates; see
        `quorate.exchange.outlier_scores`.
    events.jsonl: the workers that joined and left, if any did; see `quorate.runs.elastic_coordinator`.
    rounds.jsonl: the clients of each round of a federation; see `quorate.federated.round_log`.
    clients.json: each client's metrics at the end of a federation; see `quorate.federated.validation.comparison`.
    coefficients.csv: the terms of a regression, with estimate, standard error, 95 % interval and p-value.
    unadjusted.csv: the same for each predictor alone.
    tests.csv: a regression's tests of whole terms and of proportional hazards, and the log-rank test.
    risks.csv: the absolute risks of a typical person, by time and site.
    exclusions.csv: the number of rows that each criterion has removed.
    cohort_by_group.csv: the cohort's table by the categories of `describe_by`.
    folds/: the parameters of the models that [study] has trained without a fold or a site; see
        `quorate.runs.validation.fold_files`.
    privacy.jsonl: the privacy budget that clients have spent; see `quorate.privacy.differential.ledger`.
    commitments.jsonl: the server's commitment to each round; see `quorate.proofs.commitments.CommittedRound`.
    said.jsonl: the clients' own records of their replies; see `quorate.proofs.commitments.AcceptedReply`.
    replies/: the replies and the model of each round, if `commitments` of [record] is "replies".
    proof/: the proof that `quorate proof record` writes.
    placement.json: the plan that `quorate place` writes; see `quorate.serving.placement.plan.Placement`.
    hosts.json: which machines keep an unfinished run of `--hosts`; see `quorate.runs.hosts_note.HostsNote`.
    lock: locked while a process writes to the folder.
"""

from __future__ import annotations

import datetime
import hashlib
import json
import math
import platform
import re
import secrets
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, cast

import torch
from torch import Tensor

from quorate.core import checkpoint, locks
from quorate.core.errors import QuorateError, RunError, Stopped
from quorate.core.files import (
    _format_recipe,
    is_private,
    make_private,
    parse_toml,
    quote_path,
    write_atomically,
    write_json,
)
from quorate.core.log import Problem
from quorate.core.release_rules import ReleaseRules, began_before
from quorate.core.run_facts import RunFacts
from quorate.core.settings import PrivacySettings, RecordSettings, validate_settings
from quorate.core.tensor_files import iterate_bytes, write_tensors
from quorate.core.version import VERSION
from quorate.runs.model.code_files import describe_code
from quorate.runs.recipe.recipe import Recipe, parse, resolve, translate_old_keys
from quorate.runs.trackers.selection import track_run
from quorate.runs.workload import workload_for_recipe
from quorate.tasks.data import Data, digest_stride, hash_tensors

HOSTS_NOTE = "hosts.json"
PROOF: Final = "proof"
"""The key of a proof's settings in `run.json`; their `omitted` names the shared state that the proof leaves out."""
SAMPLES: Final = "samples_digest"
TEST_TARGETS: Final = "test_targets_digest"
ENDED_EARLY: Final = "ended_early"
SELECTED_ON: Final = "selected_on"
SPENT_BUDGET: Final = "spent_max_epsilon"
WITHOUT_REPORT: Final = "without_report"
IDENTITY = "identity"
"""The subfolder with the keys of a federation that is created for one run; it may exist before the run."""
INTERRUPTED = {"status": "stopped", "error": "interrupted"}
"""Entries of `run.json` for a run that was interrupted; `held` replaces them as soon as the run begins."""
_NEEDED = {"recipe", "recipe_folder", "data", "engine", "workers", "status", "result"}


def create(
    out: Path | None, recipe: Recipe, engine: str, size: int, data: Path | None, facts: Mapping[str, Any]
) -> Path:
    """Create a run's folder, with its recipe and `run.json`.

    Args:
        out: the folder, which must not hold a run yet; None for a new one below `runs/`.
        facts: further entries of `run.json`.

    Keys:
        quorate, torch, python: the versions with which the run was started.
        recipe: the recipe's name; null on the server of workers that run their own loops.
        settings: on that server, the arguments of their `quorate.distributed`.
        recipe_folder: the folder of the files that the recipe names.
        data: the folder of data sets; null if none was given.
        engine: "simulator", "processes", "elastic", "federation" or "flower".
        simulated: whether the engine is a simulation; without this key, only "simulator" is one.
        workers: the number of workers.
        device: the device that the model last used: "cpu", "cuda:N" or "mps"; for real workers "cpu", "cuda" or "auto".
        threads: the number of PyTorch's threads in each process.
        rank: the rank of the worker or client that the folder belongs to, unless it is rank 0's.
        seed: the seed of all random numbers.
        splits: "stratified" if the task `table` splits rows by seed and stratum, and a linear model's inputs are not
            limited. A run without this key keeps its own splits and limits; see `docs/upgrading.md`.
        program, task: the names of the program and the task in the recipe.
        workload: what is trained: "replicated", "divided", "columns", "table", "federated", "regression" or
            "evaluation".
        scored: the rows on which the sites of an evaluation have scored the model, in words.
        weights_sha256: on the server of an evaluation, the digest of the file that it has sent to the sites.
        objective: how workers are weighted: "samples" by their numbers of samples, "workers" equally; it may be
            missing.
        started: date and time, UTC.
        identifier: a random name of the run, which its checkpoints and the copies of its folder share.
        recipe_sha256: a digest of the recipe as it was given, by which `quorate run --resume` recognises the run.
        code_sha256: digests of the files of a user's task or model, and of those beside them that they import.
        statements_sha256: the same without comments, layout, and the block for `__main__`.
        status: "running", "finished", "failed" or "stopped".
        error: why the run has failed or was stopped; null otherwise.
        ended_early: why a finished run has ended before its last step.
        higher_is_better: the directions that the task's metrics declare, by name; see `quorate.core.metrics`.
        selected_on: the data on which early stopping has selected the model: "validation", or "test".
        selection_warning: why early stopping had no effect, or makes the test metrics optimistic.
        result: null until the run has finished, and in the folders of ranks other than 0; see `build_result`.
        not_measured: metrics that could not be computed, by name, with the reason.
        parameters: the number of parameters.
        samples_digest: a digest of the training data, by which a resumed run notices changes.
        test_targets_digest: a digest of the test data's targets, in a simulation that has them in memory; runs with
            different digests are not comparable.
        base_model: the pretrained or frozen weights that the run began with; see
            `quorate.tasks.models.identity.BaseIdentity`.
        data_notes: notes on the data's content, and on what was assumed or left out when they were read.
        data_warnings: the notes that are warnings, such as about a predictor that gives the outcome away.
        changed_rows: the warning that sites with rules have replaced rare and extreme values, or coarsened a metric.
        self_check: what was compared with plain PyTorch before the first step; see `quorate.runs.self_check.Findings`.
        skipped: damaged samples that were left out, for "train" and "test": their number, the total, and the first few.
        tokens_per_second: the tokens that all workers have trained on per second of wall time; text tasks only.
        rules: the compatibility rules that the run follows; left out if there are none.
        batching: how a simulation computes gradients: "exact" or "vectorised".
        schedule: the faults of a simulation, in words.
        hostile: the ranks of Byzantine workers.
        measured_links: what the collective `load_balanced` has last measured: for each `rank`, its `rate` in bytes per
            second, its `share` of the sum, and whether it `is_closed` or `only_sums`.
        federated: true for a federation.
        readers: what each party of a federation learns.
        encryption_library: the library of homomorphic encryption, "seal" or "openfhe", which a resumed run keeps;
            in the folder of a client, the one that it prefers.
        comparison: a federation's model and its baselines; see `quorate.federated.validation.comparison.summary`.
        evaluation: a federation's pooled metrics with intervals; see `quorate.runs.federation.study.record_study`.
        excluded: the numbers of the clients that were excluded for a forgery, in a federation that checks its clients.
        regression: a regression's coefficients and metrics; see
            `quorate.runs.federation.regression_results.record_regression`.
        privacy_run: the run's name in the privacy ledger.
        diagnosis: how the model compares with its baselines, and why; see `quorate.runs.diagnosis.diagnose`.
        without_report: why the run writes no report; `quorate report` does.
        spent_max_epsilon: the privacy budget that has ended the run; `quorate resume` continues it with a larger one.

    Raises:
        RunError: if there is a run already, or the folder can't be written to.
    """
    if recipe.epochs is not None:
        raise RunError("this run needs a number of steps", "`steps` in place of `epochs` in [program]")
    now, adversary = datetime.datetime.now(datetime.UTC), recipe.adversary(size)
    byzantine = (
        None if adversary is None or adversary.resample_each_step else adversary.byzantine(adversary.start, size)
    )
    folder = reserve_folder(out, recipe.name, now)
    if "base_model" in facts:
        from quorate.tasks.models.identity import BaseIdentity

        facts = {**facts, **BaseIdentity.read(facts).relative_to(folder).to_facts()}
    try:
        write_atomically(folder / "recipe.toml", recipe.to_toml().encode())
        write_json(
            folder / "run.json",
            {
                "quorate": VERSION,
                "torch": torch.__version__,
                "python": platform.python_version(),
                "recipe": recipe.name,
                "recipe_folder": str(recipe.folder),
                "data": str(data.resolve()) if data is not None else None,
                "engine": engine,
                "workers": size,
                "seed": recipe.seed,
                **_describe_rules(recipe.rules),
                **describe_code(recipe),
                "program": recipe.tables["program"]["name"],
                "task": recipe.tables["task"]["name"],
                "workload": recipe.plan(size).workload,
                "objective": recipe.objective,
                "started": now.isoformat(timespec="seconds"),
                "identifier": secrets.token_hex(16),
                "status": "running",
                "error": None,
                "result": None,
                **workload_for_recipe(recipe, size).facts(recipe, size),
                **({"hostile": list(byzantine)} if byzantine else {}),
                **facts,
            },
        )
    except OSError as error:
        raise RunError(f"can't write to `{folder}`: {error.strerror}", "name another folder with --out") from error
    return folder


def _hash_recipe(recipe: Recipe) -> str:
    """Return a digest of a recipe, without the number of workers, which a resumed run may change."""
    tables = parse_toml(recipe.to_toml())
    del tables["workers"]
    tables["record"]["evaluate"] = recipe.record.evaluate  # stored digests include its default
    if recipe.privacy == PrivacySettings():
        tables.pop("privacy", None)
    else:
        tables["privacy"].setdefault("secure_aggregation", False)
    return hashlib.sha256(json.dumps(tables, sort_keys=True, default=str).encode()).hexdigest()


def _describe_rules(rules: ReleaseRules) -> dict[str, Any]:
    """Return the `run.json` entries from which `ReleaseRules.from_facts` restores the rules."""
    facts: dict[str, Any] = {}
    if not rules.old_splits and not rules.old_reading:
        facts["splits"] = "stratified"
    if rules != ReleaseRules():
        facts["rules"] = rules.list_names()
    return facts


def training_data_facts(training: Any) -> dict[str, Any]:
    """Return the `run.json` entries on the training data: notes, skipped samples, and a digest that reveals changes."""
    digest, notes = training.task.train.digest(), list(getattr(training.task, "notes", ()))
    texts = {"data_notes": notes, "data_warnings": [each for each in notes if isinstance(each, Problem)]}
    facts = skipped_sample_facts(training) | ({} if digest is None else {SAMPLES: digest})
    return facts | {key: found for key, found in texts.items() if found}


def identify_test_data(training: Any) -> dict[str, str]:
    """Return the `run.json` entry with a digest of the test targets.

    The inputs are ignored, as their preprocessing may differ.
    """
    test = getattr(training.task, "test", None)
    if not isinstance(test, Data) or not test.in_memory or not len(test):
        return {}
    return {TEST_TARGETS: hash_tensors(test.y[:: digest_stride(test.y.numel() * test.y.element_size())])}


def base_model_facts(training: Any) -> dict[str, Any]:
    """Return the entry of `run.json` on the base model; {} if there is none."""
    base = getattr(training, "base_model", None)
    return {} if base is None else dict(base.to_facts())


def with_original_loading(recipe: Recipe, folder: Path, facts: Mapping[str, Any] | None = None) -> Recipe:
    """Return the recipe set up to load its task as the run in `folder` did at its start; unchanged if there is no run.

    Args:
        facts: the run's `run.json`, if the folder may be on another machine.
    """
    if facts is None and not (folder / "run.json").exists():
        return recipe
    facts = facts or read(folder)
    is_old = began_before(facts, 4)
    rules = ReleaseRules.from_facts(facts)
    old_splits = recipe.old_splits or rules.old_splits
    recipe = replace(recipe, run_rules=rules, old_reading=recipe.old_reading or is_old, old_splits=old_splits)
    recipe = replace(recipe, is_proven=True) if PROOF in facts else recipe
    if "encryption_library" in facts:
        recipe = replace(recipe, encryption_library=facts["encryption_library"])
    if "base_model" not in facts and recipe.task_properties.untrained_model is None:
        return recipe
    from quorate.tasks.models.identity import BaseIdentity

    base = replace(BaseIdentity.read(facts), is_old=is_old)
    return replace(recipe, base_model=replace(base, from_run=base.from_run and str(folder / base.from_run)))


def skipped_sample_facts(training: Any) -> dict[str, Any]:
    """Return the entry of `run.json` on samples that were left out; {} if none were."""
    if all(getattr(getattr(training.task, name, None), "damage", None) is None for name in ("train", "test")):
        return {}
    from quorate.tasks.data.damaged import skipped_facts

    return skipped_facts(training.task)


def warn_if_data_changed(folder: Path, training: Any, log: Callable[[str], None]) -> None:
    """Log a warning if the training data differ from those with which the run began."""
    before, now = read(folder).get(SAMPLES), training_data_facts(training).get(SAMPLES)
    if before is not None and now is not None and before != now:
        log("the training data have changed since this run began; it continues with the new data")


def reserve_folder(out: Path | None, name: str, now: datetime.datetime | None = None) -> Path:
    """Return an empty, private folder for a new run, creating it if it is missing.

    Args:
        out: the folder, which must not hold a run yet; None for a new one below `runs/`.
        name: the recipe's name.

    Raises:
        RunError: if there is a run already, or the folder can't be written to.
    """
    if out is None:
        return _create_unique_folder(name, now or datetime.datetime.now(datetime.UTC))
    if re.match(r"[A-Za-z][A-Za-z0-9+.-]+:/", str(out)):  # a path keeps only one slash of a URL
        raise RunError(
            f"`{str(out).replace(':/', '://', 1)}` is a URL, but a run needs a folder",
            "mount the bucket and name that folder with --out, or copy the run there afterwards",
        )
    if (out / "run.json").exists():
        raise RunError(
            f"`{out}` already holds a run", f"name another folder with --out, or `quorate resume {quote_path(out)}`"
        )
    if (out / HOSTS_NOTE).exists():
        raise RunError(
            f"`{out}` belongs to a run that other machines keep",
            f"name another folder with --out, or `quorate resume {quote_path(out)}`",
        )
    try:
        out.mkdir(parents=True, exist_ok=True)
        if any(each.name != IDENTITY for each in out.iterdir()):
            raise RunError(f"`{out}` is not empty, and is not a run folder", "name another folder with --out")
    except OSError as error:
        raise RunError(f"can't write to `{out}`: {error.strerror}", "name another folder with --out") from error
    make_private([out.resolve()])
    return out


def _create_unique_folder(name: str, now: datetime.datetime) -> Path:
    """Create a new folder for a run, which no other run that starts in the same second can take."""
    while True:
        folder = unused_folder_path(name, now)
        try:
            folder.mkdir(mode=0o700, parents=True)
        except FileExistsError:
            continue
        except OSError as error:
            raise RunError(f"can't write to `{folder}`: {error.strerror}", "name another folder with --out") from error
        return folder


def unused_folder_path(name: str, now: datetime.datetime | None = None) -> Path:
    """Return an unused path below `runs/`, made of the recipe's name and the time; the folder is not created."""
    folder = Path("runs") / f"{name}-{now or datetime.datetime.now(datetime.UTC):%Y%m%d-%H%M%S}"
    number, found = 1, folder
    while found.exists():
        number += 1
        found = folder.with_name(f"{folder.name}-{number}")
    return found


def read(folder: Path) -> RunFacts:
    """Return the content of `run.json`.

    Raises:
        RunError: if it is not a run folder.
    """
    try:
        facts = json.loads((folder / "run.json").read_text())
    except FileNotFoundError as error:
        raise RunError(f"`{folder}` is not a run folder: it has no run.json") from error
    except (OSError, ValueError) as error:
        raise RunError(f"`{folder / 'run.json'}` can't be read: {error}") from error
    if not isinstance(facts, dict) or not facts.keys() >= _NEEDED:
        raise RunError(f"`{folder / 'run.json'}` does not describe a run")
    return cast(RunFacts, facts)


def has_old_rules(facts: Mapping[str, Any]) -> bool:
    """Return whether a run began with version 0.1 or 0.2, whose `run.json` has the version `0.1.0.dev0`.

    Such a run continues by the rules of these versions: asynchronous workers wait for one another at each checkpoint,
    programs that keep a replica on each worker count all workers alike, and `easgd` takes the elastic force after the
    gradient step.
    """
    return facts.get("quorate") == "0.1.0.dev0"


def read_run_recipe(folder: Path) -> Recipe:
    """Read the recipe in a run folder; for a run with `has_old_rules`, `barrier` defaults to the checkpoint interval.

    Raises:
        QuorateError: if it is not a run folder, or its recipe can't be read any more.
    """
    facts = read(folder)
    if facts["recipe"] is None:
        raise RunError(
            f"`{folder}` has no recipe, since its workers have trained with their own scripts",
            f"`quorate export {quote_path(folder)}` writes the weights, for your own model's `load_state_dict`",
        )
    try:
        text = (folder / "recipe.toml").read_text(encoding="utf-8")
    except (OSError, UnicodeDecodeError) as error:
        raise RunError(f"`{folder / 'recipe.toml'}` can't be read: {error}") from error
    text = translate_old_keys(text, facts["recipe"])
    recipe = with_original_loading(parse(text, facts["recipe"], Path(facts["recipe_folder"])), folder, facts)
    # The clients of a federation read recipes of their own, whose `barrier` must be the server's.
    if not has_old_rules(facts) or facts["engine"] == "federation" or recipe.plan(recipe.workers).barrier == 1:
        return recipe
    whole = parse_toml(text)
    record = validate_settings("record", RecordSettings, whole.get("record", {}))
    whole["program"].setdefault("barrier", record.checkpoint or recipe.steps)
    recipe = with_original_loading(resolve(whole, recipe.name, recipe.folder), folder, facts)
    # These versions also evaluated between two barriers, and the messages for that change a result.
    return replace(recipe, record=recipe.record.model_copy(update={"evaluate": record.evaluate}))


def update_recipe(folder: Path, tables: Mapping[str, Mapping[str, Any]]) -> None:
    """Change some settings of the recipe that a run's folder holds."""
    if tables:
        whole = parse_toml((folder / "recipe.toml").read_text(encoding="utf-8"))
        whole |= {name: {**whole.get(name, {}), **values} for name, values in tables.items()}
        write_atomically(folder / "recipe.toml", _format_recipe(whole).encode())


def recorded_result(folder: Path) -> dict[str, Any]:
    """Return the result of a finished run.

    Raises:
        RunError: if the folder is that of a worker on another machine than rank 0's.
    """
    facts = read(folder)
    if facts["result"] is None:
        raise RunError(
            f"`{folder}` is the folder of rank {facts.get('rank')}, which holds neither the result nor the model",
            "name the run's folder on the machine of rank 0",
        )
    return dict(facts["result"])


def is_over(folder: Path) -> bool:
    """Return whether a run has finished for good; one that ran out of privacy budget can continue with a larger one."""
    facts = read(folder)
    if facts["status"] != "finished":
        return False
    spent = facts.get(SPENT_BUDGET)
    if spent is None:
        return True
    limit = read_run_recipe(folder).privacy.max_epsilon
    return limit is not None and limit <= spent


def update(folder: Path, changes: Mapping[str, Any]) -> None:
    """Change entries of `run.json`."""
    write_json(folder / "run.json", {**read(folder), **changes})


def describe_stopped_run(folder: Path) -> str:
    """Return a line that names a stopped run's folder and its last checkpoint."""
    size, files = read(folder)["workers"], folder / "checkpoints"
    complete = [step for writers in (1, size) for step in checkpoint.steps(files, writers)]
    last = max(complete or [step for step, _ in checkpoint.files(files, size)], default=0)
    return f"run:   {folder}, " + (
        f"with a checkpoint of step {last}" if last else "without a checkpoint: it would begin again"
    )


def take_over(folder: Path) -> None:
    """Turn another rank's copy of the run folder into rank 0's, for a run that continues on this machine."""
    facts = read(folder)
    rank = facts.pop("rank", None)
    if rank is not None:
        own = folder / f"metrics-{rank:05d}.jsonl"
        if own.exists() and not (folder / "metrics.jsonl").exists():
            own.rename(folder / "metrics.jsonl")
        write_json(folder / "run.json", facts)


@contextmanager
def hold_while_running(folder: Path, changes: Mapping[str, Any] | None = None) -> Iterator[None]:
    """Lock a run folder while the run executes, and record its status if it is stopped or fails.

    A run that is interrupted has stopped, and any other error is a failure. Trackers follow the run meanwhile.

    Args:
        changes: entries to update in `run.json` once the folder is locked.

    Raises:
        RunError: if another process holds it.
    """
    with lock_folder(folder), ExitStack() as trackers:
        try:
            update(folder, {"status": "running", "error": None, **(changes or {})})
            trackers.enter_context(track_run(folder))
            yield
        except BaseException as error:
            (record_stopped if isinstance(error, Stopped) or not isinstance(error, Exception) else record_failed)(
                folder, error
            )
            raise


@contextmanager
def lock_folder(folder: Path) -> Iterator[None]:
    """Lock a run folder for writing; see `quorate.core.locks` for file systems without locks.

    Raises:
        RunError: if another process holds it.
    """
    with ExitStack() as held:
        try:
            held.enter_context(locks.lock_file(folder / "lock", wait=False))
        except BlockingIOError as error:
            raise RunError(f"`{folder}` is in use by a running process") from error
        except OSError as error:
            raise RunError(f"`{folder}` can't be locked: {error.strerror or error}", "check its permissions") from error
        held.callback(_protect_files, folder)
        yield


def _protect_files(folder: Path) -> None:
    """Make the files of a private folder private themselves, so that they stay so when they are moved or copied."""
    if is_private(folder):
        with suppress(OSError):
            make_private(folder.rglob("*"))


def sha256(*parameters: Tensor) -> str:
    """Return the SHA-256 of the parameters' bytes, little-endian, in the layout's order."""
    digest = hashlib.sha256()
    for each in parameters:
        for piece in iterate_bytes(each):
            digest.update(piece)
    return digest.hexdigest()


def save_parameters(
    folder: Path, parameters: Any, layout: Any, untrained: Mapping[str, Tensor] | None = None, rank: int = 0
) -> None:
    """Write `parameters.safetensors`; runs do so before the final evaluation, which may fail.

    Args:
        untrained: the other tensors of the model's state dict; see `Training.untrained_state`.
        rank: the rank of a party that keeps its own layers; ranks other than 0 get their own file.
    """
    trained = {name.removeprefix("model."): view for name, view in layout.views(parameters).items()}
    write_tensors(folder / parameters_name(rank), {**trained, **(untrained or {})})


def parameters_name(rank: int) -> str:
    """Return the name of the file with a party's layers; rank 0's has the whole model, as far as it is known."""
    return f"parameters-{rank:05d}.safetensors" if rank else "parameters.safetensors"


def finish(
    folder: Path,
    parameters: Any,
    layout: Any,
    measures: Mapping[str, float],
    steps: int,
    trace: Mapping[str, Any],
    wall_seconds: float,
    not_measured: Mapping[str, str] | None = None,
    costs: Mapping[str, Any] | None = None,
    energy: Mapping[str, Any] | None = None,
) -> dict[str, Any]:
    """Write parameters, trace, result and report.

    Args:
        parameters: a flat tensor, or the touched rows of an embedding table.
        layout: the parameters' layout, a `Layout` or `TableLayout`.
        not_measured: metrics that could not be computed, with the reasons.
        costs: the costs per worker and server; see `quorate.runs.costs.machine_costs`.
        energy: the energy of the whole run; see `quorate.runs.costs.energy`.

    Returns:
        The result, as `--json` prints it.
    """
    if not (folder / "parameters.safetensors").exists():
        save_parameters(folder, parameters, layout)
    digest = sha256(*layout.views(parameters).values())
    return write_result(folder, digest, measures, steps, trace, wall_seconds, not_measured, costs, energy)


def write_result(
    folder: Path,
    digest: str,
    measures: Mapping[str, float],
    steps: int,
    trace: Mapping[str, Any],
    wall_seconds: float,
    not_measured: Mapping[str, str] | None = None,
    costs: Mapping[str, Any] | None = None,
    energy: Mapping[str, Any] | None = None,
) -> dict[str, Any]:
    """Write trace, result and report of a run whose parameters may be elsewhere; see `finish`.

    Args:
        digest: the SHA-256 of the parameters; see `sha256`.

    Raises:
        RunError: if the loss is not finite; the model and the checkpoints are kept.
    """
    write_json(folder / "trace.json", trace, indent=None)
    loss = measures.get("test_loss")
    if loss is not None and not math.isfinite(loss):
        raise RunError(
            f"the trained model's loss on the test data is not finite ({loss})",
            "lower the learning rate, and look for NaN or huge values in the test data",
        )
    result = build_result(folder, digest, measures, steps, trace, wall_seconds, costs, energy)
    facts = read(folder)
    result |= {key: facts[key] for key in ("higher_is_better", SELECTED_ON, "excluded", "regression") if key in facts}
    if (folder / "study.json").exists():
        from quorate.runs.report.study.performance_file import write_performance

        write_performance(folder)
    problems, unwanted = dict(not_measured or {}), facts.get(WITHOUT_REPORT)
    problems |= {"report": unwanted} if unwanted else {}
    update(folder, {"status": "finished", "error": None, "result": result, "not_measured": problems})
    if unwanted:
        return result
    try:
        write_report([folder], folder / "report.html")
    except Exception as error:  # it costs nothing else
        why = error.problem if isinstance(error, QuorateError) else f"{type(error).__name__}: {error}"
        update(folder, {"not_measured": problems | {"report": why}})
    return result


def build_result(
    folder: Path,
    digest: str,
    measures: Mapping[str, float],
    steps: int,
    trace: Mapping[str, Any],
    wall_seconds: float,
    costs: Mapping[str, Any] | None = None,
    energy: Mapping[str, Any] | None = None,
) -> dict[str, Any]:
    """Build a run's result, which `quorate run --json` and other commands that train print; see `write_result`.

    Keys:
        accuracy: the accuracy on the test data; null if the task does not measure it.
        loss: the loss on the test data.
        steps: number of steps, or of rounds of a federation.
        clock_seconds: time on the run's clock, which is virtual in a simulation.
        wall_seconds: wall time of the training, without loading data and writing the report.
        bytes: the total bytes that all workers sent.
        parameters_sha256: SHA-256 of the trained parameters; it is equal for bit-identical models.
        run: the run's folder.
        metrics: all final metrics, by name.
        higher_is_better: the directions that the task's metrics declare, by name, if any does.
        selected_on: with early stopping, the data on which the model was selected: "validation"; or "test", which makes
            the test metrics optimistic.
        costs: the costs per worker and server; see `quorate.runs.costs.machine_costs.machine_costs`.
        energy: the energy of the whole run; see `quorate.runs.costs.energy.Energy`.
        comparison: a federation's comparison with its baselines; see `quorate.federated.validation.comparison.summary`.
        evaluation: a federation's pooled metrics; see `quorate.runs.federation.study.record_study`.
        excluded: the numbers of the clients that were excluded for a forgery, in a federation that checks its clients;
            `rounds.jsonl` says when and why.
        regression: a regression's coefficients and metrics; see
            `quorate.runs.federation.regression_results.record_regression`.
        epochs: the number of membership epochs of an elastic run: one for the start, and one per change of its members.
        stalls: the seconds without training at each membership change of an elastic run.
        samples: the number of samples that an elastic run used.
        proof, root: the proof's folder, and the root that it commits to; from `quorate proof record` only.
    """
    return {
        "accuracy": measures.get("accuracy"),
        "loss": measures.get("test_loss"),
        "steps": steps,
        "clock_seconds": trace["seconds"],
        "wall_seconds": wall_seconds,
        "bytes": sum(worker["sent_bytes"] for worker in trace["workers"]),
        "parameters_sha256": digest,
        "run": str(folder),
        "metrics": {name: value for name, value in measures.items() if name != "test_loss"},
        **({} if costs is None else {"costs": costs}),
        **({} if energy is None else {"energy": energy}),
    }


def write_report(folders: Sequence[Path], path: Path) -> None:
    """Write the HTML report of runs; plotly is imported only now, since that takes a second."""
    from quorate.runs.report import page

    page.write_report(folders, path)


def record_failed(folder: Path, error: BaseException) -> None:
    """Record that a run has failed."""
    reason = error.problem if isinstance(error, QuorateError) else f"{type(error).__name__}: {error}"
    update(folder, {"status": "failed", "error": reason})
    if read(folder).get("diagnosis"):
        with suppress(Exception):  # it costs nothing else
            write_report([folder], folder / "report.html")


def record_stopped(folder: Path, why: BaseException) -> None:
    """Record that a run was stopped, and can be resumed."""
    update(folder, INTERRUPTED | ({"error": why.problem} if isinstance(why, QuorateError) else {}))
