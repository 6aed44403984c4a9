"""The commands `quorate federation ...` for private predictions between organisations: relay and predict."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from quorate.cli.federation_identity import Folder, require_installed
from quorate.cli.options import Accept, Data, Json, Proxy, err_console
from quorate.cli.predict import print_csv
from quorate.core.doubts import accepting
from quorate.core.errors import DataError, RunError
from quorate.core.files import to_json
from quorate.core.log import format_log_line
from quorate.core.terminal import escape_controls
from quorate.serving.prediction_protocols import PredictionProtocol

if TYPE_CHECKING:
    from torch import Tensor

    from quorate.programs.private_prediction.roles import Offer
    from quorate.tasks.data.new_rows import NewRows

_INTERRUPTED = 130  # the exit status that shells give to Ctrl-C


def relay(
    folder: Folder,
    address: Annotated[
        str | None,
        typer.Option(metavar="HOST:PORT", help="Address to listen on for clients. Default: all network interfaces."),
    ] = None,
    protocol: Annotated[
        PredictionProtocol | None,
        typer.Option(
            help="The participants' protocol. Default: two-party if the federation has two clients, else three-party.",
            show_default=False,
        ),
    ] = None,
) -> None:
    """Relay the messages of a private prediction between the federation's clients. The relay can't read them."""
    require_installed()
    from quorate.network.identity.credentials import ServerIdentity
    from quorate.serving.private import federation as private_prediction

    with _exit_on_interrupt():
        private_prediction.relay(ServerIdentity.load(folder), address, _log, protocol)
    _log("the prediction is finished")


def predict(
    bundle: Annotated[
        Path,
        typer.Argument(
            help=(
                "A client's bundle. Client 0 has the inputs. The model's owner is client 1 (two-party) or 3"
                " (three-party)."
            )
        ),
    ],
    inputs: Annotated[
        Path | None,
        typer.Option(
            help=(
                "For client 0: a table, if the owner uses --share-columns; or encoded inputs, as `.npy`, or as `.npz`"
                " or `.safetensors` with an array `x`."
            ),
            show_default=False,
        ),
    ] = None,
    model: Annotated[
        Path | None,
        typer.Option(metavar="RUN", help="For the model's owner: the folder of a finished run.", show_default=False),
    ] = None,
    out: Annotated[
        Path | None,
        typer.Option(
            help="For client 0: write `prediction` to this .npz file, or a table to this .csv or .xlsx file.",
            show_default=False,
        ),
    ] = None,
    data: Data = None,
    proxy: Proxy = None,
    as_json: Json = False,
    protocol: Annotated[
        PredictionProtocol,
        typer.Option(
            help=(
                "two-party: only the client and the model's owner; three-party: with two helper servers. All"
                " participants must choose the same."
            )
        ),
    ] = PredictionProtocol.THREE_PARTY,
    share_columns: Annotated[
        bool,
        typer.Option(
            "--share-columns",
            help=(
                "For the model's owner: let the client pass a table. The client learns the names, medians, spreads and"
                " categories of the training data's columns, and the class names."
            ),
        ),
    ] = False,
    accept: Accept = None,
) -> None:
    """Take part in a private prediction: client 0 learns the classes of its inputs, and nobody else learns anything.

    All must follow the protocol (semi-honest). With three-party, no two of clients 1, 2 and 3 may collude.
    """
    require_installed()
    from quorate.network.proxy import use_proxy
    from quorate.serving import prediction_files
    from quorate.serving.private import federation as private_prediction
    from quorate.serving.private import table_schema

    use_proxy(proxy)
    if inputs is not None and model is not None:
        raise RunError("--inputs and --model are for different participants", "give one of them")
    if share_columns and model is None:
        raise RunError("--share-columns is for the model's owner", "leave it out, or give --model RUN")
    is_table = inputs is not None and inputs.suffix not in prediction_files.ARRAYS
    if out is not None and not (is_table and out.suffix in prediction_files.TABLES):
        prediction_files.require_npz(out)
    if inputs is not None and is_table and not inputs.is_file():
        raise DataError(f"there is no file `{inputs}`")
    tables: list[NewRows] = []

    def encode(schema: bytes | None) -> Tensor:
        """Read the input table and encode its rows with the schema that the model's owner sent."""
        assert inputs is not None
        with accepting(accept or ()):  # this is another thread
            rows = table_schema.read_table(inputs, schema)
        tables.append(rows)
        for note in rows.notes:
            err_console.print(escape_controls(note), markup=False)
        if out is not None:
            prediction_files.require_room(out, len(rows.x))
        return rows.x

    given: Offer | Tensor | None = None
    if model is not None:
        given = _load_offer(model, data, share_columns)
    elif inputs is not None and not is_table:
        given = prediction_files.read(inputs)[0]
    with _exit_on_interrupt():
        classes = private_prediction.take_part(
            bundle, encode if is_table else given, log=_log, protocol=protocol
        ).classes
    if classes is None:
        _log("the prediction is finished")
    else:
        _print_classes(classes, tables[0] if tables else None, out, as_json)


def _print_classes(classes: Tensor, rows: NewRows | None, out: Path | None, as_json: bool) -> None:
    """Print or write the client's classes (n,); for the rows of a table, with their keys and labels."""
    from quorate.serving import prediction_files
    from quorate.serving.private import table_schema

    table = None
    if rows is None:  # the client can't know the owner's task, so it is always told
        err_console.print(
            "note: the model got these arrays as they are. The classes are wrong unless the inputs were already encoded"
            " and scaled like its training data. For a model of a table, give the table itself as --inputs, and ask the"
            " owner for --share-columns.",
            markup=False,
            soft_wrap=True,
        )
    else:
        table_schema.require_labels(rows, classes)
        table = prediction_files.as_table(rows, list(classes))
    if out is not None:
        if table is not None and out.suffix in prediction_files.TABLES:
            prediction_files.write_table(out, table)
        else:
            prediction_files.write(out, None, classes)
        err_console.print(f"written: {out}", markup=False)
    if as_json:
        keys = {"keys": list(rows.keys)} if rows is not None and rows.keys else {}
        print(to_json({**keys, "prediction": classes.tolist()}))
    elif out is None and table is not None:
        print_csv(prediction_files.to_csv(table))
    elif out is None:
        print(*classes.tolist(), sep="\n")


def _load_offer(model: Path, data: Path | None, share_columns: bool) -> Offer:
    """Load a run's model as the owner's `Offer`, including the table schema if `share_columns` is set."""
    from quorate.runs import final_model
    from quorate.serving.private import simulation, table_schema
    from quorate.tasks.tabular.prediction import TableReader

    final = final_model.load(model, data)
    offer = simulation.offer(final, _log)
    if share_columns:
        return replace(offer, schema=table_schema.describe_table(final.task))
    if final.task.read_rows is not None:
        text = (
            "this run encodes and scales its data before the model gets them: the client's --inputs must be encoded in"
            " the same way, or its classes are wrong"
        )
        if isinstance(final.task.read_rows, TableReader):
            text += "; with --share-columns, the client learns the encoding and can give its table"
        err_console.print(f"note: {text}", markup=False, soft_wrap=True)
    return offer


@contextmanager
def _exit_on_interrupt() -> Iterator[None]:
    """On Ctrl-C, log that the prediction is unfinished and exit with status 130; there is nothing to resume."""
    try:
        yield
    except KeyboardInterrupt:
        _log("stopped; the prediction is not finished")
        raise typer.Exit(_INTERRUPTED) from None


def _log(text: str) -> None:
    """Print a formatted log line to standard error."""
    err_console.print(format_log_line(text), markup=False, soft_wrap=True)
