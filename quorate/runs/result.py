"""`Run`, which gives access to a run folder, and the text summary of a run's result."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cache, cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

from safetensors.torch import load_file
from torch import Tensor, nn

from quorate.core.doubts import accepting
from quorate.core.errors import RunError
from quorate.core.jsonl import read_lines
from quorate.core.log import Notice, print_event
from quorate.core.warning_kinds import DataLimit, issue_warning
from quorate.runs import run_folder

if TYPE_CHECKING:
    from quorate.statistics.results import Study


@dataclass(frozen=True)
class Run:
    """A run, with access to the status, metrics, model and report in its folder.

    Args:
        folder: the run folder, with run.json, recipe.toml, metrics.jsonl, parameters.safetensors, report.html and
            checkpoints.

    Example:
        >>> run: quorate.Run = quorate.simulate("first_run", workers=2, steps=10)
        >>> run.status
        'finished'
        >>> run.export("model.safetensors").name
        'model.safetensors'
    """

    folder: Path
    _accept: frozenset[str] = field(default=frozenset(), kw_only=True)

    @property
    def facts(self) -> dict[str, Any]:
        """The content of `run.json`: how the run was started, its status and its result."""
        return dict(run_folder.read(self.folder))

    @property
    def status(self) -> str:
        """`running`, `finished`, `failed` or `stopped`."""
        return str(self.facts["status"])

    @property
    def result(self) -> dict[str, Any]:
        """The result, as `--json` prints it; {} before the run has finished."""
        return dict(self.facts["result"] or {})

    @property
    def accuracy(self) -> float | None:
        """The accuracy on the test data; None if the task does not measure it."""
        return self.result.get("accuracy")

    @property
    def loss(self) -> float | None:
        """The loss on the test data."""
        return self.result.get("loss")

    @property
    def metrics(self) -> list[dict[str, Any]]:
        """The lines of `metrics.jsonl`, one mapping a recorded step: `pandas.DataFrame(run.metrics)` is a table."""
        return read_lines(self.folder / "metrics.jsonl")

    @property
    def parameters(self) -> dict[str, Tensor]:
        """The trained parameters by name."""
        return load_file(self.folder / "parameters.safetensors")

    @cached_property
    def model(self) -> nn.Module:
        """The trained module, in evaluation mode.

        Raises:
            QuorateError: if its task can't be loaded any more, or the model may not be the trained one; see `load`.
        """
        from quorate.runs import final_model

        with accepting(self._accept):
            return final_model.load_for_inputs(self.folder).module

    @cached_property
    def _loaded(self) -> dict[int | None, Any]:
        """The model that `predict` has last used, by its client."""
        return {}

    @cached_property
    def _print_once(self) -> Callable[[str], None]:
        """A function that prints each note only the first time."""
        return cache(print_event)

    def predict(self, inputs: Any, *, client: int | None = None) -> dict[str, list[Any]]:
        """Return the columns that `quorate predict` writes, such as `prediction` and `probability`.

        A column on another scale, or with a common unknown category, is refused; see `accept` of `load`. Single unusual
        or missing values get a `QuorateWarning`.

        Args:
            inputs: The path of a file or folder; a data frame, or a list of rows as dictionaries; a list of texts; the
                bytes of an image file; or a tensor or array that the module takes.
            client: The client whose personal model predicts.

        Raises:
            QuorateError: if the model can't be loaded, or the inputs are not what it was trained on.
        """
        from quorate.runs.model import loading, predictor
        from quorate.tasks.columns.notes import FileNote

        with accepting(self._accept):
            if client not in self._loaded:
                self._loaded.clear()
                self._loaded[client] = loading.load_for_inputs(self.folder, client=client)
            rows = predictor.read_inputs(self._loaded[client], inputs)._replace(y=None)
            found = predictor.predict_rows(self._loaded[client], rows)
        for note in rows.notes:
            if isinstance(note, Notice | FileNote):
                self._print_once(note)
            else:
                issue_warning(DataLimit(note), stacklevel=2)
        table = predictor.as_table(rows, list(found.predictions[0]), found.outputs)
        return {name: list(column) for name, column in table.items()}

    @property
    def study(self) -> Study | None:
        """The cohort, coefficients and validations that `study.json` holds; None if the run has no study."""
        from quorate.runs.report.study.sections import load_study

        return load_study(self.folder)

    @property
    def report(self) -> Path:
        """The report, an HTML file that needs no network."""
        return self.folder / "report.html"

    def export(self, path: Path | str, *, standalone: bool = False, client: int | None = None) -> Path:
        """Write the trained model to a file, as `quorate export` does; also if a notebook has defined the model.

        Args:
            path: The file, whose suffix selects the format: `.safetensors` for the state dict, `.pt2` for
                `torch.export.load`, or `.onnx`. Without a suffix, it is a folder for `transformers`.
            standalone: Whether to write the form of `--standalone`.
            client: The client whose personal model is written.

        Raises:
            QuorateError: if the suffix is unknown, or the model can't be loaded or written.
        """
        from quorate.runs.model import exports, loading

        path = Path(path)
        forms = {suffix: form for form, suffix in exports.SUFFIXES.items()}
        if path.suffix not in forms:
            known = ", ".join(filter(None, forms))
            raise RunError(f"the name `{path}` must end with one of {known}", 'run.export("model.pt2")')
        with accepting(self._accept):
            final = loading.load_for_inputs(self.folder, client=client)
        for note in exports.export_model(final, forms[path.suffix], path, standalone):
            print_event(note)
        return path

    def __repr__(self) -> str:
        """Return the summary of the result, or the folder and status of a run that has none."""
        facts = self.facts
        if not facts["result"]:
            return f"run {self.folder}: {facts['status']}"
        return "\n".join(summary(facts["result"], facts))

    def _repr_html_(self) -> str:
        """Render the run for a notebook: a regression's results, or the summary with the recorded metrics."""
        from quorate.runs.report.sketch import sketch

        if (study := self.study) is not None and study.regression is not None:
            from quorate.runs.report.study.sections import sketch_regression

            return sketch_regression(study, study.regression)
        return sketch(repr(self).splitlines(), self.metrics, "rounds" if self.facts.get("federated") else "steps")


def summary(result: Mapping[str, Any], facts: Mapping[str, Any], seconds: float | None = None) -> list[str]:
    """Return a run's result in lines of text.

    Args:
        facts: the content of `run.json`.
        seconds: the total wall time that the user has waited; None: only the training time is known.
    """
    from quorate.runs.result_text import describe_in_full

    return describe_in_full(result, facts, seconds)


def diagnosis_lines(facts: Mapping[str, Any]) -> list[str]:
    """Return the lines of a run's stored diagnosis: verdict, explanation and hint; [] if there is none."""
    from quorate.runs.result_text import describe_diagnosis

    return describe_diagnosis(facts)
