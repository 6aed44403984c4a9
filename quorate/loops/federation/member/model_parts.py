"""A script's model as three flat parts: trained parameters, running statistics, and other buffers."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from quorate.core.arithmetic import arithmetic_class
from quorate.core.errors import QuorateError
from quorate.core.flat_views import FlatView
from quorate.core.host_copies import copy_to_device
from quorate.core.torch_internals import get_uncompiled_name
from quorate.exchange.encoding.cpu_kernels import allocate_apart
from quorate.loops.federation.member.shards.shard import Shard
from quorate.loops.federation.member.shards.whole import ShardedCommon
from quorate.loops.federation.naming import describe_naming
from quorate.loops.federation.optimizers import describe_optimizers
from quorate.loops.federation.setup import Settings, Setup
from quorate.loops.node.team import Team
from quorate.loops.script.checksums import hash_sums, sum_blocks
from quorate.loops.script.model_views import ParametersView
from quorate.loops.script.rate_changes import find_rate_changes
from quorate.loops.script.sharding import get_local, is_sharded, reshard
from quorate.loops.script.slots import Slot, is_statistic
from quorate.loops.script.wrappers import _name_parameters
from quorate.loops.step.added_momentum import drop_waiting_steps
from quorate.programs.rounds.messages import BUFFERS, PARAMETERS, STATISTICS
from quorate.training.architecture.description import describe_architecture
from quorate.training.rate_tolerance import Tolerance, find_tolerance, is_adaptive

_SAMPLED = 4096  # parameters by which a worker's model is told from the server's


class ModelParts:
    """Reads and writes a model, whose tensors keep their devices and dtypes."""

    def __init__(
        self,
        model: nn.Module,
        optimizers: Sequence[torch.optim.Optimizer],
        settings: Settings,
        team: Team | None = None,
    ) -> None:
        team = team or Team()
        reshard(model)
        self._model = model
        self._optimizers = optimizers
        self.is_replicated = team.size > 1
        """Whether further processes have their own optimizers, which the server's messages don't reach."""
        self._fixed: dict[str, Tensor] | None = None
        self.trained = self.find_trained(self._optimizers)
        if not self.trained:
            raise QuorateError("the optimizer has no trainable parameter", "unfreeze them before the `with`")
        for name, each in self.trained.items():
            if each.is_complex() or nn.parameter.is_lazy(each):
                raise QuorateError(
                    f"`{name}` is complex or not initialised, which a loop in a federation does not support",
                    "use real parameters, and one forward pass before the `with`",
                )
        statistics, buffers = self._find_buffers()
        chooses = settings.program == "auto"
        tolerances = [find_tolerance(each) if chooses else Tolerance() for each in optimizers]
        self.setup = Setup(
            settings=settings,
            dtype="float64" if any(each.dtype == torch.float64 for each in self.trained.values()) else "float32",
            parameters=tuple((name, tuple(each.shape)) for name, each in self.trained.items()),
            statistics=tuple((name, tuple(each.shape)) for name, each in statistics.items()),
            buffer_bytes=sum(each.nbytes for each in buffers.values()),
            frozen=self.compute_frozen_checksum(),
            is_adaptive=chooses and all(map(is_adaptive, optimizers)),
            lookahead=min(each.lookahead for each in tolerances),
            adaptive_rate=all(each.adaptive_rate for each in tolerances),
            has_fixed_length=any(find_tolerance(each).has_fixed_length for each in optimizers),
            rate_changes=tuple(find_rate_changes(self.trained.values(), optimizers)) if settings.streams else (),
            naming=describe_naming(model, self.trained | statistics, buffers),
            optimizers=describe_optimizers(optimizers),
            arithmetic=_describe_arithmetic(next(iter(self.trained.values())).device) if settings.audits else "",
            architecture=describe_architecture(model, self.trained.values(), runs_own_code=True),
        )
        self._templates = self.setup.make_templates()
        layout = self.setup.make_layout()
        self.parameters: FlatView
        """The trained parameters as one vector (d,), without a copy; of a sharded model, only its length and dtype."""
        self.shard: Shard | None = None
        if team.is_sharded:
            self.parameters = FlatView(self._templates[PARAMETERS])
            self.shard = Shard(self.setup.make_method(), list(self.trained.values()), team)
        else:
            self.parameters = ParametersView(layout, list(self.trained.values()), statistics.__getitem__)
        self._device = next(iter(self.trained.values())).device
        self.precision = max(torch.finfo(each.dtype).eps for each in self.trained.values())

    def find_trained(self, optimizers: Sequence[torch.optim.Optimizer]) -> dict[str, Tensor]:
        """Return the trainable parameters of some optimizers, by name."""
        groups = [group for optimizer in optimizers for group in optimizer.param_groups]
        trainable = (each for group in groups for each in group["params"] if each.requires_grad)
        return _name_parameters(self._model, trainable)

    def _find_buffers(self) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
        """Return the running statistics and the other buffers of the `state_dict`, by name."""
        statistics = {}
        others = {}
        for prefix, module in self._model.named_modules():
            for name, buffer in module.named_buffers(prefix, recurse=False):
                key = name.rpartition(".")[2]
                if is_statistic(key, buffer) or key == "num_batches_tracked":
                    statistics[get_uncompiled_name(name)] = buffer
                elif Slot(module, key).is_resizable and buffer.layout == torch.strided:
                    others[get_uncompiled_name(name)] = buffer
        return statistics, others

    def compute_frozen_checksum(self) -> int:
        """Return the checksum of the parameters that are not sent; with a sharded model, all processes call this."""
        reshard(self._model)
        trained = {id(each) for each in self.trained.values()}
        frozen: list[Any] = [each for each in self._model.parameters() if id(each) not in trained]
        groups: Iterable[list[Tensor]] = [frozen]
        if any(map(is_sharded, frozen)):  # one whole tensor at a time
            groups = ([each.full_tensor() if is_sharded(each) else each] for each in frozen)
        return hash_sums([sums for group in groups for blocks in sum_blocks(group) for sums in blocks])

    def list_tensors(self, places: Sequence[slice]) -> list[Tensor]:
        """Return the whole parameters that overlap with some slices of (d,), and all buffers that are sent."""
        statistics, buffers = self._find_buffers()
        parameters = []
        if isinstance(view := self.parameters, ParametersView):
            positions = sorted({piece.position for place in places for piece in view.find_pieces(place)})
            parameters = [view.parameters[each] for each in positions]
        return [each.data for each in (*parameters, *statistics.values(), *buffers.values())]

    def list_shards(self) -> list[Tensor]:
        """Return this process's parts of the trained parameters that are sharded."""
        reshard(self._model)
        return [get_local(each) for each in self.trained.values() if is_sharded(each)]

    def list_averaged(self) -> list[Tensor]:
        """Return the trained parameters, and the running statistics that are no counts."""
        statistics, _ = self._find_buffers()
        return [each.data for each in (*self.trained.values(), *statistics.values()) if each.is_floating_point()]

    def set_aside(self, own_values: list[tuple[Tensor, Tensor]]) -> None:
        """Add each tensor that `write` changes to a list, with a copy of its values; see `ShownModel.show`."""
        tensors = self.list_tensors([slice(0, len(self.parameters))]) + self.list_shards()
        # An expanded tensor is a constant, and can't be written.
        own_values += [(each, each.to("cpu", copy=True)) for each in tensors if 0 not in each.stride()]

    def sample(self) -> Tensor:
        """Return evenly spaced entries of the trained parameters, which must not be sharded."""
        return self.parameters.sample(len(self.parameters) // _SAMPLED | 1, len(self.parameters))

    def differs_from(self, common: Tensor) -> bool:
        """Compare a sample of this process's parameters with the common ones (d,), without communication."""
        parameters = self.parameters
        if self.shard is not None:
            parameters = self.shard.parameters
            common = self.shard.common
        stride = len(common) // _SAMPLED | 1
        own = parameters.sample(stride, len(common))
        return not torch.allclose(own.to(common.device), common[::stride], rtol=self.precision, atol=0)

    def read(self) -> dict[str, Tensor]:
        """Return a flat copy of each part in host memory; of sharded parameters, each process has made its own."""
        if self.shard is not None:
            return {PARAMETERS: ShardedCommon(self.shard), **self.read_extras()}
        flat = self.parameters.read(slice(0, len(self.parameters)), allocate_apart(self.parameters, 1))
        return {PARAMETERS: flat, **self.read_extras()}

    def write(self, flat: Mapping[str, Tensor]) -> None:
        """Load all parts; a sharded model can only load the common parameters, of which each process has its shard."""
        if self.shard is None:
            self.parameters.write(slice(0, len(self.parameters)), flat[PARAMETERS])
        else:
            assert isinstance(flat[PARAMETERS], ShardedCommon)
            self.shard.run_on_all(self.shard.show_common)
        self.write_extras(flat)

    def read_extras(self) -> dict[str, Tensor]:
        """Return flat copies of the running statistics and the other buffers, or raise if the model has changed."""
        statistics, others = self._find_buffers()
        buffers = list(others.values())
        new = [name for name, each in self.find_trained(self._optimizers).items() if self.trained.get(name) is not each]
        if new:
            raise QuorateError(
                f"`{new[0]}` has become trainable, but the parameters of a federation are fixed",
                "make it trainable before the `with`, with a learning rate of 0 at first",
            )
        if sum(each.nbytes for each in buffers) != self.setup.buffer_bytes:
            raise QuorateError("a buffer of the model has changed its size", "register it with `persistent=False`")
        # They are joined on the model's device, since the host waits for each copy from or to a GPU.
        device = self._device
        flat = {name: torch.empty_like(self._templates[name], device=device) for name in (STATISTICS, BUFFERS)}
        for tensor, piece in _pair(statistics, flat[STATISTICS]):
            piece.copy_(tensor)
        for buffer, piece in zip(buffers, flat[BUFFERS].split([each.nbytes for each in buffers]), strict=True):
            piece.copy_(buffer.detach().contiguous().view(-1).view(torch.uint8))
        flat = {name: each.cpu() if len(each) else self._templates[name].clone() for name, each in flat.items()}
        if self._fixed is not None and not all(flat[name].equal(each) for name, each in self._fixed.items()):
            raise QuorateError(
                "training has changed a buffer of the model, which has no noise, and so must not leave this worker",
                "register it with `persistent=False`; replace BatchNorm by `opacus.validators.ModuleValidator.fix`",
            )
        return flat

    def fix_buffers(self) -> None:
        """Refuse from now on to read buffers that anything but `write_extras` has changed."""
        self._fixed = None
        self._fixed = self.read_extras()

    def write_extras(self, extras: Mapping[str, Tensor]) -> None:
        """Load the running statistics, the other buffers, or both."""
        if self._fixed is not None:
            self.read_extras()
        self._write_extras(extras)
        if self._fixed is not None:
            self.fix_buffers()

    def _write_extras(self, extras: Mapping[str, Tensor]) -> None:
        statistics, others = self._find_buffers()
        buffers = list(others.values())
        if STATISTICS in extras:
            for buffer, piece in _pair(statistics, copy_to_device(extras[STATISTICS], self._device)):
                buffer.copy_(piece if buffer.is_floating_point() else piece.round())
        if BUFFERS not in extras:
            return
        for buffer, piece in zip(buffers, extras[BUFFERS].split([each.nbytes for each in buffers]), strict=True):
            values = piece.clone().view(buffer.dtype).view(buffer.shape).to(buffer.device)
            if not torch.equal(buffer, values):  # a constant may be an expanded tensor, which can't be written
                buffer.data.copy_(values)

    def reset_optimizers(self) -> None:
        """Drop the optimizers' states, which may hold the numbers of a fault."""
        for optimizer in self._optimizers:
            drop_waiting_steps(optimizer)
            if not isinstance(optimizer, torch.optim.Adagrad):
                optimizer.state.clear()
                continue
            for state in optimizer.state.values():  # which only its constructor creates
                for each in state.values():
                    each.zero_()


def _describe_arithmetic(device: torch.device) -> str:
    return f"{torch.__version__} {arithmetic_class(str(device))}"


def _pair(tensors: Mapping[str, Tensor], flat: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield each tensor's data with its view of a flat tensor."""
    pieces = flat.split([each.numel() for each in tensors.values()])
    for tensor, piece in zip(tensors.values(), pieces, strict=True):
        yield tensor.data, piece.view(tensor.shape)
