"""`quorate predict --private`: predictions whose inputs nobody else can read."""

from __future__ import annotations

from importlib.util import find_spec
from pathlib import Path

from quorate.cli.options import err_console
from quorate.core.errors import RunError
from quorate.core.extras import install_command
from quorate.core.files import to_json
from quorate.runs.final_model import Final


def private(final: Final, inputs: Path | None, cluster: Path | None, out: Path | None, as_json: bool) -> None:
    """Print classes as `predict` does, and what it costs that nobody else learns them."""
    if find_spec("cryptography") is None:
        raise RunError("private prediction needs the package `cryptography`", install_command("federation"))
    from quorate.programs.private_prediction.roles import RANKS
    from quorate.runs import final_model
    from quorate.runs.recipe.cluster_file import load_cluster
    from quorate.serving import prediction_files
    from quorate.serving.private import simulation as private_prediction

    if out is not None:
        prediction_files.require_npz(out)
    machines = None if cluster is None else load_cluster(cluster, RANKS)
    x, y = final_model.test_data(final) if inputs is None else prediction_files.read(inputs)
    plain = final_model.predictions(final, final_model.outputs(final, x))
    if plain.is_floating_point():
        raise RunError("private prediction is for models that tell classes apart, and this one predicts numbers")
    found = private_prediction.simulate(final, x, machines)
    measures = {"agreement": float((found.classes == plain).double().mean())}
    if y is not None and y.shape == found.classes.shape:
        measures["accuracy"] = float((found.classes == y).double().mean())
    text = ", ".join(f"{name} {value:.4f}" for name, value in measures.items())
    err_console.print(f"{text}, on {len(x)} samples; agreement with the model itself", markup=False)
    for line in found.summary():
        err_console.print(line, markup=False)
    if out is not None:
        prediction_files.write(out, None, found.classes)
        err_console.print(f"written: {out}", markup=False)
    if as_json:
        print(to_json({"measures": measures, "prediction": found.classes.tolist(), "private": found.facts()}))
    elif out is None:
        print(*found.classes.tolist(), sep="\n")
