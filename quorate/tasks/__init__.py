"""Tasks: a model, its loss, training and test data, and metrics.

A built-in task is a function in a file of the same name; its keyword arguments are the keys of the recipe's
`[task]` table. A user's own task is the same kind of function in any module: `name = "my_module:my_task"` or
`name = "folder/file.py:my_task"`.

Keys:
    weights: initial parameters, for any task: a safetensors file next to the recipe, or the folder of a finished run.
    skip: whether to leave out damaged samples, for any task: those that can't be read, contain NaN or infinity, or
        differ in shape from the majority. To find them, all samples are read once before the run, which then stores
        their indices here.
    validation: the fraction of the training data on which models are evaluated instead of the test data, e.g. 0.2; used
        to choose settings. The model trains on the rest.
    validation_share: like `validation`, as `--tune` sets it: the task's own validation data are used if it has any, and
        the samples of one owner stay together; see `quorate.tasks.data.validation.hold_out`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence, Sized
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

from torch import Tensor, nn

from quorate.core.errors import DataError, RecipeError
from quorate.core.normalizer import IGNORED
from quorate.core.release_rules import ReleaseRules
from quorate.core.settings import BufferSettings, EarlyStoppingSettings, TrainingSettings
from quorate.tasks.common.properties import TaskProperties as TaskProperties
from quorate.tasks.data import Data as Data
from quorate.tasks.data.placement import copy_data_to_host, copy_to_host, find_gpu

if TYPE_CHECKING:
    from torch.utils.data import Dataset

    from quorate.tasks.common.signature import Signature
    from quorate.tasks.data.new_rows import NewRows
    from quorate.tasks.models.identity import BaseIdentity
    from quorate.tasks.records import TaskRecords

type AnyData = Data | Dataset[Any] | Sized | Iterable[Any]
"""Data in any form that a task converts: (x, y), a data set, a DataLoader, or a mapping of columns."""

RECORDED = frozenset(["step", "clock_seconds", "wall_seconds", "bytes", "train_loss", "test_loss", "ranks"])
"""The keys that `metrics.jsonl` has in every run, which metrics can't use as names."""


@dataclass(frozen=True)
class Task:
    """A model, its loss, the data, and metrics.

    Args:
        model: builds the module; initial parameters may be drawn from torch's global random state, which is seeded for
            the call. Or a module: each run trains a copy, from the weights that the module has when the run begins.
        loss: (output, y) -> scalar, the *mean* over the batch's samples; or `quorate.tasks.own_loss`, for a model that
            computes its own loss.
        train: training data, divided among the workers: `Data(x, y)` or (x, y) with tensors, arrays or data frames; a
            data set of torch or of Hugging Face; or a `DataLoader`, of which the data set, `collate_fn`, `num_workers`
            and a `SubsetRandomSampler` or `WeightedRandomSampler` are used.
        test: test data, for evaluation only, in any form that `train` accepts.
        metrics: name -> (output, y) -> float over the whole test set; `quorate.tasks.accuracy` follows the loss. The
            attribute `higher_is_better` of a metric, True or False, gives its direction; see `quorate.core.metrics`.
        l2: weight decay: adds l2/2 * |parameters|^2 to every worker's loss.
        weights: initial parameters and buffers: a safetensors file, or the folder of a finished run.
        training: how gradients are computed; a recipe's [training] replaces it.
        buffers: what happens to buffers that training changes; a recipe's [buffers] replaces it.
        unfreeze: the first step, counted from 0, in which layers are trained, by the name of a module or parameter, or
            a pattern such as "encoder.*.weight"; a recipe's [unfreeze] replaces it.
        distance_correlation: weights by the name of a layer: adds weight * distance correlation between its outputs and
            the model's inputs to the loss, so that the layer reveals less (NoPeek); a recipe's [distance_correlation]
            replaces it.
        early_stopping: when training ends early; a recipe's [early_stopping] replaces it in federations.
        attributes: names of sensitive attributes of a table, with the columns of the inputs (n, features) that hold
            them: one, or several for a one-hot encoding. An audit tries to guess them.
        settled: settings derived from the data, which are saved in the run's recipe.
        notes: remarks on what was assumed or left out while reading the data; `check` and `run` print them.
        tokens: number of tokens in a text sample; runs use it to record the tokens trained per second.
        cautions: warnings to print, by situation: "mean" if locally trained parameters are averaged; "examples" if
            DP-SGD protects single samples.
        describe: returns the inputs (...) of a sample as text by column, for reports; None: they are shown as numbers.
        read_rows: reads new rows or images, for predictions; None: by the names of a data frame's columns.
        guess: the constant baseline with which the trained model is compared: returns its outputs for inputs (n, ...);
            None: it predicts the class frequencies, or the mean target.
        pretrained: whether the initial parameters are pretrained, so that the trained model is compared with the
            initial one.
        base_model: the identity of the pretrained model that the recipe names; it is set when the task is loaded.
        validation: validation data, in any form of `train`, on which early stopping and `--tune` select models.
        records: The rows of a table in their own units, for the statistics of a study.
        rules: The compatibility rules that a stored run keeps; they are set when the task is loaded.

    Example:
        >>> x = torch.randn(200, 4)
        >>> y = (x[:, 0] > 0).long()
        >>> task = quorate.Task(nn.Linear(4, 2), nn.CrossEntropyLoss(), (x[:150], y[:150]), (x[150:], y[150:]))
        >>> quorate.simulate(task, workers=2, steps=50, lr=0.1).loss < 0.5
        True
    """

    model: Callable[[], nn.Module]
    loss: Callable[[Tensor, Tensor], Tensor]
    train: Data
    test: Data
    metrics: Mapping[str, Callable[[Tensor, Tensor], float]] = field(default_factory=dict)
    l2: float = 0.0
    weights: Path | None = None
    training: TrainingSettings = field(default_factory=TrainingSettings)
    buffers: BufferSettings = field(default_factory=BufferSettings)
    unfreeze: Mapping[str, int] = field(default_factory=dict)
    distance_correlation: Mapping[str, float] = field(default_factory=dict)
    describe: Callable[[Tensor], Mapping[str, str]] | None = None
    attributes: Mapping[str, Sequence[int]] = field(default_factory=dict)
    read_rows: Callable[[Path], NewRows] | None = None
    settled: Mapping[str, Any] = field(default_factory=dict)
    notes: Sequence[str] = ()
    tokens: int = 0
    cautions: Mapping[str, str] = field(default_factory=dict)
    early_stopping: EarlyStoppingSettings = field(default_factory=EarlyStoppingSettings)
    guess: Callable[[Tensor], Tensor] | None = None
    pretrained: bool = False
    base_model: BaseIdentity | None = None
    validation: Data | None = None
    records: TaskRecords | None = None
    rules: ReleaseRules = field(default_factory=ReleaseRules)
    _fitted: Callable[[], Mapping[str, Any]] = field(default=dict, repr=False)
    """Returns what the task has derived from its data, as JSON; see `quorate.tasks.common.signature`."""
    _signature: Signature | None = field(default=None, repr=False)
    """That of the finished run for which the task was loaded."""

    workload: ClassVar[str] = ""
    """The file of `quorate.runs.workloads` that prepares it for workers; "": the program decides."""
    trains_itself: ClassVar[bool] = False
    """Whether the user's code takes the local steps; see `quorate.tasks.own_training`."""

    @property
    def has_loss(self) -> bool:
        """Whether `loss` and `metrics` can be computed from the model's outputs, and not by the user's code only."""
        return True

    if TYPE_CHECKING:  # the arguments may have more types than the attributes, to which they are converted

        def __init__(
            self,
            model: nn.Module | Callable[[], nn.Module],
            loss: Callable[..., Tensor],
            train: AnyData,
            test: AnyData,
            metrics: Mapping[str, Callable[..., float]] = ...,
            l2: float = ...,
            weights: Path | None = ...,
            training: TrainingSettings = ...,
            buffers: BufferSettings = ...,
            unfreeze: Mapping[str, int] = ...,
            distance_correlation: Mapping[str, float] = ...,
            describe: Callable[[Tensor], Mapping[str, str]] | None = ...,
            attributes: Mapping[str, Sequence[int]] = ...,
            read_rows: Callable[[Path], NewRows] | None = ...,
            settled: Mapping[str, Any] = ...,
            notes: Sequence[str] = ...,
            tokens: int = ...,
            cautions: Mapping[str, str] = ...,
            early_stopping: EarlyStoppingSettings = ...,
            guess: Callable[[Tensor], Tensor] | None = ...,
            pretrained: bool = ...,
            base_model: BaseIdentity | None = ...,
            validation: AnyData | None = ...,
            records: TaskRecords | None = ...,
            rules: ReleaseRules = ...,
            _fitted: Callable[[], Mapping[str, Any]] = ...,
            _signature: Signature | None = ...,
        ) -> None: ...

    def __post_init__(self) -> None:
        """Turn a module into a factory and datasets into `Data` on the CPU; validate metric names and column order."""
        if isinstance(self.model, nn.Module):
            from quorate.tasks.models.module_copies import ModuleCopies

            object.__setattr__(self, "model", ModuleCopies(self.model))
        taken = RECORDED & self.metrics.keys()
        if taken:
            name = min(taken)
            raise RecipeError(
                f"a metric can't be named `{name}`, because every run already records a column of that name",
                f"own_{name}",
            )
        for name in ("train", "test", *(() if self.validation is None else ("validation",))):
            if not isinstance(getattr(self, name), Data):
                from quorate.tasks.data.samples import convert_to_data

                notes = list(self.notes)
                object.__setattr__(self, name, convert_to_data(getattr(self, name), name, notes))
                object.__setattr__(self, "notes", tuple(notes))
            object.__setattr__(self, name, copy_data_to_host(getattr(self, name)))
        object.__setattr__(self, "loss", copy_to_host(self.loss))
        if any(map(find_gpu, self.metrics.values())):
            object.__setattr__(self, "metrics", {name: copy_to_host(each) for name, each in self.metrics.items()})
        _require_same_order(self.train.columns, self.test.columns)
        if self.validation is not None:
            _require_same_order(self.train.columns, self.validation.columns, "validation")


def _require_same_order(train: Sequence[str] | None, test: Sequence[str] | None, kind: str = "test") -> None:
    """Raise `DataError` if a column's position in the test or validation data differs from the training data."""
    for place, name in enumerate(train or ()):
        if test is not None and name in test and test[place : place + 1] != [name]:
            raise DataError(
                f"column `{name}` is at position {place + 1} in the training data, but at {list(test).index(name) + 1}"
                f" in the {kind} data",
                f"give both the same columns: {kind} = {kind}.reindex(columns=train.columns, fill_value=0)",
            )


def own_loss(output: Any, y: Any) -> Tensor:
    """Extract the loss from the output of a model that receives the targets and computes its own loss.

    Args:
        output: an object with `loss`, as `model(**inputs, labels=y)` of `transformers` returns, or (logits, loss).
        y: the targets; unused, since the model has already received them.

    Raises:
        RecipeError: if the output has no loss, e.g. because a program applies the model's layers without the targets.
    """
    several = output if isinstance(output, tuple) else (getattr(output, "loss", None),)
    found = next((each for each in several if isinstance(each, Tensor) and each.dim() == 0), None)
    if found is None:
        raise RecipeError(
            f"the model's output has no `loss`: it is {_describe_type(output)}",
            "name a loss function in [task]: (output, y) -> mean over the batch",
        )
    return found


def logits(output: Any) -> Tensor:
    """Extract the logits tensor from a model's output, such as an output object of `transformers`.

    Args:
        output: a tensor, an object with `logits`, or (logits, loss) in any order.

    Raises:
        RecipeError: if it is no tensor, and has no `logits`.
    """
    several = output if isinstance(output, tuple) else (getattr(output, "logits", output),)
    found = next((each for each in several if isinstance(each, Tensor) and each.dim() > 0), None)
    if found is None:
        raise RecipeError(
            f"the model must return a tensor, or an object with `logits`, but returns {_describe_type(output)}",
            "name a module in [task] that calls it and returns a tensor",
        )
    return found


def _describe_type(output: Any) -> str:
    """Return the name of a value's type with an article, for error messages."""
    return f"a `{type(output).__name__}`"


def class_dimension(output: Tensor, y: Tensor) -> int:
    """Return the output's class dimension, 1 or -1, inferred from the shape of the targets (n, ...).

    Args:
        output: (n, classes, ...), as `cross_entropy` takes it, or (n, ..., classes), as language models return it.
    """
    is_last = output.dim() > 2 and output.shape[1:-1] == y.shape[1:] and output.shape[2:] != y.shape[1:]
    return -1 if is_last else 1


def accuracy(output: Tensor, y: Tensor) -> float:
    """Return the fraction of correct predictions, in [0, 1]; nan if all labels are ignored.

    As a metric of a task, it follows the task's loss instead: its `ignore_index`, its shift of labels, and whether it
    takes logits or probabilities. A note says what is counted, or why accuracy is left out.

    Args:
        output: (n, classes, ...) or (n, ..., classes), of which the largest is predicted; or, for two classes, a logit
            for each label. For probabilities, use `accuracy_of_probabilities`.
        y: (n, ...), integer labels, of which -100 does not count; or one-hot or soft labels in the shape of the
            outputs; or, for two classes, 0 and 1, or -1 and 1.
    """
    correct, total = count_correct(output, y)
    return correct / total if total else float("nan")


def count_correct(output: Any, y: Tensor) -> tuple[int, int]:
    """Return the number of correct predictions and the total number of counted labels; see `accuracy`."""
    output = logits(output)
    if output.shape == y.shape and y.dim() > 1 and y.shape[1] > 1 and _sums_to_one(y):
        y = y.argmax(dim=1)
    elif output.numel() == y.numel():
        return _count_binary(output, y, 0.0)
    is_correct = (output.argmax(dim=class_dimension(output, y)).reshape(y.shape) == y)[y.long() != IGNORED]
    return int(is_correct.sum()), len(is_correct)


def accuracy_of_probabilities(output: Tensor, y: Tensor) -> float:
    """Return the accuracy of a binary classifier whose outputs (n,) or (n, 1) are probabilities."""
    correct, total = _count_binary(output, y, 0.5)
    return correct / total if total else float("nan")


def _sums_to_one(y: Tensor) -> bool:
    """Return whether each row of `y` is a probability distribution, as one-hot and soft labels are."""
    return bool((y >= 0).all() and ((y.double().sum(dim=1) - 1).abs() < 1e-2).all())


def _count_binary(output: Tensor, y: Tensor, threshold: float) -> tuple[int, int]:
    """Return (correct, total) for binary predictions `output > threshold`, skipping ignored labels."""
    y = y.reshape(-1)
    is_correct = ((output.reshape(-1) > threshold) == (y > 0.5))[y.double() != IGNORED]
    return int(is_correct.sum()), len(is_correct)
