"""A part of a model whose parameters are in memory only while it computes.

Between its forward and backward pass, a part keeps its activations but no parameters. Autograd's saved references to
parameters are replaced by their positions, and resolved in the parameters that the backward pass receives. So nothing
is recomputed.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.autograd.graph import saved_tensors_hooks

from quorate.tasks.units import Chain
from quorate.training.gradient import Batch
from quorate.training.splitting.activations import Activations
from quorate.training.splitting.divided_training import DividedTraining
from quorate.training.splitting.model_stage import ForwardPass, GradientSum, ModelStage


class _Place(NamedTuple):
    """The position of a saved tensor that is a view of parameters, stored instead of the tensor.

    Args:
        source: the key of the parameter tensor in `GatheredPart._present`.
        offset: the view's offset in elements from the start of the source.
    """

    source: str
    offset: int
    shape: torch.Size
    strides: tuple[int, ...]


class GatheredPart:
    """Consecutive units of a model, whose parameters are passed in for each pass and released afterwards.

    Args:
        number: the index of this part.
        last: the index of the model's last part, which also computes the loss.
        module: the units, with their initial parameters.
    """

    def __init__(self, training: DividedTraining, number: int, names: Sequence[str], last: int, module: Chain) -> None:
        """Wrap the named units as a one-part `ModelStage`, whose parameters are supplied for each pass."""
        self.names, self._number, self._training = names, number, training
        self._stage = ModelStage(training, {number: names}, last, module)
        self.layout = self._stage.layout
        self.tied = self._stage.aliases
        """Parameters that are tied to one in an earlier part, with their names there."""
        self._present = dict[str, Tensor]()

    def take_initial(self) -> Tensor:
        """Return the part's initial flat parameters (k,), and release them from the module."""
        initial = self._stage.initial()
        self._stage.release()
        for alias in self.tied:
            self._stage.parameter(alias).data = torch.empty(0)
        return initial

    def forward(self, parameters: Tensor, tied: Mapping[str, Tensor], x: Any, y: Any, batch: Batch) -> ForwardPass:
        """Run the part's forward pass on a batch.

        Args:
            parameters: the part's flat parameters, of shape (k,).
            tied: the parameters of earlier parts that this one uses, by their names here.
            x: the output of the previous part, or the batch's inputs.
            y: the targets, for the last part.
        """
        self._stage.adopt(parameters)
        with self._attach_parameters(parameters, tied), saved_tensors_hooks(self._pack, self._unpack):
            return self._stage.forward(self._number, parameters, x, y, 1.0, batch)

    def backward(
        self,
        done: ForwardPass,
        parameters: Tensor,
        tied: Mapping[str, Tensor],
        derivative: Activations | None,
        of_later: Mapping[str, Tensor],
        batch: Batch,
    ) -> tuple[Activations | None, Tensor, dict[str, Tensor]]:
        """Run the backward pass.

        Return the input's gradient, the flat gradient (k,), and the tied parameters' gradients.

        Args:
            derivative: the gradient of the loss with respect to the part's output; None for the last part.
            of_later: gradients of this part's parameters from later parts that use them, by name.
        """
        self._stage.attach(parameters)
        with self._attach_parameters(parameters, tied):
            total = GradientSum(self.layout, parameters)
            by_input = self._stage.backward(done, derivative, total)
            for name, gradient in of_later.items():
                total.views[f"model.{name}"].add_(gradient)
            if self.layout.buffers:
                self._stage.buffer_changes(parameters, total)
                total.flat[-self.layout.buffers :].mul_(self._training.buffer_factor(batch))
            return by_input, total.flat, {alias: self._stage.pop_alias_gradient(alias) for alias in self.tied}

    def outputs(self, parameters: Tensor, tied: Mapping[str, Tensor], x: Any, batch: int = 0) -> Activations:
        """Run the part's forward pass for a numbered batch of an evaluation, and return its output."""
        self._stage.adopt(parameters)
        with self._attach_parameters(parameters, tied):
            return self._stage.outputs(self._number, parameters, x, batch)

    def untrained_state(self) -> dict[str, Tensor]:
        """Return the state dict entries of these units that are not trained parameters, by name."""
        return self._stage.untrained_state()

    @contextmanager
    def _attach_parameters(self, parameters: Tensor, tied: Mapping[str, Tensor]) -> Iterator[None]:
        """Attach the tied parameters to the module within the context, and release all parameters on exit."""
        self._present = {"": parameters, **tied}
        for alias, each in tied.items():
            self._stage.parameter(alias).data = each
        try:
            yield
        finally:
            self._present = {}
            self._stage.release()
            for alias in tied:
                self._stage.parameter(alias).data = parameters.new_empty(0)

    def _pack(self, tensor: Tensor) -> Tensor | _Place:
        """Autograd pack hook: save a view of parameters as its position, and any other tensor as it is."""
        for name, source in self._present.items():
            if source.numel() and tensor.untyped_storage().data_ptr() == source.untyped_storage().data_ptr():
                offset = tensor.storage_offset() - source.storage_offset()
                return _Place(name, int(offset), tensor.shape, tensor.stride())
        return tensor

    def _unpack(self, saved: Tensor | _Place) -> Tensor:
        """Autograd unpack hook: rebuild a saved view from the currently attached parameters."""
        if isinstance(saved, Tensor):
            return saved
        source = self._present[saved.source]
        return source.as_strided(saved.shape, saved.strides, int(source.storage_offset()) + saved.offset)
