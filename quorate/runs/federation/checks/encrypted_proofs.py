"""The checks and descriptions of `quorate check` for the task of a recipe with encrypted proofs."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from quorate.core import units
from quorate.core.errors import DataError, RecipeError
from quorate.federated.client import make_client
from quorate.federated.encrypted_proofs.checks import find_proofs
from quorate.federated.round_settings import least_samples
from quorate.runs.recipe.recipe import Recipe
from quorate.training.training import Training

if TYPE_CHECKING:
    from quorate.federated.encrypted_proofs.uploads import ProvenUpdates
    from quorate.privacy.encrypted_proofs.statement import Statement

_LIMITS = (
    "the proofs show that the rows are those committed, not that they are true; losses are not proven; the key holder"
    " is trusted for its verdicts; no third party has audited the method"
)


def check_task(recipe: Recipe, training: Training) -> None:
    """Reject a model, loss or data for which clients could not produce encrypted proofs.

    Raises:
        QuorateError: With what to change.
    """
    from quorate.federated.encrypted_proofs.statements import require_size
    from quorate.privacy.encrypted_proofs.ckks import load_context
    from quorate.privacy.encrypted_proofs.network import describe_network
    from quorate.privacy.encrypted_proofs.prover import require_table

    task = training.task
    network = describe_network(task)
    load_context()  # or say which extra is missing
    for is_used, what, hint in (
        (
            training.initial().element_size() == 2,
            "check an update more precisely than a model in 16 bits computes it",
            "convert the model and its inputs: `model.float()`",
        ),
        (
            recipe.early_stopping.metric is not None,
            "can't aggregate metrics for early stopping",
            "leave out [early_stopping]",
        ),
        (bool(task.unfreeze), "train all layers in each step", "leave out [unfreeze]"),
        (
            bool(task.distance_correlation),
            "don't support a distance correlation penalty",
            "leave out [distance_correlation]",
        ),
        (task.train.sampling_weights is not None, "use each row once in an epoch", "use a loader without weights"),
    ):
        if is_used:
            raise RecipeError(f"encrypted proofs {what}", hint)
    for statement in _make_extreme_statements(recipe, training)[-1:]:
        require_size(statement)
    for client, shard in enumerate(training.shards if _has_shards(recipe, training) else ()):
        try:
            if len(shard):
                require_table(network._read_table(task.train, shard))
        except DataError as error:
            raise DataError(f"client {client}: {error.problem}", error.hint) from error


def describe_proofs(recipe: Recipe, training: Training) -> list[tuple[str, str]]:
    """Return (label, text) lines on the costs and guarantees of encrypted proofs; [] for other recipes."""
    if (proofs := find_proofs(recipe.exchange)) is None:
        return []
    from quorate.privacy.encrypted_proofs.ckks import CIPHERTEXT_BYTES
    from quorate.privacy.encrypted_proofs.verifier import compute_tolerance

    uploads = recipe.program.keywords["rounds"] + proofs.repeats
    unchecked = "" if proofs.share == 1 else ", and the others are summed unchecked"
    texts = [f"{100 * proofs.share:g} % of the uploads are checked{unchecked}; a client signs at most {uploads}"]
    tolerance = "`proof_tolerance`"
    if statements := _make_extreme_statements(recipe, training):
        rows, update, witness = (units.size(CIPHERTEXT_BYTES * count) for count in statements[-1].counts)
        texts.append(
            f"a client sends up to {rows} of rows once, then {update} of update and {witness} of proof per round"
        )
        tolerance = f"{max(compute_tolerance(each) / each.weight for each in statements):.2g}"
    texts.append(f"a forgery of norm e passes a check with a probability of about 0.8 x {tolerance} / e")
    return [("" if place else "encrypted proofs", text) for place, text in enumerate([*texts, _LIMITS])]


def _has_shards(recipe: Recipe, training: Training) -> bool:
    """Return whether the training data of all clients are on this machine."""
    return training.size == recipe.workers and not training.task.train.absent


def _make_extreme_statements(recipe: Recipe, training: Training) -> list[Statement]:
    """Return the first-round proof statements of the smallest and largest client; [] if their data are elsewhere.

    Raises:
        RecipeError: If the smallest client's weight in the sum would be too small.
    """
    from quorate.federated.encrypted_proofs.statements import LEAST_WEIGHT, view_round

    if not _has_shards(recipe, training):
        return []
    clients = make_client(recipe.program, training, recipe.exchange, recipe.workers)
    least = max(1, least_samples(recipe.program.keywords.get("require")))
    counts = [rows for each in enumerate(training.shards) if (rows := clients.samples(*each)) >= least]
    if not counts:
        return []
    updates, unit = cast("ProvenUpdates", clients.protected), 2 ** (max(counts) - 1).bit_length()
    if min(counts) < LEAST_WEIGHT * unit:
        raise RecipeError(
            f"a client with {min(counts)} rows is too small for encrypted proofs when another has {max(counts):,}",
            f"require = {{samples = {LEAST_WEIGHT * unit:.0f}}} in [program]",
        )
    views = (view_round(training, clients.settings, clients.size, 0, 0, rows) for rows in (min(counts), max(counts)))
    return [updates.make_statement(local, training.initial(), local.samples / unit) for local in views]
