"""A run's recorder that also writes a proof.

In a simulation it records all workers. A real worker records its own state, and the states are merged after the run.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import torch
from torch import Tensor

from quorate.core.errors import DataError, RecipeError
from quorate.core.files import quote_path
from quorate.core.trees import Tree
from quorate.engines import Recorder
from quorate.proofs import determinism
from quorate.proofs.claim import Claim, Job
from quorate.proofs.determinism import current_determinism
from quorate.proofs.procedure import make_job
from quorate.proofs.recorder import CHECKPOINTS, Recording, sign_proof
from quorate.proofs.store import CheckpointStore
from quorate.runs import run_folder
from quorate.runs.proofs.recipe_procedure import RecipeProcedure, StateCollector, digest_random_choices
from quorate.runs.recipe.recipe import Recipe

if TYPE_CHECKING:
    from quorate.core.keys import Signer

KEY: Final = "proof"
FOLDER = "proof"
"""The key of a proof's settings in `run.json`, and its folder in that of the run."""


def enable_proof(
    recipe: Recipe, size: int, data: Path | None, nonce: str, every: int, disk_limit: int | None, compress: bool
) -> tuple[Recipe, dict[str, Any]]:
    """Return the recipe with the seed of its proof, and the entry of `run.json` that enables the proof.

    Simulated workers are computed one by one, as the verifier computes them.

    Args:
        nonce, every: see `Job`.
        disk_limit, compress: see `CheckpointStore`.

    Raises:
        QuorateError: if the recipe's training is not reproducible.
    """
    procedure = RecipeProcedure(recipe, size, data)
    job = make_job(procedure, nonce, every)
    procedure.require_recordable(job.rand)
    entry: dict[str, Any] = {"job": job.model_dump(mode="json"), "room": disk_limit, "differences": compress}
    entry |= {"omitted": list(procedure.secret_state)} if procedure.secret_state else {}
    exact = recipe.simulator if recipe.is_exact(size) else recipe.simulator.model_copy(update={"batching": "exact"})
    return replace(recipe, seed=job.rand.seed, simulator=exact, is_proven=True), {KEY: entry}


def require_cpu(recipe: Recipe) -> None:
    """Refuse a recipe whose real processes would compute on GPUs; a simulation uses the CPU in any case.

    Raises:
        RecipeError: with the setting to change.
    """
    if recipe.processes.device != "cpu" and torch.cuda.is_available():
        raise RecipeError(
            "this training can't be proven: a recipe is verified on the CPU", 'device = "cpu" in [processes]'
        )


def describe_conditions(recipe: Recipe) -> list[str]:
    """Return notes on conditions for a recipe's proof that can't be checked before training."""
    notes = []
    if recipe.early_stopping.metric is not None:
        notes.append(
            "note: with [early_stopping], there is a proof only if the training reaches its last step, and the"
            " delivered model is proven only if the last one is the best"
        )
    if recipe.processes.device != "cpu":
        notes.append("note: a proof is recorded on the CPU; `--workers` is refused on a machine with GPUs")
    return notes


@contextmanager
def with_proof_recording(record: Recorder, where: Path, ranks: Sequence[int], size: int) -> Iterator[Recorder]:
    """Yield a run's recorder, which also writes a proof if `run.json` enables it.

    Args:
        where: the run's folder.
        ranks: the ranks that commit in this process: all of them, or the rank of one real worker.
    """
    entry = run_folder.read(where).get(KEY)
    if entry is None:
        yield record
        return
    job, omitted = Job.model_validate(entry["job"]), entry.get("omitted", ())
    if len(ranks) < size:
        store = CheckpointStore(_rank_proof_folder(where, ranks[0]))
        yield ProofRecorder(record, job, 1, ranks[0] == 0, store.write, lambda: None, omitted)
        return
    recording = Recording(where / FOLDER, job, current_determinism(), entry["room"], entry["differences"])
    try:
        yield ProofRecorder(
            record,
            job,
            size,
            True,
            lambda number, state: _add_checkpoint(recording, number, state),
            recording.flush,
            omitted,
        )
    finally:
        recording.close()


def finish(where: Path, signer: Signer) -> Claim:
    """Sign the proof of a finished run.

    Raises:
        QuorateError: if the run has not finished or has no proof, or a checkpoint is missing.
    """
    facts = run_folder.read(where)
    if KEY not in facts:
        raise DataError(f"the run `{where}` has no proof", "quorate proof record")
    if facts["status"] != "finished":
        raise DataError(f"the run `{where}` has not finished", f"quorate resume {quote_path(where)}")
    size, recipe, job = facts["workers"], run_folder.read_run_recipe(where), Job.model_validate(facts[KEY]["job"])
    is_split = _rank_proof_folder(where, 0).exists()
    stores = [_rank_proof_folder(where, rank) for rank in range(size)] if is_split else [where / FOLDER / CHECKPOINTS]
    may_end = recipe.early_stopping.metric is not None or recipe.cluster.event
    if may_end and any(job.checkpoints - 1 not in CheckpointStore(each).numbers for each in stores):
        raise DataError(
            f"the run `{where}` has a model, but no proof, because not all workers have reached step {job.steps}",
            "leave out [early_stopping], and the events `crash` and `cut` in [cluster]",
        )
    if is_split:
        _merge_rank_checkpoints(where, size, recipe.processes.threads)
    return sign_proof(where / FOLDER, signer)


def _merge_rank_checkpoints(where: Path, size: int, threads: int) -> None:
    """Merge the per-rank checkpoints of a run on real processes, each with `threads` threads, into one proof."""
    entry = run_folder.read(where)[KEY]
    stores = [CheckpointStore(_rank_proof_folder(where, rank)) for rank in range(size)]
    with determinism.torch_threads(threads):
        platform = current_determinism()
    recording = Recording(
        where / FOLDER, Job.model_validate(entry["job"]), platform, entry["room"], entry["differences"]
    )
    try:
        for number in range(recording.done, recording.job.checkpoints):
            _add_checkpoint(
                recording, number, {name: each for store in stores for name, each in store.read(number).items()}
            )
    finally:
        recording.close()
    for rank in range(size):
        shutil.rmtree(_rank_proof_folder(where, rank))


def _rank_proof_folder(where: Path, rank: int) -> Path:
    return where / FOLDER / f"rank-{rank}"


def _add_checkpoint(recording: Recording, number: int, state: dict[str, Tensor]) -> None:
    """Add a checkpoint, unless the proof has it already, as after a run was resumed from an earlier step."""
    if number > recording.done:
        raise DataError(
            f"the proof in `{recording.folder}` lacks checkpoint {recording.done}",
            "start the run again, in a new folder",
        )
    if number == recording.done:
        job = recording.job
        recording.add(
            state, digest_random_choices(job.checkpoint_step(number), job.checkpoint_step(number + 1), job.rand)
        )


class ProofRecorder:
    """Forwards all commits to the run's own recorder, and collects the checkpoints of the proof.

    Args:
        record: the run's own recorder.
        job: the proof's job.
        count: number of workers that commit here.
        first: whether rank 0, which also reports the shared state, is among these workers.
        on_checkpoint: callback that receives the number and state of each checkpoint that all these workers have
            reached.
        flush: function that waits until the proof's checkpoints are written; called before the run writes its own
            checkpoint.
        omitted: The names in the shared state that are left out of the proof.
    """

    def __init__(
        self,
        record: Recorder,
        job: Job,
        count: int,
        first: bool,
        on_checkpoint: Callable[[int, dict[str, Tensor]], None],
        flush: Callable[[], None],
        omitted: Sequence[str] = (),
    ) -> None:
        self._record, self._job, self._first, self._flush = record, job, first, flush
        self._collector = StateCollector(
            count, lambda step, state: on_checkpoint(-(-step // job.every), state), omitted
        )
        self.evaluates, self.leave = record.evaluates, record.leave

    def restore(self, rank: int, shared: Tree, own: Tree) -> tuple[int, Tree, Tree]:
        """Restore a rank through the wrapped recorder, and collect its state for the proof if at step 0."""
        step, shared, own = self._record.restore(rank, shared, own)
        if step == 0:
            self._collect(0, rank, shared, own)
        return step, shared, own

    def _collect(self, step: int, rank: int, shared: Tree, own: Tree) -> None:
        """Add a rank's state to the proof's checkpoint; only the first recorder adds the shared state."""
        self._collector.add(step, rank, shared if self._first else {}, own)

    def _is_proof_checkpoint(self, step: int) -> bool:
        return step % self._job.every == 0 or step == self._job.steps

    def should_checkpoint(self, step: int) -> bool:
        """Return whether the proof or the wrapped recorder needs a checkpoint at this step."""
        return self._is_proof_checkpoint(step) or self._record.should_checkpoint(step)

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
        """Collect a due proof checkpoint, flush the proof before a run checkpoint, and forward the commit."""
        if self._is_proof_checkpoint(step):
            self._collect(step, rank, shared, own)
        if self._record.should_checkpoint(step):
            self._flush()
        self._record.commit(rank, step, now, loss, shared, own, metrics)
