"""Verification of a proof: the signature, the settings, the data, the initial weights, and recomputed segments.

In the worker's determinism class, the bits must be equal. In another class, rounding errors differ, and the end of a
segment must be within a calibrated tolerance of the verifier's own. In nearly all segments, it must also be as close as
rounding explains; see `quorate.proofs.rounding`.

Source of the idea: Jia, Yaghini, Choquette-Choo, Dullerud, Thudi, Chandrasekaran and Papernot, "Proof-of-learning:
definitions and practice", IEEE S&P 2021. Commitments and challenges differ from theirs.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from math import inf
from pathlib import Path

from quorate.core.digests import tensor_digest
from quorate.core.errors import DataError, QuorateError, RunError
from quorate.core.keys import is_signed
from quorate.proofs.claim import Claim, Job, differing_settings
from quorate.proofs.determinism import current_determinism, torch_threads
from quorate.proofs.merkle import root_from_opening
from quorate.proofs.procedure import (
    HasUntrained,
    MayCompareBits,
    MayDeliverOtherModel,
    Procedure,
    _match_release,
    bind_replay,
    explain_version,
    group_weights,
    make_job,
)
from quorate.proofs.response import CheckpointSource, NotRequested, Proof
from quorate.proofs.rounding import divide, is_rounded_copy, measure_excess
from quorate.proofs.state import (
    REST,
    WEIGHTS,
    State,
    checkpoint_leaf,
    digest_of_state,
    distance,
    dtypes_and_shapes,
    norm,
)
from quorate.proofs.store import read_tensors

_ONE_OUTLIER_IN = 50  # segments may be farther than rounding explains, since probes can miss a rare event


@dataclass(frozen=True)
class Tolerance:
    """The largest accepted distance between a segment's end and the verifier's own, in another determinism class.

    Args:
        weights: the limit for the weights, relative to the distance that they move in the segment.
        rest: the limit for optimizer state and everything else, relative to its Euclidean norm.
    """

    weights: float
    rest: float


@dataclass(frozen=True)
class SegmentResult:
    """The result of recomputing a segment.

    Args:
        number: the segment's number, counted from 0.
        error: why the segment is invalid; None if it is valid.
        distance: distance of the weights from the verifier's, relative to their movement in the segment; 0 for equal
            bits.
        unchanged: whether nothing but counters has changed in the segment.
        rest_distance: The distance of optimizer state and everything else, relative to its norm.
        exact: Whether the end has the verifier's bits, if the segment is valid.
        excess: The distance as a multiple of the largest one that rounding explains; 0 if it was not measured.
        doubt: Why an honest worker could have this error, too; None if the error is the worker's.
    """

    number: int
    error: str | None
    distance: float = 0.0
    unchanged: bool = False
    rest_distance: float = 0.0
    exact: bool = True
    excess: float = 0.0
    doubt: str | None = None


@dataclass(frozen=True)
class Verdict:
    """The result of verifying a proof.

    Args:
        errors: why the claim itself, or the training as a whole, is invalid.
        segments: the recomputed segments.
        cost: the recomputed steps, as a fraction of all training steps.
        exact: whether equal bits were required; false if a tolerance was applied.
        tolerance: The tolerance that was applied; None if equal bits were required.
        doubt: Why an honest worker could have all the errors that were found. The proof is then not accepted, but is
            no evidence against the worker. None if it is accepted, or an error is the worker's.
    """

    errors: tuple[str, ...]
    segments: tuple[SegmentResult, ...] = ()
    cost: float = 0.0
    exact: bool = True
    tolerance: Tolerance | None = None
    doubt: str | None = None

    @property
    def accepted(self) -> bool:
        """Whether there is no error."""
        return not self.errors and all(segment.error is None for segment in self.segments)

    @property
    def outliers(self) -> tuple[SegmentResult, ...]:
        """The segments that are within the tolerance, but farther from the verifier's than rounding explains."""
        return _outliers(self.segments)


def claim_errors(claim: Claim, procedure: Procedure, nonce: str, worker: bytes | None) -> list[str]:
    """Return the errors of a claim that can be found without its checkpoints.

    Args:
        procedure: the training that was agreed on.
        nonce: the nonce that was drawn for the worker.
        worker: the expected worker's public key; None: accept any.
    """
    errors, job = [], claim.job
    if not is_signed(bytes.fromhex(claim.worker), claim.signing_payload(), bytes.fromhex(claim.signature)):
        errors.append("the signature is invalid")
    if worker is not None and claim.worker != worker.hex():
        errors.append(f"it is signed by {claim.worker[:16]}..., not by {worker.hex()[:16]}...")
    expected = make_job(_match_release(procedure, claim), nonce, job.every)
    if job.nonce != expected.nonce:
        errors.append("it has another nonce: it may be a replayed proof, or that of another worker")
    if (job.data, job.samples) != (expected.data, expected.samples):
        errors.append(
            f"it has different training data: {job.samples} samples with the root {job.data[:16]}..., not"
            f" {expected.data[:16]}..."
        )
    if job.steps != expected.steps:
        errors.append(f"it has {job.steps} steps, not {expected.steps}")
    errors += differing_settings(job.declared, expected.declared)
    if job.declared.get("kept_weights") != expected.declared.get("kept_weights"):
        errors.append(
            "worker and verifier must have the same frozen weights: load them from one file, or, if they are only"
            " random, give both sides `initialize=quorate.proofs.loop.reset_weights` and record again"
        )
    return errors


def verify(
    claim: Claim,
    checkpoints: CheckpointSource,
    segments: Sequence[int],
    procedure: Procedure,
    *,
    nonce: str = "",
    worker: bytes | None = None,
    model: Path | None = None,
    tolerance: Tolerance | None = None,
    threads: int | None = None,
    on_segment: Callable[[SegmentResult], None] = lambda segment: None,
) -> Verdict:
    """Verify a claim, and recompute segments of the training.

    Args:
        checkpoints: the worker's checkpoints.
        segments: numbers of the segments to recompute, drawn after the claim was made.
        procedure: the training that was agreed on.
        nonce, worker: see `claim_errors`.
        model: a safetensors file of the delivered model, to compare with the proven one; None: no comparison.
        tolerance: the accepted distances, needed if this machine's determinism class differs from the worker's; see
            `calibrate`.
        threads: number of torch's threads here; None: that of the worker.
        on_segment: called with the result of each segment.

    Raises:
        DataError: if this machine is of another determinism class, and there is no tolerance.
    """
    procedure = _match_release(procedure, claim)
    errors = claim_errors(claim, procedure, nonce, worker)
    if errors:
        return Verdict(tuple(errors), doubt=_explain_other_job(claim, procedure, nonce, errors))
    with torch_threads(threads or claim.platform.threads):
        here = current_determinism(procedure.device)
        differences, alike = claim.determinism.differences(here), claim.determinism.rounds_alike(here)
        if differences and tolerance is None:
            raise DataError(
                f"the training ran in another determinism class: {', '.join(differences)}",
                "measure the effect with `quorate proof calibrate`, and pass its result as --tolerance",
            )
        tolerance = tolerance if differences or not alike else None
        doubt = explain_version(procedure, claim)
        if doubt is None and (claim.platform.device == "cpu") != (here.device == "cpu"):
            doubt = (
                "the CPU and GPUs draw different random numbers from the same seed: verify on the worker's kind of"
                " device"
            )
        if doubt is None and tolerance is None and not alike:
            doubt = (
                "this machine rounds differently from the worker's: measure the effect with `quorate proof calibrate`,"
                " and pass its result as --tolerance"
            )
        verifier = _Verifier(claim, checkpoints, procedure, tolerance, doubt)
        verdict = Verdict((), exact=tolerance is None, tolerance=tolerance)
        if (failure := verifier.check_start() or verifier.check_end(model)) is not None:
            return replace(verdict, errors=(failure[0],), doubt=failure[1])
        results = []
        for number in segments:
            results.append(verifier.recompute(number))
            on_segment(results[-1])
    job = claim.job
    steps = sum(job.checkpoint_step(number + 1) - job.checkpoint_step(number) for number in segments)
    standstill, beyond_rounding = _check_unchanged_segments(results, job), _check_outliers(results, job)
    doubts = [each.doubt for each in results if each.error is not None] + [doubt] * len(beyond_rounding)
    doubts += ["training that has converged also changes nothing; verify it with `--all`"] * len(standstill)
    return replace(
        verdict,
        errors=standstill + beyond_rounding,
        segments=tuple(results),
        cost=steps / job.steps,
        doubt=doubts[0] if doubts and all(doubts) else None,
    )


def _explain_other_job(claim: Claim, procedure: Procedure, nonce: str, errors: Sequence[str]) -> str | None:
    """Return an innocent explanation if a claim's only error is its nonce or its data; None if there is none."""
    job = claim.job
    if len(errors) == 1 and job.nonce and not nonce:
        return "no nonce was given; pass the one that you have drawn for this worker as --nonce"
    expected = make_job(procedure, nonce, job.every)
    if len(errors) > 1 or (job.data, job.samples) == (expected.data, expected.samples):
        return None
    here = current_determinism(procedure.device)
    if job.samples == expected.samples and not claim.determinism.rounds_alike(here):
        return (
            "this machine rounds differently from the worker's, so samples that are generated or normalised on loading"
            " may have different bits: load them from the same file on both machines"
        )
    return explain_version(procedure, claim)


def _outliers(results: Sequence[SegmentResult]) -> tuple[SegmentResult, ...]:
    """Return the valid segments that are farther from the verifier's result than rounding explains."""
    return tuple(each for each in results if each.error is None and each.excess > 1)


def count_allowed_outliers(count: int) -> int:
    """Return how many of `count` recomputed segments may be farther from the verifier's than rounding explains."""
    return 0 if count < 4 else 1 + count // _ONE_OUTLIER_IN


def _check_outliers(results: Sequence[SegmentResult], job: Job) -> tuple[str, ...]:
    """Return an error if too many segments are within the tolerance, but farther than rounding explains."""
    outliers = _outliers(results)
    if len(outliers) <= count_allowed_outliers(len(results)):
        return ()
    worst = max(outliers, key=lambda each: each.excess)
    return (
        f"{len(outliers)} of {len(results)} segments are within the tolerance, but farther from the recomputed ones"
        f" than rounding explains: steps {job.checkpoint_step(worst.number) + 1} to"
        f" {job.checkpoint_step(worst.number + 1)} are"
        f" {worst.excess:.3g} times as far",
    )


def _check_unchanged_segments(results: Sequence[SegmentResult], job: Job) -> tuple[str, ...]:
    """Return an error if the state does not change in some segments, unless all segments were recomputed.

    A single forged segment is enough to insert a model, and an optimizer state that never changes it again. All later
    segments are then valid, at no cost to the worker.
    """
    unchanged = [segment.number for segment in results if segment.unchanged]
    if not unchanged or len({segment.number for segment in results}) == job.checkpoints - 1:
        return ()
    return (
        f"nothing changes in {len(unchanged)} of {len(results)} segments, first in steps"
        f" {job.checkpoint_step(unchanged[0]) + 1} to {job.checkpoint_step(unchanged[0] + 1)}: the training has"
        " converged there, or one forged segment has stopped it; `--all` finds out",
    )


_Failure = tuple[str, str | None]
"""An error, and why an honest worker could have it, too."""


class _Verifier:
    """Checks single segments of a training against the worker's commitment.

    Args:
        doubt: Why the verifier's results could differ from an honest worker's; None if they can't.
    """

    def __init__(
        self,
        claim: Claim,
        checkpoints: CheckpointSource,
        procedure: Procedure,
        tolerance: Tolerance | None,
        doubt: str | None,
    ) -> None:
        """Store the claim and its checkpoints, and recompute the initial state from the job's seed."""
        self._claim, self._checkpoints, self._procedure, self._tolerance = claim, checkpoints, procedure, tolerance
        self._job, self._rand, self._doubt = claim.job, claim.job.rand, doubt
        self._initial = procedure.begin(self._rand)

    def _is_committed(self, number: int, state: State) -> bool:
        """Return whether a state is the one that the worker has committed to."""
        job, step = self._job, self._job.checkpoint_step(number)
        drawn = self._procedure.drawn(step, job.checkpoint_step(number + 1), self._rand)
        leaf = checkpoint_leaf(step, digest_of_state(state), drawn)
        root = root_from_opening(leaf, number, job.checkpoints, self._checkpoints.opening(number))
        return root is not None and root.hex() == self._claim.root

    def check_start(self) -> _Failure | None:
        """Check that the committed initial weights follow from the seed, up to rounding if there is a tolerance."""
        try:
            if self._is_committed(0, self._initial):
                return None
            if self._tolerance is not None:
                state = self._checkpoints.state(0, self._initial)
                if self._is_committed(0, state) and is_rounded_copy(self._initial, state):
                    return None
        except QuorateError as error:
            return f"its initial weights can't be checked: {error.problem}", self._explain_error(error)
        return "its initial weights, or the first samples, do not follow from the seed", self._doubt

    def _explain_error(self, error: Exception) -> str | None:
        """Return an innocent explanation for a missing checkpoint or a failed replay; None if there is none."""
        if isinstance(error, NotRequested):
            return "a tolerance needs more checkpoints than were requested: `quorate proof challenge --ends`"
        if not isinstance(error, RunError):
            return None
        procedure = self._procedure
        if self._tolerance is not None and isinstance(procedure, MayCompareBits) and procedure.compares_bits:
            return "the workers of this program compare bits: verify on a machine like the worker's"
        return self._doubt

    def _reject_uncommitted(self, number: int, checkpoint: int) -> SegmentResult:
        """Return the result of a segment with a checkpoint that is not the committed one."""
        step, doubt = self._job.checkpoint_step(checkpoint), None
        if isinstance(self._checkpoints, Proof) and not self._checkpoints.is_stored(checkpoint):
            doubt = self._doubt
            if doubt is None and self._tolerance is not None:
                doubt = (
                    "the proof lacks checkpoints that only the worker's machine can recompute: request them with"
                    " `quorate proof challenge --ends`"
                )
        error = f"the checkpoint of step {step} is not the one that was committed to"
        return SegmentResult(number, error, inf, doubt=doubt)

    def check_end(self, model: Path | None) -> _Failure | None:
        """Check that the last checkpoint is the committed one and matches the delivered model.

        Return the failure, or None if there is none.
        """
        last = self._job.checkpoints - 1
        try:
            state = self._checkpoints.state(last, self._initial)
            if not self._is_committed(last, state):
                return "its last checkpoint is not the one that was committed to", None
            if model is not None:
                proven = dict(self._procedure.model_at(state, self._rand))
                delivered = read_tensors(model, {**self._initial, **{f"model/{name}": proven[name] for name in proven}})
                if isinstance(self._procedure, HasUntrained):
                    for name in self._procedure.untrained(self._rand) - delivered.keys():
                        del proven[name]
                if not self._is_proven_model(delivered, proven):
                    procedure = self._procedure
                    doubt = procedure.explain_other_model() if isinstance(procedure, MayDeliverOtherModel) else None
                    return f"the model in `{model}` is not the proven one", doubt
        except QuorateError as error:
            return f"its last checkpoint can't be checked: {error.problem}", None
        except Exception as error:  # as in `recompute`
            return f"its last checkpoint has no model of this training: {error!s:.200}", None
        return None

    def _is_proven_model(self, delivered: State, proven: State) -> bool:
        """Return whether the delivered model equals the proven one, up to rounding if there is a tolerance."""
        if digest_of_state(delivered) == digest_of_state(proven):
            return True
        return self._tolerance is not None and is_rounded_copy(proven, delivered, 1e-6)

    def recompute(self, number: int) -> SegmentResult:
        """Recompute a segment from its committed checkpoint, and compare the result with the worker's."""
        job, checkpoints = self._job, self._checkpoints
        first, last = job.checkpoint_step(number), job.checkpoint_step(number + 1)
        try:
            before = checkpoints.state(number, self._initial)
            if not self._is_committed(number, before):
                return self._reject_uncommitted(number, number)
            mine = self._procedure.replay(before, first, last, self._rand, job.every)
            if self._is_committed(number + 1, mine):
                return SegmentResult(number, None, unchanged=_is_unchanged(before, mine))
            if self._tolerance is None:
                return SegmentResult(number, f"steps {first + 1} to {last} give different bits", inf, doubt=self._doubt)
            after = checkpoints.state(number + 1, self._initial)
            if not self._is_committed(number + 1, after):
                return self._reject_uncommitted(number, number + 1)
            return self._compare(number, before, mine, after, self._tolerance)
        except QuorateError as error:
            return SegmentResult(number, error.problem, inf, doubt=self._explain_error(error))
        except Exception as error:  # a forged state can cause any exception in a model or an optimizer
            return SegmentResult(
                number, f"the training can't continue from the checkpoint of step {first}: {error!s:.200}", inf
            )

    def _compare(self, number: int, before: State, mine: State, after: State, tolerance: Tolerance) -> SegmentResult:
        """Compare the end of a segment with the verifier's own: by the tolerance, and by the effect of rounding."""
        if dtypes_and_shapes(after) != dtypes_and_shapes(mine):
            return SegmentResult(number, "the state at its end has different tensors", inf, doubt=self._doubt)
        job, procedure = self._job, self._procedure
        first, last = job.checkpoint_step(number), job.checkpoint_step(number + 1)
        start, *ends = (group_weights(procedure, each) for each in (before, mine, after))
        replay = bind_replay(procedure, job, number, before)
        weights, rest = relative_distances(start, *ends)
        excess = measure_excess(start, ends[0], ends[1], replay, last - first, self._rand.fold("rounding", number))
        result = SegmentResult(number, None, weights, _is_unchanged(before, mine), rest, False, excess)
        if not weights <= tolerance.weights:
            error = f"its weights have the relative distance {weights:.3g}, above {tolerance.weights:.3g}"
        elif not rest <= tolerance.rest:
            error = f"its optimizer state and buffers have the relative distance {rest:.3g}, above {tolerance.rest:.3g}"
        else:
            return result
        chaotic = (
            "rounding alone can move this training farther than the tolerance: verify on a machine like the worker's,"
            " or agree on more frequent checkpoints"
        )
        return replace(result, error=error, unchanged=False, doubt=chaotic if excess <= 1 else self._doubt)


def _is_unchanged(before: State, after: State) -> bool:
    """Return whether nothing but counters has changed; NaN never changes.

    Weights alone are not enough: in some programs, the common parameters change only after many steps.
    """
    return all(
        name in before and tensor_digest(before[name]) == tensor_digest(each)
        for name, each in after.items()
        if each.dim()
    )


def relative_distances(before: State, mine: State, after: State) -> tuple[float, float]:
    """Return the distances between two results of a segment, for weights and other state, scaled as in `Tolerance`.

    Args:
        before: the state from which both started.
        mine: the verifier's result, to which the distances are relative.
    """
    rest = {name: each for name, each in mine.items() if name.startswith(REST)}
    # Counters separately, because large counters of steps would hide the distances of all others.
    counters = [{name: rest.pop(name)} for name in list(rest) if not rest[name].dim()]
    ratios = [divide(distance(each, after, REST), norm(each, REST)) for each in (rest, *counters)]
    return divide(distance(mine, after, WEIGHTS), distance(mine, before, WEIGHTS)), max(ratios)
