"""Resolve a dispute: find out which of two workers is right when the same training gave different results.

The referee requests the digest of both states in the middle of the training, and continues in the half in which they
start to differ, until one step is left: the states agree before it, and differ after it. The referee recomputes this
step. T steps take log2(T) comparisons, and a worker that sends digests of states that it has not computed is detected.

A proof on disk commits to checkpoints only, so that `settle` recomputes the first segment whose ends differ.

A dispute refutes at least one worker. It proves nothing about the steps that it has not recomputed, in which both
workers may have cheated.

Source of the idea: refereed delegation of computation, for trainings as in Verde, arXiv 2502.19405.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from quorate.core.errors import DataError
from quorate.core.keys import is_signed
from quorate.proofs.claim import Job
from quorate.proofs.determinism import current_determinism, torch_threads
from quorate.proofs.procedure import Procedure, _match_release, require_same_training
from quorate.proofs.response import Proof, require_fitting
from quorate.proofs.state import State, digest_of_state
from quorate.proofs.verification import verify


class Party(Protocol):
    """A worker in a dispute, as the referee sees it."""

    def digest(self, step: int) -> bytes:
        """Return the digest of the worker's state after a step."""

    def state(self, step: int) -> State:
        """Return the worker's state after a step."""


class Prover:
    """A worker whose proof is on disk; states between two checkpoints are recomputed.

    Args:
        folder: the folder of the worker's proof.
        procedure: the training procedure, used to recompute states.
    """

    def __init__(self, folder: Path, procedure: Procedure) -> None:
        """Open a worker's proof in `folder`, to answer questions about its states in a dispute."""
        self.folder, self.proof, self._procedure = folder, Proof(folder, procedure), procedure
        self._cached: tuple[int, State] | None = None
        self.claim = self.proof.claim

    def digest(self, step: int) -> bytes:
        """Return the digest of the training state after `step` steps."""
        return digest_of_state(self.state(step))

    def state(self, step: int) -> State:
        """Return the training state after `step` steps, replaying from the preceding checkpoint or the cache."""
        job = self.claim.job
        number = job.checkpoints - 1 if step == job.steps else step // job.every
        first = job.checkpoint_step(number)
        if self._cached is not None and first < self._cached[0] <= step:
            first, state = self._cached
        else:
            state = self.proof.state(number)
        if first < step:
            with torch_threads(self.claim.platform.threads):
                state = self._procedure.replay(state, first, step, job.rand, job.every)
            self._cached = step, state
        return state


@dataclass(frozen=True)
class Outcome:
    """The outcome of a dispute.

    Args:
        step: a step after which the states differ, from 1; 0: the initial weights differ; None: the results are equal.
        correct: whether each worker has computed the steps in `recomputed` as the referee has. True says nothing about
            other steps, and nothing at all if the results are equal.
        comparisons: number of digests that were compared.
        recomputed: The steps that the referee has recomputed, from 1, beginning with a state on which both agree.
    """

    step: int | None
    correct: tuple[bool, bool]
    comparisons: int
    recomputed: range = range(0)


def settle(one: Prover, other: Prover, procedure: Procedure) -> Outcome:
    """Resolve a dispute between two proofs that are on this machine, by recomputing the first segment that differs.

    Raises:
        DataError: if they are not of this training, are damaged, or this machine or version can't reproduce them.
    """
    job = one.claim.job
    if job != other.claim.job:
        raise DataError("the two proofs are not for the same training run with the same nonce", "quorate proof show")
    procedure = _match_release(procedure, one.claim)
    require_same_training(procedure, job)
    for prover in (one, other):
        _require_comparable(prover, procedure)
    equal = [a == b for a, b in zip(one.proof.leaves, other.proof.leaves, strict=True)]
    if equal[-1]:
        return Outcome(None, (True, True), 0)
    number = equal.index(False)
    segments = [number - 1] if number else []
    correct = _is_correct(one, segments, procedure), _is_correct(other, segments, procedure)
    step = job.checkpoint_step(number)
    return Outcome(
        step, correct, number + 1, range(job.checkpoint_step(number - 1) + 1, step + 1) if number else range(0)
    )


def _require_comparable(prover: Prover, procedure: Procedure) -> None:
    """Raise if a proof does not match its signed claim, or comes from another determinism class than this machine's."""
    claim = prover.claim
    is_valid = is_signed(bytes.fromhex(claim.worker), claim.signing_payload(), bytes.fromhex(claim.signature))
    if not is_valid or prover.proof.root.hex() != claim.root:
        raise DataError(f"`{prover.folder}` is not the proof that its worker has signed", "quorate proof verify")
    with torch_threads(claim.platform.threads):
        differences = claim.determinism.differences(current_determinism(procedure.device))
    if differences:
        raise DataError(
            f"one of the trainings ran in another determinism class: {', '.join(differences)}",
            "run both trainings and this command on machines of one kind, with the same number of threads",
        )


def _is_correct(prover: Prover, segments: list[int], procedure: Procedure) -> bool:
    """Return whether a proof's initial weights match the seed, and these segments recompute bit for bit.

    Raises:
        DataError: if they differ, but the worker may be honest.
    """
    verdict = verify(prover.claim, prover.proof, segments, procedure, nonce=prover.claim.job.nonce)
    if verdict.doubt is not None:
        raise DataError(
            f"`{prover.folder}` differs from this machine's result, but its worker may be honest: {verdict.doubt}",
            "check each proof with `quorate proof verify --all`",
        )
    # A segment in which nothing changes is an error of the verdict, but not of the segment.
    return all(each.error is None for each in verdict.segments) if verdict.segments else verdict.accepted


def dispute(
    one: Party,
    other: Party,
    procedure: Procedure,
    job: Job,
    on_comparison: Callable[[int, bool], None] = lambda step, equal: None,
) -> Outcome:
    """Bisect to a step at which two workers' states start to differ, and recompute it to see who is correct.

    Args:
        procedure: the training, of which at most one step is recomputed.
        on_comparison: called with the step of each comparison, and whether the states are equal.
    """
    if one.digest(job.steps) == other.digest(job.steps):
        return Outcome(None, (True, True), 0)
    initial = procedure.begin(job.rand)
    initial_digest = digest_of_state(initial)
    correct = one.digest(0) == initial_digest, other.digest(0) == initial_digest
    if not all(correct):
        return Outcome(0, correct, 0)
    equal_at, differ_at, comparisons, agreed = 0, job.steps, 0, initial_digest
    while differ_at - equal_at > 1:
        middle = (equal_at + differ_at) // 2
        digests = one.digest(middle), other.digest(middle)
        comparisons += 1
        on_comparison(middle, digests[0] == digests[1])
        if digests[0] == digests[1]:
            equal_at, agreed = middle, digests[0]
        else:
            differ_at = middle
    before = _agreed_state(one, other, equal_at, agreed, initial)
    after = digest_of_state(procedure.replay(before, equal_at, differ_at, job.rand, job.every))
    correct = one.digest(differ_at) == after, other.digest(differ_at) == after
    return Outcome(differ_at, correct, comparisons, range(differ_at, differ_at + 1))


def _agreed_state(one: Party, other: Party, step: int, digest: bytes, initial: State) -> State:
    """Fetch the state with the agreed digest from whichever worker provides it."""
    for party in (one, other):
        state = party.state(step)
        if digest_of_state(state) == digest:
            require_fitting(state, initial, f"the state after step {step}")
            return state
    raise DataError(f"neither worker provides the state after step {step} whose digest both have sent")
