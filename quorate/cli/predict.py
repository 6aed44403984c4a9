"""The commands that use a run's final model: predict, export."""

from __future__ import annotations

from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from quorate.cli.declarations import Command
from quorate.cli.devices import Device, Threads, set_up_device
from quorate.cli.extensions import extension
from quorate.cli.options import Accept, Data, Machines, RunFolder, err_console, out_console
from quorate.core.errors import RunError
from quorate.core.files import quote_path, to_json
from quorate.core.terminal import escape_controls
from quorate.serving.prediction_protocols import PredictionProtocol

Whose = Annotated[
    int | None,
    typer.Option(
        "--client", metavar="I", help="Use the personal model of client I, in personalised federated learning."
    ),
]


class Form(StrEnum):
    """File formats of exported models."""

    SAFETENSORS = "safetensors"
    TORCH_EXPORT = "torch-export"
    ONNX = "onnx"
    PRETRAINED = "pretrained"


@Command("Use the model", 1, "predict with the model of a run")
def predict(
    run: RunFolder,
    inputs: Annotated[
        Path | None,
        typer.Argument(
            help="A table with the columns of the task's data; an image, or a folder of images; `.npy`; or `.npz` or"
            " `.safetensors` with `x` and optionally `y`. Default: the task's test data.",
            show_default=False,
        ),
    ] = None,
    client: Whose = None,
    out: Annotated[
        Path | None,
        typer.Option(
            help="Write `output` and `prediction` to this .npz file, or a table to this .csv or .xlsx file.",
            show_default=False,
        ),
    ] = None,
    data: Data = None,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print one JSON object instead of one line per sample.")
    ] = False,
    private: Annotated[
        bool,
        typer.Option(
            "--private",
            help=(
                "Simulate private prediction: the model's owner can't read the inputs, and the client can't read the"
                " model."
            ),
        ),
    ] = False,
    cluster: Machines = None,
    protocol: Annotated[
        PredictionProtocol | None,
        typer.Option(
            help=(
                "With --private. two-party: only the client and the model's owner; three-party: with two helper servers"
                " that must not collude. Default: two-party, unless the cluster, the model or the inputs require"
                " three-party."
            ),
            show_default=False,
        ),
    ] = None,
    device: Device = None,
    threads: Threads = None,
    accept: Accept = None,
) -> None:
    """Predict with a run's model. Prints one line per input to standard output, and metrics to standard error.

    If the input is a table, the output is a table too, and its rows keep their keys.
    """
    from quorate.runs import final_model, run_folder
    from quorate.runs.model import predictor
    from quorate.serving import prediction_files
    from quorate.tasks.common.properties import find_run_properties

    if private and device not in (None, "cpu"):
        raise RunError("a private prediction computes on the CPU only", "leave out --device")
    if find_run_properties(run_folder.read(run)).streams_clicks:
        if private or device not in (None, "cpu", "auto") or (client, cluster, protocol) != (None, None, None):
            raise RunError(
                "a `streamed_clicks` run supports only plain prediction with its single model, on the CPU",
                "give only a file, --out, --data, --threads or --json",
            )
        set_up_device("cpu", threads)
        _predict_clicks(run, inputs, out, data, as_json)
        return
    chosen = set_up_device("cpu" if private else device, threads, allows_mps=True)
    load = final_model.load if inputs is None else final_model.load_for_inputs
    final = load(run, data, client)
    if private:
        extension("private")(final, inputs, cluster, out, as_json, protocol)
        return
    if protocol is not None:
        raise RunError("--protocol chooses the protocol of a private prediction", f"--private --protocol {protocol}")
    if cluster is not None:
        raise RunError("--cluster describes the machines of a private prediction", "--private --cluster ...")
    final_model.move_to(final, chosen)
    rows = None if inputs is None else predictor.read_inputs(final, inputs)
    for note in () if rows is None else rows.notes:
        err_console.print(escape_controls(note), markup=False)
    if rows is not None and out is not None:
        prediction_files._require_alignment(out, rows)
    if rows is None and not len(final.task.test):
        raise RunError(
            f"`{run}` has no test data to predict", f"name a file of inputs: quorate predict {quote_path(run)} FILE"
        )
    if rows is None:
        found = final_model.collect_predictions(final, final_model.outputs_on_test_data(final), keep=out is not None)
    else:
        found = predictor.predict_rows(final, rows)
    each = [sample for piece in found.predictions for sample in piece]
    table = prediction_files.as_table(rows, each, found.outputs) if rows is not None and rows.is_table else None
    if out is not None and table is not None and out.suffix in prediction_files.TABLES:
        prediction_files.write_table(out, table)
        err_console.print(f"written: {out}", markup=False)
    elif out is not None:
        prediction_files.write(out, *final_model.concatenate_predictions(found))
        err_console.print(f"written: {out}", markup=False)
    if found.measures:
        text = ", ".join(f"{name} {value:.4f}" for name, value in found.measures.items())
        err_console.print(f"{text}, on {found.samples} samples", markup=False)
    if as_json:
        decided = {} if rows is None else rows.decide(found.outputs[0])
        if rows is not None and table is not None:
            decided |= {name: list(table[name]) for name in rows.names}
        columns: predictor.Table = {"prediction": [sample.tolist() for sample in each], **decided}
        if rows is not None:
            columns = predictor.align_with_inputs(rows, columns, "keys")
        print(to_json({"measures": found.measures, **columns}))
    elif out is None and table is not None:
        print_csv(prediction_files.to_csv(table))
    elif out is None:
        for sample in each:
            print(*sample.reshape(-1).tolist())


def _predict_clicks(run: Path, inputs: Path | None, out: Path | None, data: Path | None, as_json: bool) -> None:
    """Stream the predictions of a `streamed_clicks` run. The JSON has only metrics, since there may be many rows."""
    from quorate.serving.click_predictions import ClickModel, RunningMeasures, write_predictions

    model, measures = ClickModel(run), RunningMeasures()
    pieces = model.predict(model.read_test_data(data) if inputs is None else model.read(inputs), measures)
    if out is not None:
        write_predictions(out, pieces)
        err_console.print(f"written: {out}", markup=False)
    else:
        for piece in pieces:
            if not as_json:
                print_csv(piece)
    if found := measures.compute():
        text = ", ".join(f"{name} {value:.4f}" for name, value in found.items())
        err_console.print(f"{text}, on {measures.rows} samples", markup=False)
    if as_json:
        print(to_json({"measures": found, "samples": measures.rows}))
        if out is None:
            err_console.print("streamed predictions are not part of the JSON; --out FILE.csv writes them")


def print_csv(text: str) -> None:
    """Print a CSV table of predictions, escaping control characters that a terminal would interpret."""
    print(shown := escape_controls(text), end="")
    if shown != text:
        err_console.print("control characters are shown as escape sequences; --out FILE.csv keeps them")


@Command("Use the model", 3, "export the model to a file that other programs can load")
def export(
    run: RunFolder,
    form: Annotated[Form, typer.Option("--format", help="File format.")] = Form.SAFETENSORS,
    client: Whose = None,
    out: Annotated[Path | None, typer.Option(help="File to write. Default: a file in the run folder.")] = None,
    data: Data = None,
    standalone: Annotated[
        bool,
        typer.Option(
            "--standalone",
            help="For onnx and torch-export: named inputs (a table's raw columns), predictions with class names, and a"
            " model card. For pretrained: merge adapters into the base model.",
        ),
    ] = False,
    step: Annotated[
        int | None,
        typer.Option(
            min=0, help="For a run of scripts with a server: the step of an earlier model.", show_default=False
        ),
    ] = None,
    accept: Accept = None,
) -> None:
    """Export a run's model to a file: its named tensors, or a program that runs without Quorate.

    `pretrained` is a folder for `from_pretrained` of `transformers`, or of `peft` if only adapters were trained.
    """
    from quorate.cli import loops
    from quorate.runs.model import exports, loading

    name = "model" if client is None else f"model-{client}"
    where = out or run / f"{name}{exports.SUFFIXES[form]}"
    if loops.is_run_of_loops(run):
        loops.export_model(run, where, step, form != Form.SAFETENSORS or standalone or client is not None)
    elif step is not None:
        raise RunError(f"`{run}` is the run of a recipe, which keeps no earlier models", "leave out --step")
    else:
        for note in exports.export_model(loading.load_for_inputs(run, data, client), form, where, standalone):
            err_console.print(escape_controls(note), markup=False)
    out_console.print(f"{form.value}: {where}", markup=False)
