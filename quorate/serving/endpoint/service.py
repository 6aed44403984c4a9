"""Serves predictions to many callers at once: validates inputs, batches requests, and records latencies."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from concurrent.futures import TimeoutError as FutureTimeout
from dataclasses import replace
from typing import Any, NamedTuple

import torch
from torch import Tensor

from quorate.core.doubts import accepting, get_accepted
from quorate.core.errors import DataError, QuorateError, RunError
from quorate.runs import final_model, run_folder
from quorate.runs.final_model import Final
from quorate.runs.model import predictor
from quorate.runs.model.raw_inputs import EXAMPLE
from quorate.serving.tiers.answer import Answer, format_places
from quorate.serving.tiers.batching import Batcher, BatchSettings, Busy
from quorate.serving.tiers.latencies import Latencies
from quorate.tasks import Data
from quorate.tasks.common.properties import find_run_properties

_SECONDS = 60.0  # for an answer, at most


class Overdue(RunError):
    """A request took too long."""


class Prediction(NamedTuple):
    """The answer to a prediction request.

    Args:
        output: the model's output, (n, ...).
        prediction: the most likely classes (n,), or the output if the targets are not classes.
        place: the tier that computed it; several, joined by " + ", if the samples differ.
        seconds: time since the request arrived.
    """

    output: Tensor
    prediction: Tensor
    place: str
    seconds: float


def _require_encoded(x: Tensor, read_rows: object) -> None:
    """Raise if inputs are outside the range of the task `table`'s encoding, as raw column values would be."""
    from quorate.tasks.columns.encoding import LIMIT
    from quorate.tasks.tabular.prediction import TableReader

    if isinstance(read_rows, TableReader):
        x = x[:, read_rows.find_limited_inputs()]
    if x.numel() and (largest := float(x.abs().max())) > LIMIT * 1.001:
        raise DataError(
            f"`x` holds {largest:g}, but takes encoded columns, from -{LIMIT:g} to {LIMIT:g}",
            f"send the values by name: {EXAMPLE}",
        )


class Service:
    """Answers prediction requests in batches; it is thread-safe.

    Args:
        compute: returns the model's output for inputs (n, ...).
    """

    def __init__(self, final: Final, compute: Callable[[Tensor], Answer], settings: BatchSettings) -> None:
        """Check that the model takes a single tensor, and start the threads that batch prediction requests."""
        x, y = next(iter(final.task.test.batches(2)))
        if not isinstance(x, Tensor):
            raise RunError(
                "this model takes several inputs, but a request holds one array",
                f'in Python: quorate.load("{final.run}").model',
            )
        self._final = final._replace(task=replace(final.task, test=Data(x, y)))
        self._accepted = get_accepted()  # for the threads of the requests
        self._compute, self.latencies = compute, Latencies()
        self.floating = isinstance(x, Tensor) and x.is_floating_point()
        """Whether the model takes inputs of floating point."""
        is_stored = (final.run / "run.json").exists()
        self._is_table = is_stored and find_run_properties(run_folder.read(final.run)).reads_table
        self._batcher = Batcher(self._compute_batch, settings)

    def waiting(self) -> int:
        """Return the number of queued requests."""
        return self._batcher.waiting()

    def predict(self, x: Tensor) -> Prediction:
        """Return the prediction for inputs (n, ...) of the same form as the task's.

        Raises:
            DataError: if the inputs don't match the task's.
            Busy: if too many requests are waiting.
            Overdue: if it takes more than a minute.
        """
        began = time.monotonic()
        try:
            with accepting(self._accepted):
                x = final_model.validate_inputs(self._final, x)
            if self._is_table:
                _require_encoded(x, self._final.task.read_rows)
            future = self._batcher.submit(x, len(x))
            answer = future.result(_SECONDS)
        except Busy:
            self.latencies.record_refusal()
            raise
        except FutureTimeout as error:
            future.cancel()
            self.latencies.record_failure()
            raise Overdue(f"there was no answer within {_SECONDS:.0f} seconds", "send fewer samples") from error
        except QuorateError:
            self.latencies.record_failure()
            raise
        seconds, place = time.monotonic() - began, format_places(answer.places)
        self.latencies.record_answer(place, seconds)
        return Prediction(answer.output, final_model.predictions(self._final, answer.output), place, seconds)

    def predict_rows(self, rows: Any) -> tuple[Prediction, dict[str, Any]]:
        """Return the prediction for rows, texts or the bytes of an image, and extra entries for the reply.

        The extra entries are `label` and `probability` for classes, `event_probability` and `decision` for two,
        and `notes` if there are any.

        Raises:
            QuorateError: as `predict`; or if the task reads no tables, or the rows don't fit its columns.
        """
        try:
            if not isinstance(rows, list | bytes):  # a string would name a file of this machine
                raise DataError("`rows` must be a list of at least one object", EXAMPLE)
            with accepting(self._accepted):
                found = predictor.read_inputs(self._final, rows)
        except QuorateError:
            self.latencies.record_failure()
            raise
        answer = self.predict(found.x)
        table = predictor.as_table(found, list(answer.prediction), [answer.output])
        more = {name: list(column) for name, column in table.items() if not name.startswith("prediction")}
        if found.classes:
            more["label"] = list(table["prediction"])
        if found.notes:
            more["notes"] = list(found.notes)
        return answer, more

    def _compute_batch(self, inputs: Sequence[Tensor]) -> list[Answer]:
        """Run the model once on the concatenated inputs of several requests, and split the result by request."""
        if len({x.shape[1:] for x in inputs}) > 1:  # such as sequences of several lengths
            return [self._compute(x) for x in inputs]
        answer = self._compute(torch.cat(list(inputs)) if len(inputs) > 1 else inputs[0])
        found, start = list[Answer](), 0
        for x in inputs:
            samples = slice(start, start + len(x))
            found.append(Answer(answer.output[samples], answer.places[samples]))
            start += len(x)
        return found

    def close(self) -> None:
        """Answer the queued requests, and shut down."""
        self._batcher.close()
