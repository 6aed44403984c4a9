"""The built-in GPT as units for pipelines and sharding: its embedding, each block, and its head.

Units pass on the hidden states (n, length, width) and the packed sequences (n, length + 1).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence

from torch import Tensor, nn
from torch.nn import functional

from quorate.tasks.language.packing import unpack
from quorate.tasks.models.adapters import exclude_from_state_dict
from quorate.tasks.units import Chain, build_chain

_TokenLosses = Callable[[Tensor, Tensor], Tensor]
_EMBEDDING_WEIGHT = "embedding.characters.weight"


class GptUnits:
    """The units of a `Gpt`; see `quorate.tasks.units.FoundUnits`.

    Args:
        whole: The whole model. It gets a layer `projection`, which shows that its head is tied to its embedding.
        blocks: The number of its blocks.
        token_losses: The function from logits and tokens to the model's output.
    """

    def __init__(self, whole: nn.Module, blocks: int, token_losses: _TokenLosses) -> None:
        whole.add_module("projection", _Projection(whole.get_parameter(_EMBEDDING_WEIGHT)))
        self._token_losses = token_losses
        self._layers = {"embedding": ["embedding"]}
        for number in range(blocks):
            self._layers[f"block_{number}"] = [f"attention.{number}", f"feed_forward.{number}"]
        self._layers["head"] = ["norm", "projection"]

    @property
    def names(self) -> Sequence[str]:
        """The names of the units, in their order."""
        return list(self._layers)

    def unit(self, model: nn.Module, name: str) -> nn.Module:
        """Return the named unit as a module that shares its layers with `model`, the whole model or a `part`."""
        layers = self.part(model, [name])
        if name == "embedding":
            return _EmbeddingUnit(layers)
        if name == "head":
            return _HeadUnit(layers, self._token_losses)
        return _BlockUnit(layers)

    def part(self, model: nn.Module, names: Collection[str]) -> Chain:
        """Return the layers of the named units."""
        paths = [path for name in names for path in self._layers[name]]
        if "projection" in paths and not hasattr(model, "projection"):
            weight = model.get_parameter(_EMBEDDING_WEIGHT)
            model.add_module("projection", _Projection(nn.Parameter(weight.data)))
        return build_chain({path: model.get_submodule(path) for path in paths})


class _Projection(nn.Module):
    """The output layer. Its weight is not saved, since an undivided model has it only in its embedding."""

    def __init__(self, weight: nn.Parameter) -> None:
        super().__init__()
        self.tied_weight = weight
        exclude_from_state_dict(self, {"tied_weight"})

    def forward(self, hidden: Tensor) -> Tensor:
        """Return the logits (n, length, vocabulary)."""
        return functional.linear(hidden, self.tied_weight)


class _Unit(nn.Module):
    """Some layers of the model, under their names in the whole model."""

    def __init__(self, layers: Chain) -> None:
        super().__init__()
        self._in_order = [layers.get_submodule(path) for path in layers.order]
        for name, child in layers.named_children():
            self.add_module(name, child)


class _EmbeddingUnit(_Unit):
    """The first unit."""

    def forward(self, x: Tensor) -> tuple[Tensor, Tensor]:
        """Embed all tokens but the last, with their positions in their documents."""
        (embedding,) = self._in_order
        tokens, positions, _ = unpack(x)
        return embedding(tokens[..., :-1], positions[..., :-1]), x


class _BlockUnit(_Unit):
    """A transformer block."""

    def forward(self, hidden: Tensor, x: Tensor) -> tuple[Tensor, Tensor]:
        """Apply attention within each document, and the feed-forward network."""
        attention, feed_forward = self._in_order
        _, _, mask = unpack(x)
        hidden = attention(hidden, mask[..., :-1, :-1])
        return feed_forward(hidden), x


class _HeadUnit(_Unit):
    """The last unit."""

    def __init__(self, layers: Chain, token_losses: _TokenLosses) -> None:
        super().__init__(layers)
        self._token_losses = token_losses

    def forward(self, hidden: Tensor, x: Tensor) -> Tensor:
        """Return the loss (n, length) of each next token."""
        norm, projection = self._in_order
        tokens, _, _ = unpack(x)
        return self._token_losses(projection(norm(hidden)), tokens)
