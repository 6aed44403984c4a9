"""The interface of a reproducible training run, which worker and verifier can replay from any checkpoint."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping, Set
from typing import Any, Protocol, runtime_checkable

import torch
from torch import Tensor

from quorate.core.digests import tensor_digest
from quorate.core.errors import DataError
from quorate.core.prng import Rand
from quorate.proofs import merkle
from quorate.proofs.claim import Claim, Job, differing_settings
from quorate.proofs.state import State
from quorate.tasks import Data
from quorate.tasks.data.reading import digest_batch, is_one_row, read_sample, require_repeatable


class Procedure(Protocol):
    """A training run as a pure function of a random stream; every replay gives the same bits."""

    @property
    def declared(self) -> Mapping[str, Any]:
        """The settings by name, as JSON values, on which worker and verifier must agree."""

    @property
    def data(self) -> Data:
        """The training samples."""

    @property
    def steps(self) -> int:
        """The number of steps."""

    @property
    def device(self) -> torch.device:
        """The device on which it computes."""

    def begin(self, rand: Rand) -> State:
        """Return the initial state, a new object that is not written to later."""

    def replay(self, state: State, first: int, last: int, rand: Rand, every: int) -> State:
        """Return the state after `last` steps, given the state after `first` steps, which is not written to.

        Args:
            every: steps between two checkpoints of the training.
        """

    def drawn(self, first: int, last: int, rand: Rand) -> bytes:
        """Return a digest of all random choices made in steps `first` to `last - 1`."""

    def model_at(self, state: State, rand: Rand) -> State:
        """Return the tensors of the trained model by name, given the final state."""


@runtime_checkable
class HasUntrained(Protocol):
    """A procedure whose model has parts that training does not change."""

    def untrained(self, rand: Rand) -> Set[str]:
        """Return the names of the untrained tensors in `model_at`, which a delivered model may omit."""


@runtime_checkable
class HasOtherWeights(Protocol):
    """A procedure whose states have weights under names that don't begin with "weights/"."""

    def rename_weights(self, state: State) -> State:
        """Return the same tensors in the same order, with all weights under "weights/"."""


@runtime_checkable
class DependsOnVersion(Protocol):
    """A procedure whose steps are Quorate's own code, so that a corrected version may give other results."""

    def explain_version(self, claim: Claim) -> str | None:
        """Return why an honest proof of the claim's version may differ from this version's results; None if not."""


@runtime_checkable
class MayCompareBits(Protocol):
    """A procedure whose workers may recompute one another's results."""

    @property
    def compares_bits(self) -> bool:
        """Whether workers compare results bit by bit.

        If they do, a checkpoint with different rounding can stop training.
        """


@runtime_checkable
class MayDeliverOtherModel(Protocol):
    """A procedure whose result may be the model of an earlier step."""

    def explain_other_model(self) -> str | None:
        """Return why an honest worker may deliver another model than that of the last step; None if it can't."""


@runtime_checkable
class _HasEarlierRules(Protocol):
    """A procedure that earlier releases have started in another way."""

    def _for_release(self, version: str, job: Job) -> Procedure:
        """Return the procedure as the release that has recorded a job ran it."""


def _match_release(procedure: Procedure, claim: Claim) -> Procedure:
    """Return the procedure as the claim's release ran it."""
    if isinstance(procedure, _HasEarlierRules):
        return procedure._for_release(claim.quorate, claim.job)
    return procedure


def group_weights(procedure: Procedure, state: State) -> State:
    """Return the state with all weights renamed under "weights/", as needed for measuring distances."""
    return procedure.rename_weights(state) if isinstance(procedure, HasOtherWeights) else state


def bind_replay(procedure: Procedure, job: Job, number: int, names: Iterable[str]) -> Callable[[State], State]:
    """Return a function that computes a segment, from and to states as `group_weights` returns them.

    Args:
        number: The number of the segment.
        names: The procedure's own names of the tensors at the start of the segment, in their order.
    """
    own, first, last = list(names), job.checkpoint_step(number), job.checkpoint_step(number + 1)

    def replay(state: State) -> State:
        """Recompute the segment from a start state; both states have the form that `group_weights` returns."""
        start = dict(zip(own, state.values(), strict=True))
        return group_weights(procedure, procedure.replay(start, first, last, job.rand, job.every))

    return replay


def explain_version(procedure: Procedure, claim: Claim) -> str | None:
    """Return why an honest proof of the claim's version may differ from this version's results; None if it can't."""
    return procedure.explain_version(claim) if isinstance(procedure, DependsOnVersion) else None


def make_job(procedure: Procedure, nonce: str, every: int) -> Job:
    """Build the `Job` (settings, data root, steps, nonce) that a worker commits to, and that a verifier expects.

    Args:
        nonce: hexadecimal digits, see `Job`.
        every: steps between two checkpoints.

    Raises:
        DataError: if the procedure has no steps or settings that are not JSON, or the nonce is invalid.
    """
    if every < 1 or procedure.steps < 1:
        raise DataError(
            f"steps and the steps between checkpoints must be at least 1; got {procedure.steps} and {every}"
        )
    try:
        bytes.fromhex(nonce)
    except ValueError as error:
        raise DataError(f"a nonce consists of hexadecimal digits; got `{nonce[:80]}`", "quorate proof nonce") from error
    try:
        declared = json.loads(json.dumps(dict(procedure.declared)))
    except (TypeError, ValueError) as error:
        raise DataError(f"the settings of a proven training must be JSON values: {error}") from error
    return Job(
        nonce=nonce.lower(),
        declared=declared,
        data=data_root(procedure.data).hex(),
        samples=len(procedure.data),
        steps=procedure.steps,
        every=every,
    )


def require_same_training(procedure: Procedure, job: Job) -> None:
    """Raise if a proof's job differs from the procedure's, since replaying it would be meaningless.

    Raises:
        DataError: with the differences.
    """
    expected = make_job(procedure, job.nonce, job.every)
    if expected != job:
        mine, theirs = ({**each.declared, "steps": each.steps, "data": each.data} for each in (expected, job))
        raise DataError(f"the proof is of another training: {'; '.join(differing_settings(theirs, mine))}")


def data_root(data: Data) -> bytes:
    """Return the Merkle root over all samples with their targets, in their order.

    A data set has the same root as its samples in two tensors. Random transforms are drawn from a fixed seed.

    Raises:
        DataError: if its samples can't be read again with the same result.
    """
    if data.in_memory:
        return merkle.Merkle([sample_leaf(x, y) for x, y in zip(data.x, data.y, strict=True)]).root
    require_repeatable(data)
    leaves = []
    for position in range(len(data)):
        parts = [each[0] if is_one_row(each) else each for each in read_sample(data, position)]
        leaves.append(merkle.leaf(*map(digest_batch, parts)))
    return merkle.Merkle(leaves).root


def sample_leaf(x: Tensor, y: Tensor) -> bytes:
    """Return the leaf of one sample with its target."""
    return merkle.leaf(tensor_digest(x), tensor_digest(y))
