"""Decides which weights of a proven loop are drawn from the proof's seed, and which are kept as they were given."""

from __future__ import annotations

from collections.abc import Iterable, Set

from torch import Tensor, nn

from quorate.core.errors import DataError
from quorate.core.torch_internals import find_initializer
from quorate.proofs.state import digest_of_state


def reset_layers(layers: Iterable[tuple[str, nn.Module]], drawn: Set[Tensor]) -> None:
    """Call the default initialisation of named layers.

    Raises:
        DataError: If a layer has none, but owns one of the parameters `drawn`.
    """
    for name, module in layers:
        reset = find_initializer(module)
        if callable(reset):
            reset()
        elif not drawn.isdisjoint(module.parameters(recurse=False)):
            raise DataError(
                f"`{name or type(module).__name__}` has parameters, but no method `reset_parameters` to draw them",
                'pass initialize="keep" to start from the weights that the model has, or a function that draws them',
            )


class KeptWeights:
    """A copy of the part of a model's state that is not drawn, since replays overwrite the model.

    Args:
        new: The parameters to draw. Those that are all zero stay so, as an adapter must not change its base at first.
    """

    def __init__(self, model: nn.Module, new: Set[Tensor]) -> None:
        self._model = model
        self._drawn = {each for each in new if each.any()}
        reset = set(self._drawn)
        for module in model.modules():
            if not self._drawn.isdisjoint(module.parameters(recurse=False)):
                reset.update(module.buffers(recurse=False))
        state = model.state_dict(keep_vars=True)
        self._kept = {name: each.detach().to("cpu", copy=True) for name, each in state.items() if each not in reset}
        self.digest = digest_of_state({name: each for name, each in model.named_parameters() if each not in new})
        """The digest of the other parameters, on which worker and verifier must agree."""

    def initialize(self) -> None:
        """Draw the new parameters from torch's random state, and restore everything else."""
        layers = self._model.named_modules()
        reset_layers(
            [(name, each) for name, each in layers if not self._drawn.isdisjoint(each.parameters())], self._drawn
        )
        self._model.load_state_dict(self._kept, strict=False)
