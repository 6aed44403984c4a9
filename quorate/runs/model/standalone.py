"""A model with its encoding of columns and its decision rule, as one module for the exporters."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from quorate.runs.model.input_shapes import (
    find_class_dimension,
    free_dimensions,
    list_examples,
)
from quorate.runs.model.loading import Final
from quorate.tasks import logits
from quorate.tasks.data.preprocessing import choose_predictions
from quorate.tasks.tabular.export import RawColumns
from quorate.tasks.tabular.prediction import TableReader


class Standalone(nn.Module):
    """Maps a dictionary of named inputs to one of named predictions.

    Args:
        model: A copy of the trained module.
        example: Its arguments for two samples, by name.
    """

    def __init__(self, final: Final, model: nn.Module, example: dict[str, Tensor]) -> None:
        super().__init__()
        self.model = model
        self.example = example
        self.rule = final.describe_outputs()
        self.columns: RawColumns | None = None
        self.longest = 0
        """The largest length of an input's second dimension, if that may vary."""
        self._padding: int | None = None
        x, *others = list_examples(final)
        self._may_vary = bool(others)
        _, self._targets = next(iter(final.task.test.batches(2)))
        self._class_dimension = find_class_dimension(final, self._targets) if others else None
        self._takes_keywords = not isinstance(x, Tensor | tuple)
        reader = final.preprocessing
        if isinstance(reader, TableReader):
            self.columns = RawColumns(reader)
            self.example = self.columns.make_example()
        elif hasattr(model, "_compute_logits"):
            self.longest = int(vars(model)["context"])
            self.example = {"input_ids": torch.ones(2, min(5, self.longest), dtype=torch.int64)}
        elif reader is not None:
            self.example = {reader.input_name: x.clone()}
            self._padding = reader.get_padding()
        if self._padding is not None:
            self.longest = 1 << 16
            self.example = {name: torch.ones(2, 5, dtype=torch.int64) for name in ("input_ids", "attention_mask")}

    def list_dynamic_shapes(self) -> dict[str, Any]:
        """Return the dimensions of each input that may vary."""
        if not self.longest:
            return {name: free_dimensions(each, self._may_vary) for name, each in self.example.items()}
        free = dict.fromkeys(range(2), torch.export.Dim.DYNAMIC)
        return dict.fromkeys(self.example, free)

    def forward(self, inputs: dict[str, Tensor]) -> dict[str, Tensor]:
        """Return `prediction`, and for classes `probabilities`; for a language model, `logits`."""
        model: Any = self.model
        if hasattr(model, "_compute_logits"):
            return {"logits": model._compute_logits(inputs["input_ids"])}
        if self.columns is not None:
            x, is_unusual = self.columns(inputs)
            return self._decide(logits(model(x))) | {"is_unusual": is_unusual}
        if self._padding is not None:
            return self._decide(model(inputs["input_ids"].masked_fill(inputs["attention_mask"] == 0, self._padding)))
        return self._decide(logits(model(**inputs) if self._takes_keywords else model(*inputs.values())))

    def _decide(self, output: Tensor) -> dict[str, Tensor]:
        prediction = choose_predictions(output, self._targets, self._class_dimension)
        if prediction is output:
            return {"probability": output.sigmoid()} if self.rule.logits else {"prediction": output}
        if not self.rule.logits:
            return {"prediction": prediction, "output": output}
        found = {"prediction": prediction, "probabilities": output.softmax(dim=1)}
        if self.rule.decision is not None:
            found["event_probability"], found["decision"] = self.rule.decision._compute(output)
        return found
