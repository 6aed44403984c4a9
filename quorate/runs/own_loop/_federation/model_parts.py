"""A script's model as three flat tensors in host memory: trained parameters, running statistics, and other buffers."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

import torch
from torch import Tensor, nn

from quorate.core.errors import QuorateError
from quorate.engines.own_loop._outside_state import Slot, is_statistic
from quorate.engines.own_loop.replicas import compute_checksum
from quorate.engines.own_loop.sharding import is_sharded
from quorate.engines.own_loop.wrappers import _name_parameters
from quorate.runs.own_loop._federation.setup import Settings, Setup


class ModelParts:
    """Reads and writes a model, whose tensors keep their devices and dtypes."""

    def __init__(self, model: nn.Module, optimizers: Sequence[torch.optim.Optimizer], settings: Settings) -> None:
        self._model = model
        self._optimizers = optimizers
        self._trained = self._find_trained()
        if not self._trained:
            raise QuorateError("the optimizer has no trainable parameter", "unfreeze them before the `with`")
        for name, each in self._trained.items():
            if is_sharded(each) or each.is_complex() or nn.parameter.is_lazy(each):
                raise QuorateError(
                    f"`{name}` is sharded, complex or not initialised, which a loop in a federation does not support",
                    "use DDP in place of FSDP, real parameters, and one forward pass before the `with`",
                )
        statistics, buffers = self._find_buffers()
        self.setup = Setup(
            settings=settings,
            dtype="float64" if any(each.dtype == torch.float64 for each in self._trained.values()) else "float32",
            parameters=tuple((name, tuple(each.shape)) for name, each in self._trained.items()),
            statistics=tuple((name, tuple(each.shape)) for name, each in statistics.items()),
            buffer_bytes=sum(each.nbytes for each in buffers),
            frozen=self.compute_frozen_checksum(),
        )

    def _find_trained(self) -> dict[str, Tensor]:
        groups = [group for optimizer in self._optimizers for group in optimizer.param_groups]
        trainable = (each for group in groups for each in group["params"] if each.requires_grad)
        return _name_parameters(self._model, trainable)

    def _find_buffers(self) -> tuple[dict[str, Tensor], list[Tensor]]:
        """Return the running statistics by name, and the other buffers of the `state_dict`."""
        statistics = {}
        others = []
        for prefix, module in self._model.named_modules():
            for name, buffer in module.named_buffers(prefix, recurse=False):
                key = name.rpartition(".")[2]
                if is_statistic(key, buffer) or key == "num_batches_tracked":
                    statistics[name.replace("_orig_mod.", "")] = buffer
                elif Slot(module, key).is_resizable and buffer.layout == torch.strided:
                    others.append(buffer)
        return statistics, others

    def compute_frozen_checksum(self) -> int:
        """Return the checksum of the parameters that are not sent."""
        trained = {id(each) for each in self._trained.values()}
        return compute_checksum(each for each in self._model.parameters() if id(each) not in trained)

    def list_tensors(self) -> list[Tensor]:
        """Return all tensors that are sent."""
        statistics, buffers = self._find_buffers()
        return [each.data for each in (*self._trained.values(), *statistics.values(), *buffers)]

    def read(self) -> dict[str, Tensor]:
        """Return a flat copy of each part, or raise if the model no longer fits its setup."""
        statistics, buffers = self._find_buffers()
        new = [name for name, each in self._find_trained().items() if self._trained.get(name) is not each]
        if new:
            raise QuorateError(
                f"`{new[0]}` has become trainable, but the parameters of a federation are fixed",
                "make it trainable before the `with`, with a learning rate of 0 at first",
            )
        if sum(each.nbytes for each in buffers) != self.setup.buffer_bytes:
            raise QuorateError("a buffer of the model has changed its size", "register it with `persistent=False`")
        flat = {name: each.new_empty(each.shape) for name, each in self.setup.make_templates().items()}
        for tensor, piece in (*_pair(self._trained, flat["parameters"]), *_pair(statistics, flat["statistics"])):
            piece.copy_(tensor)
        for buffer, piece in zip(buffers, flat["buffers"].split([each.nbytes for each in buffers]), strict=True):
            piece.copy_(buffer.detach().contiguous().view(-1).view(torch.uint8))
        return flat

    def write(self, flat: Mapping[str, Tensor], anchor: Tensor | None = None) -> None:
        """Load all parts; the parameters keep their progress since they had the values `anchor` (d,)."""
        statistics, buffers = self._find_buffers()
        anchors = None if anchor is None else _pair(self._trained, anchor)
        for parameter, piece in _pair(self._trained, flat["parameters"]):
            if anchors is not None:
                piece = piece + (parameter.to(piece) - next(anchors)[1].to(parameter.dtype))
            parameter.copy_(piece)
        for buffer, piece in _pair(statistics, flat["statistics"]):
            buffer.copy_(piece if buffer.is_floating_point() else piece.round())
        for buffer, piece in zip(buffers, flat["buffers"].split([each.nbytes for each in buffers]), strict=True):
            values = piece.clone().view(buffer.dtype).view(buffer.shape).to(buffer.device)
            if not torch.equal(buffer, values):  # a constant may be an expanded tensor, which can't be written
                buffer.data.copy_(values)

    def compute_update(self, start: Tensor, now: Tensor) -> Tensor:
        """Return `start` (d,), rounded as the model has held it, less `now` (d,)."""
        update = start.clone()
        for parameter, piece in _pair(self._trained, update):
            if parameter.dtype != piece.dtype:
                piece.copy_(piece.to(parameter.dtype))
        return update.sub_(now)


def _pair(tensors: Mapping[str, Tensor], flat: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield each tensor's data with its view of a flat tensor."""
    pieces = flat.split([each.numel() for each in tensors.values()])
    for tensor, piece in zip(tensors.values(), pieces, strict=True):
        yield tensor.data, piece.view(tensor.shape)
