"""`quorate predict --private`: predictions whose inputs nobody else can read."""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path

from torch import Tensor

from quorate.cli.options import err_console
from quorate.cli.predict import print_csv
from quorate.core.cluster import Cluster
from quorate.core.errors import RunError
from quorate.core.extras import install_command
from quorate.core.files import to_json
from quorate.core.terminal import escape_controls
from quorate.core.units import size
from quorate.runs.final_model import Final
from quorate.serving.prediction_protocols import PredictionProtocol

_ANNOUNCED_BYTES = 10**9  # above this traffic, warn first that the simulation will be slow


def private(
    final: Final,
    inputs: Path | None,
    cluster: Path | None,
    out: Path | None,
    as_json: bool,
    protocol: PredictionProtocol | None = None,
) -> None:
    """Print the predicted classes like `predict`, using a simulated private protocol, and report its cost.

    Args:
        protocol: The protocol to simulate; None: two parties, unless cluster, model or inputs call for three.
    """
    if find_spec("cryptography") is None:
        raise RunError("private prediction needs the package `cryptography`", install_command("federation"))
    from quorate.privacy.private_prediction.conversion import choose_classes
    from quorate.runs import final_model
    from quorate.runs.model import predictor
    from quorate.runs.recipe.cluster_file import load_cluster
    from quorate.serving import prediction_files
    from quorate.serving.private import simulation as private_prediction
    from quorate.serving.private.inputs import check_on_inputs, name_largest_input

    if inputs is None:
        private_prediction.require_test_data(final)
    rows = None if inputs is None else predictor.read_inputs(final, inputs)
    for note in () if rows is None else rows.notes:
        err_console.print(escape_controls(note), markup=False)
    if out is not None and rows is not None:
        prediction_files._require_alignment(out, rows)
    if out is not None and not (rows is not None and rows.is_table and out.suffix in prediction_files.TABLES):
        prediction_files.require_npz(out)
    machines = None if cluster is None else load_cluster(cluster, PredictionProtocol.TWO_PARTY.ranks, needs_speed=False)
    if machines is not None:
        _note_unused_settings(machines)
    x, y = final_model.test_data(final) if rows is None else (rows.x, rows.y)
    plain = final_model.predictions(final, final_model.outputs(final, x))
    if plain.is_floating_point():
        private_prediction.require_binary_classifier(final)
        plain = choose_classes(final.module, plain)
        y = (y > 0).long().flatten() if y is not None and y.numel() == len(y) else None
        err_console.print("the model has one output: class 1 is the label 1, and class 0 the label 0 or -1")
    final = check_on_inputs(final, x)
    private_prediction.offer(final)  # what is wrong with the model is not the fault of a row
    with name_largest_input(final, x):
        if _choose_protocol(final, x, machines, protocol) is PredictionProtocol.TWO_PARTY:
            found = private_prediction.simulate_two_parties(final, x, machines)
        else:
            if cluster is not None:
                machines = load_cluster(cluster, PredictionProtocol.THREE_PARTY.ranks, needs_speed=False)
            found = private_prediction.simulate(final, x, machines)
    if rows is not None and rows.decision is not None and rows.decision.threshold != 0.5:
        err_console.print("a private prediction is the most likely class; it does not apply the run's `threshold`")
    measures = {"agreement": float((found.classes == plain).double().mean())}
    if y is not None and y.shape == found.classes.shape:
        measures["accuracy"] = float((found.classes == y).double().mean())
    text = ", ".join(f"{name} {value:.4f}" for name, value in measures.items())
    err_console.print(
        f"{text}, on {len(x)} samples; agreement is with the model's non-private predictions", markup=False
    )
    for line in found.summary():
        err_console.print(line, markup=False)
    table = prediction_files.as_table(rows, list(found.classes)) if rows is not None and rows.is_table else None
    if out is not None:
        if table is not None and out.suffix in prediction_files.TABLES:
            prediction_files.write_table(out, table)
        else:
            prediction_files.write(out, None, found.classes)
        err_console.print(f"written: {out}", markup=False)
    if as_json:
        costs = {"private": found.facts(), "protocol": found.protocol.value}
        columns: predictor.Table = {"prediction": found.classes.tolist()}
        if rows is not None:
            columns = predictor.align_with_inputs(rows, columns, "keys")
        print(to_json({"measures": measures, **columns, **costs}))
    elif out is None and table is not None:
        print_csv(prediction_files.to_csv(table))
    elif out is None:
        print(*found.classes.tolist(), sep="\n")


def _note_unused_settings(cluster: Cluster) -> None:
    """Print a note for each setting of the cluster file that has no effect on a private prediction."""
    has_speed = "seconds_per_sample" in cluster.model_fields_set and cluster.seconds_per_sample != "measured"
    if has_speed or any(each.seconds_per_sample is not None for each in cluster.node):
        err_console.print("the cluster's `seconds_per_sample` is not used: computing is timed on this machine")
    if cluster.event:
        err_console.print("the cluster's events are not simulated")


def _choose_protocol(
    final: Final, x: Tensor, machines: Cluster | None, asked: PredictionProtocol | None
) -> PredictionProtocol:
    """Return the protocol to simulate. Print a note if it is not the default, or if the simulation will be slow."""
    from quorate.privacy.private_prediction.protocol import require_inputs
    from quorate.serving.private import simulation

    if asked is PredictionProtocol.THREE_PARTY:
        return asked
    offered = simulation.offer(final)
    if asked is None and (obstacle := simulation.find_two_party_obstacle(offered, x, machines)):
        require_inputs(x)
        err_console.print(f"using --protocol three-party, with two helper servers: {obstacle}", markup=False)
        return PredictionProtocol.THREE_PARTY
    if (total := simulation.plan_two_parties(offered, x).estimate_bytes() * len(x)) > _ANNOUNCED_BYTES:
        err_console.print(
            f"two parties send about {size(total)} for {len(x)} inputs; --protocol three-party is faster",
            markup=False,
        )
    return PredictionProtocol.TWO_PARTY
