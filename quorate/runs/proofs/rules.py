"""The choice of the rules by which a proof is verified: those of this version, or of an earlier one."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from quorate.core.errors import DataError
from quorate.proofs.claim import Claim
from quorate.proofs.procedure import Procedure
from quorate.proofs.response import CheckpointSource
from quorate.proofs.verification import Tolerance, verify
from quorate.runs.proofs.recipe_procedure import RecipeProcedure


def choose_rules(
    procedure: Procedure,
    claim: Claim,
    checkpoints: CheckpointSource,
    segments: Sequence[int],
    tolerance: Tolerance | None = None,
) -> tuple[Procedure, bool]:
    """Return the procedure with the rules that apply to a whole proof, and whether these are an earlier version's.

    Claims up to version 0.3 name no version. If their settings fit both sets of rules, the first segment that
    distinguishes the two decides.
    """
    if not isinstance(procedure, RecipeProcedure):
        return procedure, False
    reader = procedure.choose_padding(claim)
    reader = reader.choose_splits(claim.job) if claim.quorate else reader.choose_reading(claim.job)
    chosen, *others = candidates = reader.candidates(claim.job)
    with suppress(DataError):  # of another determinism class, which the command reports if it matters
        for number in segments if others else ():
            new, old = (
                verify(claim, checkpoints, [number], each, nonce=claim.job.nonce, tolerance=tolerance).segments
                for each in candidates
            )
            if new and old and old[0].distance < new[0].distance:
                return others[0], True
            if not new or new != old or new[0].error is not None:
                break
    return chosen, chosen.old_rules or reader is not procedure
