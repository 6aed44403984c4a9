"""Parse the arguments of the `quorate proof` commands, and format their verdicts as text and as JSON."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING

from quorate.core.errors import DataError, QuorateError, RecipeError

if TYPE_CHECKING:
    from quorate.proofs.claim import Claim, Job
    from quorate.proofs.dispute import Outcome
    from quorate.proofs.procedure import Procedure
    from quorate.proofs.verification import SegmentResult, Verdict
    from quorate.runs.recipe.recipe import Recipe

_FORGED_SHARES = (0.5, 0.1, 0.01)  # for which the probability of detection is printed


def load_procedure(trained: str, size: int | None, data: Path | None) -> Procedure:
    """Load the training procedure named on the command line: a recipe, or a function that returns a `Loop`.

    Raises:
        QuorateError: if the procedure does not exist, or can't be replayed.
    """
    from quorate.core import registry
    from quorate.proofs.loop import Loop
    from quorate.runs.proofs.recipe_procedure import RecipeProcedure
    from quorate.runs.recipe.recipe import load

    if trained.endswith(".py"):
        raise RecipeError(f"`{trained}` is not a recipe; name a function in it", f"{trained}:agreed")
    if ":" not in trained:
        recipe = load(Path(trained))
        return RecipeProcedure(recipe, size or recipe.workers, data)
    loop = registry.find("program", trained)()
    if not isinstance(loop, Loop):
        raise RecipeError(f"`{trained}` returns {type(loop).__name__}, not a `quorate.proofs.loop.Loop`")
    return loop


def require_provable(recipe: Recipe, data: Path | None) -> list[str]:
    """Validate a recipe as `quorate proof record` would, and return the notes that command would print.

    Raises:
        QuorateError: with the setting to change.
    """
    from quorate.proofs.procedure import make_job
    from quorate.runs.proofs.recipe_procedure import RecipeProcedure
    from quorate.runs.proofs.recorder import describe_conditions

    procedure = RecipeProcedure(recipe, recipe.workers, data)
    make_job(procedure, "", 1)
    procedure.require_recordable(recipe.rand)
    return describe_conditions(recipe)


def read_claim(path: Path) -> Claim:
    """Read a claim from its file, or from the folder of a proof.

    Raises:
        DataError: if it is missing or invalid.
    """
    from quorate.proofs import response
    from quorate.proofs.claim import FILE, Claim, read_document

    if path.is_dir() and not (path / FILE).exists():
        hint = None
        if (path / "proof" / FILE).exists():
            hint = f"{path / 'proof'}"
        elif (path / response.FILE).exists():
            hint = "a response is verified with the claim and the challenge that came before it: --claim --challenge"
        raise DataError(f"`{path}` has no `{FILE}`, so it is not a finished proof", hint)
    return read_document(path / FILE if path.is_dir() else path, Claim)


def public_key(text: str) -> bytes:
    """Parse a hexadecimal public key into its 32 bytes.

    Raises:
        QuorateError: if the text is not a public key.
    """
    try:
        key = bytes.fromhex(text)
    except ValueError:
        key = b""
    if len(key) != 32:
        raise QuorateError(
            f"`{text[:80]}` is not a public key, which has 64 hexadecimal digits", "quorate proof key FILE"
        )
    return key


def segment_line(job: Job, segment: SegmentResult) -> str:
    """Format the result of recomputing one segment as a line of text."""
    steps = f"steps {job.checkpoint_step(segment.number) + 1} to {job.checkpoint_step(segment.number + 1)}"
    if segment.error is not None:
        return f"{steps}: {'INVALID' if segment.doubt is None else 'differs'}: {segment.error}"
    if segment.exact and not segment.distance:
        return f"{steps}: equal bits"
    rest = f", of optimizer state and buffers {segment.rest_distance:.2g}" if segment.rest_distance else ""
    outlier = f"; {segment.excess:.3g} times what rounding explains" if segment.excess > 1 else ""
    return f"{steps}: relative distance {segment.distance:.2g}{rest}{outlier}"


def detection_probability(count: int, segments: int, forged: float) -> float:
    """Return the probability of detecting a forgery, in [0, 1].

    Args:
        count: number of recomputed segments, drawn without replacement.
        segments: total number of segments in the training run.
        forged: fraction of forged segments, rounded to at least one segment.
    """
    bad = max(1, round(forged * segments))
    missed = 1.0
    for number in range(count):
        missed *= max(0, segments - bad - number) / (segments - number)
    return 1 - missed


def verdict_lines(claim: Claim, verdict: Verdict) -> Iterator[str]:
    """Yield the lines of a verdict, with the probability of detecting a forgery."""
    for error in verdict.errors:
        yield f"{'INVALID' if verdict.doubt is None else 'differs'}: {error}"
    if not verdict.accepted:
        yield "rejected" if verdict.doubt is None else f"not verified, but the worker may be honest: {verdict.doubt}"
        return
    segments, count = claim.job.checkpoints - 1, len(verdict.segments)
    how = "compared bit by bit" if verdict.exact else "compared within the tolerance"
    yield f"accepted: {count} of {segments} segments, {verdict.cost:.1%} of the training, recomputed and {how}"
    yield from _describe_distances(verdict)
    if count < segments:
        found = {share: _format_chance(detection_probability(count, segments, share)) for share in _FORGED_SHARES}
        chances = [f"{chance} if {share:.0%} of the segments were forged" for share, chance in found.items()]
        chances.append(f"{_format_chance(count / segments)} if a single segment was")
        forgery = "a forgery" if verdict.exact else "a forgery beyond the tolerance"
        yield f"probability of detecting {forgery}: {', '.join(chances)}"
    if not claim.job.nonce:
        yield "no nonce: it may be a replayed proof, or that of another worker"


def _format_chance(probability: float) -> str:
    """Format a probability as a percentage, without rounding it to 0% or 100%."""
    if 0.995 <= probability < 1:
        return "over 99%"
    return "under 1%" if 0 < probability <= 0.005 else f"{probability:.0%}"


def _describe_distances(verdict: Verdict) -> Iterator[str]:
    """Yield lines that summarize the recomputed segments' distances, if a tolerance was applied."""
    if verdict.tolerance is None or not verdict.segments:
        return
    weights, rest = ([getattr(each, name) for each in verdict.segments] for name in ("distance", "rest_distance"))
    for name, found, limit in (
        ("weights", weights, verdict.tolerance.weights),
        ("optimizer state and buffers", rest, verdict.tolerance.rest),
    ):
        if name == "weights" or any(found):
            yield (
                f"relative distance of {name}: median {median(found):.2g}, largest {max(found):.2g},"
                f" tolerance {limit:.2g}"
            )
    yield (
        f"farther than rounding explains: {len(verdict.outliers)} of {len(verdict.segments)} segments;"
        " a forgery within the distances found is not ruled out"
    )


def describe_outcome(outcome: Outcome, folders: Sequence[Path], steps: int) -> Iterator[str]:
    """Yield lines that describe the outcome of a dispute between two proofs of a run with `steps` steps."""
    rest = "`quorate proof verify --all` checks a whole proof"
    if outcome.step is None:
        yield f"the results are equal; no step was recomputed, so both may be forged in the same way: {rest}"
        return
    if outcome.recomputed:
        checked = f"steps {outcome.recomputed[0]} to {outcome.step}"
        yield f"first difference: at the checkpoint of step {outcome.step} of {steps}; {checked} were recomputed"
    else:
        checked = "its initial weights"
        yield "first difference: the initial weights; no step was recomputed"
    for folder, correct in zip(folders, outcome.correct, strict=True):
        yield f"{folder}: " + (f"correct in {checked}; only this was checked" if correct else "INCORRECT")
    if any(outcome.correct) and len(outcome.recomputed) < steps:
        yield f"other steps may be forged, too: {rest}"


def verdict_json(verdict: Verdict, old_rules: bool = False) -> str:
    """Return a verdict as `quorate proof verify --json` prints it.

    Keys:
        accepted: whether there is no error.
        wrong: why the claim itself is invalid; [] if it is valid.
        parts: of each recomputed segment: `part`, its number, `wrong`, its error or null, `apart`, the relative
            distance of its weights from the recomputed ones, `rest_apart`, that of optimizer state and everything else,
            and `excess`, the distance as a multiple of the largest that rounding explains.
        cost: recomputed steps, as a share of the training.
        exact: whether equal bits were required; false if a tolerance was applied.
        tolerance: the tolerance that was applied, for `weights` and `rest`; null if equal bits were required.
        doubt: if the proof is not accepted, why the worker may be honest all the same; otherwise null.
        old_rules: true if compatibility rules were applied (see `docs/upgrading.md`); otherwise left out.
    """
    return json.dumps(
        {
            "accepted": verdict.accepted,
            "wrong": list(verdict.errors),
            "parts": [
                {
                    "part": each.number,
                    "wrong": each.error,
                    "apart": each.distance,
                    "rest_apart": each.rest_distance,
                    "excess": each.excess,
                }
                for each in verdict.segments
            ],
            "cost": verdict.cost,
            "exact": verdict.exact,
            "tolerance": None if verdict.tolerance is None else asdict(verdict.tolerance),
            "doubt": verdict.doubt,
            **({"old_rules": True} if old_rules else {}),
        }
    )
