"""The commands `quorate federation ...` for private predictions between organisations: relay and predict."""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from quorate.cli.federation_identity import Folder, require_installed
from quorate.cli.options import Data, Json, Proxy, err_console
from quorate.core.errors import QuorateWarning, RunError
from quorate.core.files import to_json
from quorate.core.log import dated
from quorate.serving.prediction_protocols import PredictionProtocol

if TYPE_CHECKING:
    from torch import Tensor

    from quorate.programs.private_prediction.roles import Offer

_INTERRUPTED = 130  # the exit status that shells give to Ctrl-C


def relay(
    folder: Folder,
    address: Annotated[
        str | None, typer.Option(metavar="HOST:PORT", help="Where to listen for clients. Default: on all networks.")
    ] = None,
    protocol: Annotated[
        PredictionProtocol | None,
        typer.Option(
            help="The participants' protocol. Default: two-party if the federation has two clients, else three-party.",
            show_default=False,
        ),
    ] = None,
) -> None:
    """Relay the messages of a private prediction between the federation's clients; it can't read them."""
    require_installed()
    from quorate.network.identity.credentials import ServerIdentity
    from quorate.serving.private import federation as private_prediction

    with _stopped():
        private_prediction.relay(ServerIdentity.load(folder), address, _log, protocol)
    _log("the prediction is finished")


def predict(
    bundle: Annotated[
        Path,
        typer.Argument(
            help="A client's bundle. Client 0 has the inputs. The owner is client 1 (two-party) or 3 (three-party)."
        ),
    ],
    inputs: Annotated[
        Path | None, typer.Option(help="Client 0: `.npy`, or `.npz` or `.safetensors` with `x`.", show_default=False)
    ] = None,
    model: Annotated[
        Path | None, typer.Option(metavar="RUN", help="The owner: the folder of a finished run.", show_default=False)
    ] = None,
    out: Annotated[
        Path | None, typer.Option(help="Client 0: write `prediction` to this .npz file.", show_default=False)
    ] = None,
    data: Data = None,
    proxy: Proxy = None,
    as_json: Json = False,
    protocol: Annotated[
        PredictionProtocol,
        typer.Option(help="The client and the owner alone, or with two helper servers. All must give the same."),
    ] = PredictionProtocol.THREE_PARTY,
) -> None:
    """Take part in a private prediction: client 0 learns the classes of its inputs, and nobody else learns anything.

    All must follow the protocol (semi-honest). With three-party, no two of clients 1, 2 and 3 may collude.
    """
    require_installed()
    from quorate.network.proxy import use_proxy
    from quorate.serving import prediction_files
    from quorate.serving.private import federation as private_prediction

    use_proxy(proxy)
    if out is not None:
        prediction_files.require_npz(out)
    given = _given(inputs, model, data)
    with _stopped():
        classes = private_prediction.take_part(bundle, given, log=_log, protocol=protocol).classes
    if classes is None:
        _log("the prediction is finished")
        return
    if out is not None:
        prediction_files.write(out, None, classes)
        err_console.print(f"written: {out}", markup=False)
    if as_json:
        print(to_json({"prediction": classes.tolist()}))
    elif out is None:
        print(*classes.tolist(), sep="\n")


def _given(inputs: Path | None, model: Path | None, data: Path | None) -> Offer | Tensor | None:
    """Return what a participant brings."""
    from quorate.runs import final_model
    from quorate.serving import prediction_files
    from quorate.serving.private import simulation as private_prediction

    if inputs is not None and model is not None:
        raise RunError("--inputs and --model belong to two participants", "give one of them")
    if inputs is not None:
        return prediction_files.read(inputs)[0]
    if model is None:
        return None
    final = final_model.load(model, data)
    offer = private_prediction.offer(final)
    if final.task.read_rows is not None:
        text = (
            "this run encodes and scales its data before the model gets them, and a prediction between machines does"
            " not: the client's --inputs must be encoded in the same way, or its classes are wrong"
        )
        warnings.warn(QuorateWarning(text), stacklevel=1)
    return offer


@contextmanager
def _stopped() -> Iterator[None]:
    """End quietly on Ctrl-C: there is nothing to resume."""
    try:
        yield
    except KeyboardInterrupt:
        _log("stopped; the prediction is not finished")
        raise typer.Exit(_INTERRUPTED) from None


def _log(text: str) -> None:
    err_console.print(dated(text), markup=False, soft_wrap=True)
