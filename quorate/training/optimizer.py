"""Any optimizer of torch.optim or `quorate.training.optimizers` as a pure function.

(parameters, gradient, state) -> (parameters, state)
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, cached_property
from typing import TYPE_CHECKING, Any, NamedTuple, Self

import torch
from torch import Tensor, nn

from quorate.core import registry
from quorate.core.errors import RecipeError, suggestion
from quorate.core.layout import Layout
from quorate.core.memory import is_large
from quorate.core.missing_gradients import find_missing
from quorate.core.trees import Tree, branch, leaves, map_tree

if TYPE_CHECKING:
    from quorate.training.rate_tolerance import Memory, Tolerance
    from quorate.training.step_response import StepResponse

_ELEMENTWISE = frozenset(
    ["sgd", "adam", "adamw", "adadelta", "adagrad", "adamax", "nadam", "radam", "rmsprop", "rprop", "asgd"]
)  # the update of a coordinate depends on no other: all parameters, of all workers, may be updated as one tensor
_ADAPTIVE = frozenset(["adam", "adamw", "nadam", "radam", "rmsprop", "adagrad", "adamax"])
_PIECE = 1 << 20
"""Elements per chunk of an update; the optimizer's temporary copies of a chunk fit into the CPU cache."""
_GPU_PIECE = 1 << 24
"""The same on a GPU, where a kernel should take longer than its launch; a temporary copy takes 64 MiB."""
_NEW = "new"
_UNSUPPORTED = {"lbfgs": "needs the loss more than once per step", "sparseadam": "needs sparse gradients"}


def torch_optimizers() -> dict[str, type[torch.optim.Optimizer]]:
    """Return the supported optimizers of torch.optim, by lower-case name."""
    return {
        name.lower(): part
        for name, part in vars(torch.optim).items()
        if inspect.isclass(part) and issubclass(part, torch.optim.Optimizer) and part is not torch.optim.Optimizer
        if name.lower() not in _UNSUPPORTED
    }


@cache
def optimizer_class(name: str) -> type[torch.optim.Optimizer] | None:
    """Return an optimizer of `quorate.training.optimizers` or torch.optim by its name in any case; None if unknown."""
    name = name.lower()
    if registry.exists("optimizer", name):
        return registry.find("optimizer", name)  # type: ignore[no-any-return]
    return torch_optimizers().get(name)


def known_optimizers() -> Mapping[str, type[torch.optim.Optimizer]]:
    """Return all supported optimizers, by lower-case name."""
    return torch_optimizers() | {name: registry.find("optimizer", name) for name in registry.names("optimizer")}


def strip_compiler_wrappers(optimizer: type[torch.optim.Optimizer]) -> Callable[..., torch.optim.Optimizer]:
    """Return a subclass of an optimizer without the wrappers by which torch excludes it from compilation.

    The wrappers import torch's compiler at the first step, which takes two seconds and 80 MB
    (`torch/optim/optimizer.py`, `_use_grad_for_differentiable`; `torch/_compile.py`). The arithmetic is the same.
    """
    if optimizer in _UNCOMPILED:
        return _UNCOMPILED[optimizer]
    methods = {
        "step": torch.no_grad()(inspect.unwrap(optimizer.step)),
        "add_param_group": inspect.unwrap(optimizer.add_param_group),
    }
    subclass = type(optimizer.__name__, (optimizer,), methods)
    return _UNCOMPILED.setdefault(optimizer, subclass)


_UNCOMPILED: dict[type[torch.optim.Optimizer], type[torch.optim.Optimizer]] = {}


@dataclass(frozen=True)
class Optimizer:
    """An optimizer with its settings.

    Args:
        name: name of a class of torch.optim, or of a file in `quorate.training.optimizers`; case-insensitive.
        settings: the optimizer's keyword arguments, e.g. {"lr": 0.1, "momentum": 0.9}.
        clip_norm: the norm to which larger gradients are clipped; None: no clipping. A program that averages gradients
            clips their average, as a single process would.

    Raises:
        RecipeError: if there is no such optimizer, or torch refuses the settings.
    """

    name: str
    settings: Mapping[str, Any] = field(default_factory=dict)
    clip_norm: float | None = None

    def _require_positive_clip_norm(self) -> None:
        if self.clip_norm is not None and not self.clip_norm > 0:
            raise RecipeError(f"`clip_norm` must be positive; got {self.clip_norm}", "clip_norm = 1.0")

    def __post_init__(self) -> None:
        """Validate the optimizer's name and settings, if necessary by a trial step on a dummy parameter."""
        self._require_positive_clip_norm()
        if self.name.lower() in _UNSUPPORTED:
            raise RecipeError(f"optimizer `{self.name}` {_UNSUPPORTED[self.name.lower()]}", "use `sgd` or `adam`")
        found = optimizer_class(self.name)
        if found is None:
            raise RecipeError(f"unknown optimizer `{self.name}`", suggestion(self.name, known_optimizers()))
        accepted = [key for key in inspect.signature(found).parameters if key != "params"]
        for key in self.settings:
            if key not in accepted:
                known = [*accepted, *registry.common_keys("optimizer", found)]
                raise RecipeError(f"unknown setting `{key}` of `{self.name}`", suggestion(key, known))
        if self._known_valid():
            return
        probe = nn.Parameter(torch.zeros(1, 1))
        probe.grad = torch.zeros(1, 1)
        try:
            self.build([probe]).step()
        except Exception as error:  # torch checks some settings by indexing and asserting
            raise RecipeError(f"optimizer `{self.name}` refuses its settings: {error}") from error

    def _known_valid(self) -> bool:
        """Return whether the settings are known to be valid without a trial step.

        A trial step loads torch's compiler (80 MB).
        """
        numbers = all(isinstance(value, int | float) and value >= 0 for value in self.settings.values())
        return numbers and self.plain is not None

    @property
    def elementwise(self) -> bool:
        """Whether the update of a coordinate depends on no other coordinate."""
        return self.name.lower() in _ELEMENTWISE and self.clip_norm is None

    @property
    def adaptive(self) -> bool:
        """Whether the optimizer divides its step by the magnitude of past gradients, noise included, as Adam does."""
        return self.name.lower() in _ADAPTIVE

    @cached_property
    def without_clipping(self) -> Optimizer:
        """The same optimizer without `clip_norm`, for sharded gradients that no worker holds in full."""
        if self.clip_norm is None:
            return self
        return replace(self, clip_norm=None)

    @cached_property
    def plain(self) -> tuple[float, float] | None:
        """Learning rate and weight decay of plain SGD, `w - lr (gradient + decay w)`; None for any other optimizer."""
        given = self.settings
        if self.name.lower() != "sgd" or self.clip_norm is not None:
            return None
        if not given.keys() <= {"lr", "weight_decay", "momentum", "dampening"}:
            return None
        lr = given.get("lr", 1e-3)
        decay = given.get("weight_decay", 0)
        if given.get("momentum") or not isinstance(lr, int | float) or not isinstance(decay, int | float):
            return None
        return float(lr), float(decay)

    def build(self, parameters: list[nn.Parameter] | list[tuple[str, nn.Parameter]]) -> torch.optim.Optimizer:
        """Create the torch optimizer for a list of parameters, or of (name, parameter) pairs."""
        settings = dict(self.settings)
        for key, value in self.settings.items():
            if isinstance(value, list):  # TOML has no tuples
                settings[key] = tuple(value)
        found = optimizer_class(self.name)
        assert found is not None
        if settings.get("differentiable"):
            return found(parameters, **settings)
        return strip_compiler_wrappers(found)(parameters, **settings)

    def _build_example(self) -> torch.optim.Optimizer:
        """Create the torch optimizer for a dummy parameter, to read its defaults."""
        return self.build([nn.Parameter(torch.zeros(1, 1))])

    @property
    def lr(self) -> float:
        """The learning rate, torch's default if none is set."""
        return float(self._build_example().param_groups[0]["lr"])

    @property
    def _tolerance(self) -> Tolerance:
        """What streaming may change about its steps."""
        from quorate.training.rate_tolerance import find_tolerance  # which only streaming runs need

        return find_tolerance(self._build_example())

    @property
    def _memory(self) -> Memory:
        """How long it remembers a gradient."""
        from quorate.training.rate_tolerance import find_memory

        return find_memory(self._build_example())

    def _observe_steps(self, layout: Layout) -> StepResponse:
        """Return how its steps respond to the gradients, which a clock needs to know."""
        from quorate.training.optimizer_trial import try_optimizer
        from quorate.training.step_response import observe_steps

        example = self._build_for_trial(layout)
        return observe_steps(example, try_optimizer(example))

    def _build_for_trial(self, layout: Layout) -> torch.optim.Optimizer:
        return self.build([nn.Parameter(torch.zeros(4, 4))])

    def has_momentum(self, layout: Layout) -> bool:
        """Return whether the optimizer for a model has a `momentum` above 0, also by default; Adam has none."""
        if self.plain is not None:
            return False
        return bool(self._build_example().defaults.get("momentum"))

    def check(self, layout: Layout) -> None:
        """Raise a RecipeError if the optimizer can't be made for a model; the settings are checked already."""

    def update(self, layout: Layout) -> Update:
        """Return the `Update` that applies this optimizer to flat parameters with the given layout."""
        return Update(self, layout)

    def _update_part(self, part: Layout, whole: Layout) -> Update:
        """Return the `Update` of one worker's part of a model; unless it is `elementwise`, of whole tensors."""
        return self.update(part)


class _Factors(NamedTuple):
    """What the learning rates of one step are multiplied by.

    Args:
        rate: The whole factor.
        boost: The part of it that leaves the strength of decoupled weight decay as it is.
        adapt_betas: Returns the `betas` of the step, given the optimizer's.
    """

    rate: float = 1.0
    boost: float = 1.0
    adapt_betas: Callable[[Sequence[float]], Sequence[float]] | None = None

    def find_settings(self, optimizer: torch.optim.Optimizer, group: dict[str, Any]) -> dict[str, Any]:
        """Return the settings of a parameter group that change, with their new values."""
        settings = {}
        if self.adapt_betas is not None and "betas" in group:
            settings["betas"] = self.adapt_betas(group["betas"])
        if self.rate != 1:
            settings["lr"] = group["lr"] * self.rate
        if self.boost == 1:
            return settings
        from quorate.training.rate_tolerance import has_decoupled_decay  # which only streaming runs need

        if has_decoupled_decay(optimizer, group):
            settings["weight_decay"] = group["weight_decay"] / self.boost
        return settings


@dataclass(frozen=True)
class Update:
    """One step of an optimizer, in place: (parameters (d,), gradient (d,), state, factor) -> (parameters, state)."""

    optimizer: Optimizer
    layout: Layout

    @property
    def elementwise(self) -> bool:
        """Whether the update of a coordinate depends on no other, so that parameters may have any shape (..., d)."""
        return self.optimizer.elementwise and not self.layout.first_steps

    def at(self, step: int) -> Self:
        """Return the update of a step, counted from 0, which leaves frozen parameters and their state as they are."""
        layout = self.layout.at(step)
        if layout is self.layout:
            return self
        if layout.frozen not in self._by_frozen:
            self._by_frozen[layout.frozen] = replace(self, layout=layout)
        return self._by_frozen[layout.frozen]

    def state_at_step(self, state: Tree, step: int) -> Tree:
        """Return the state with the optimizer's own LR scheduler, if any, set to a step (counted from 0)."""
        return state

    def _get_scheduled_rate(self, step: int) -> float:
        """Return a number that is proportional to the rate which the optimizer's own scheduler gives a step."""
        return 1.0

    @cached_property
    def _by_frozen(self) -> dict[frozenset[str] | None, Self]:
        """A cache of variants of this update, by the set of frozen parameter names in their layout."""
        return {}

    def __call__(
        self, parameters: Tensor, gradient: Tensor, state: Tree, factor: float = 1.0, boost: float = 1.0
    ) -> tuple[Tensor, Tree]:
        """Step once; parameters and state are updated in place, the gradient is not written to.

        A parameter without a gradient keeps its value and its state; see `quorate.core.missing_gradients`.

        Args:
            factor: the factor by which the learning rate is multiplied.
            boost: the part of `factor` that does not apply to decoupled weight decay.

        Raises:
            RecipeError: if layers are unfrozen at some step, but the program does not state its step.
        """
        return self._apply(parameters, gradient, state, _Factors(factor, boost))

    def _apply(self, parameters: Tensor, gradient: Tensor, state: Tree, factors: _Factors) -> tuple[Tensor, Tree]:
        if self.layout.first_steps and self.layout.frozen is None:
            raise RecipeError(
                "this program does not support [unfreeze]", "write `update.at(step)` in place of `update`"
            )
        buffers = self.layout.buffers
        if not buffers:
            return self._step_all(parameters, gradient, state, factors)
        parameters[..., -buffers:] -= gradient[..., -buffers:]
        _, state = self._of_parameters._apply(parameters[..., :-buffers], gradient[..., :-buffers], state, factors)
        return parameters, state

    @cached_property
    def _of_parameters(self) -> Update:
        """The same update for the parameters only, without the buffers."""
        return replace(self, layout=self.layout.parameters)

    def _zero_unstepped(self, gradient: Tensor) -> Tensor:
        """Return a gradient (d,) with zeros for parameters that the optimizer lacks, which `clip_norm` ignores."""
        return gradient

    def _clip_flat(self, gradient: Tensor) -> Tensor:
        """Return the whole model's gradient (d,) as a step would clip it; the argument is not written to."""
        most = self.optimizer.clip_norm
        if most is None:
            return gradient
        clipped = self._zero_unstepped(gradient).clone()
        trained = clipped[: self.layout.parameters.numel]
        trained *= (most / (trained.norm() + 1e-6)).clamp(max=1)
        return clipped

    def skips_some(self, gradient: Tensor) -> bool:
        """Return whether the step must skip a parameter whose gradient is missing in (d,), or in a row of (n, d)."""
        return bool(self._missing(gradient))

    def _missing(self, gradient: Tensor) -> frozenset[str]:
        """Return the names of the parameters without a gradient; empty if a zero gradient has the same effect."""
        plain = self.optimizer.plain
        if plain is not None:
            _, decay = plain
            if not decay:
                return frozenset()
        return find_missing(self.layout, gradient)

    def _step_all(self, parameters: Tensor, gradient: Tensor, state: Tree, factors: _Factors) -> tuple[Tensor, Tree]:
        """Step all parameters (without buffers) by the cheapest exact method: plain SGD, flat, or tensor by tensor."""
        plain = self.optimizer.plain
        missing = self._missing(gradient)
        if plain is not None and not state and not self.layout.first_steps:
            lr, decay = plain
            return self._step_plain(parameters, gradient, lr * factors.rate, decay, missing), {}
        if not self.elementwise:
            return parameters, self._step_by_tensor(parameters, gradient, state, factors, missing)
        is_long = parameters.dim() == 1 and len(parameters) > _piece_size(parameters)
        if missing or not is_flat(state) or is_long:
            return parameters, self._step_in_pieces(parameters, gradient, state, factors, missing)
        return parameters, self._step_flat(parameters, gradient, state, factors)

    def _step_plain(
        self, parameters: Tensor, gradient: Tensor, lr: float, decay: float, missing: Collection[str]
    ) -> Tensor:
        """Take a step of SGD without momentum in place, and return the parameters."""
        if not decay:
            return parameters.add_(gradient, alpha=-lr)
        if not missing and parameters.dim() == 1 and is_large(parameters.nbytes):
            size = _piece_size(parameters)
            for piece, change in zip(parameters.split(size), gradient.split(size), strict=True):
                piece.add_(change.add(piece, alpha=decay), alpha=-lr)
            return parameters
        decayed = gradient.add(parameters, alpha=decay)
        for name in missing:
            decayed[..., self.layout.entries[name]] = 0
        return parameters.add_(decayed, alpha=-lr)

    def _step_flat(self, parameters: Tensor, gradient: Tensor, state: Tree, factors: _Factors) -> Tree:
        """Step flat parameters as a single tensor, and return the new state."""
        return self._step({"": parameters}, {"": gradient}, {"": state}, factors)[""]

    def _step_by_tensor(
        self, parameters: Tensor, gradient: Tensor, state: Tree, factors: _Factors, missing: frozenset[str]
    ) -> Tree:
        """Step the model's parameters in their own shapes, and return the new state, with a branch for each."""
        clips = self.optimizer.clip_norm is not None
        in_groups = clips and self.optimizer.name.lower() in _ELEMENTWISE and is_large(gradient.nbytes)
        if clips and not in_groups:
            gradient = gradient.clone()  # clipping writes to it
        views = self.layout.views(parameters)
        gradients = self.layout.views(gradient)
        keys = {name: state_key(name) for name in views}
        for name in missing.union(self.layout.frozen or ()):
            del views[name]
        if not views:
            return state
        before = {name: branch(state, keys[name]) for name in views}
        if in_groups:
            after = self._clip_and_step_groups(views, gradients, before, factors)
        else:
            after = self._step(views, gradients, before, factors)
        stepped = {keys[name]: tree for name, tree in after.items()}
        kept = {key: branch(state, key) for name, key in keys.items() if name not in views and key in state}
        return stepped | kept

    def _clip_and_step_groups(
        self, views: Mapping[str, Tensor], gradients: Mapping[str, Tensor], state: Mapping[str, Tree], factors: _Factors
    ) -> dict[str, Tree]:
        """Clip by the global norm and step group by group, so that only one group's gradients are copied at once."""
        assert self.optimizer.clip_norm is not None
        norm = nn.utils.get_total_norm([gradients[name] for name in views])
        after = dict[str, Tree]()
        unclipped = Update(self.optimizer.without_clipping, self.layout)
        clip_norm = self.optimizer.clip_norm

        def step(
            group: Mapping[str, Tensor], given: Mapping[str, Tensor], before: Mapping[str, Tree]
        ) -> dict[str, Tree]:
            """Step a group with a clipped copy of its gradients, and return its new state."""
            joined = torch.cat([given[name].reshape(-1) for name in group])
            holder = nn.Parameter(joined)  # torch clips only the gradients of parameters
            holder.grad = joined
            nn.utils.clip_grads_with_norm_(holder, clip_norm, norm)
            pieces = joined.split([view.numel() for view in group.values()])
            clipped = {name: piece.view_as(group[name]) for name, piece in zip(group, pieces, strict=True)}
            return unclipped._step(group, clipped, before, factors)

        for group in _group_views(views):
            name, view = next(iter(group.items()))
            if view.is_cpu and view.numel() > _PIECE and state[name]:
                after[name] = _step_large_tensor(step, view, gradients[name], state[name])
            else:
                after |= step(group, gradients, state)
        return after

    def _step_in_pieces(
        self, parameters: Tensor, gradient: Tensor, state: Tree, factors: _Factors, missing: Collection[str]
    ) -> Tree:
        """Step chunk by chunk, so that temporary tensors stay small and parameters without a gradient can be skipped.

        The state has tensors (d,), such as moments, and scalars, such as the step count. A parameter that has ever been
        skipped has its own scalars in a branch, which holds `_NEW` until the parameter's first step.
        """
        tensors = {key: value for key, value in state.items() if isinstance(value, Tensor)}
        vectors = {key: value for key, value in tensors.items() if value.shape == parameters.shape}
        common = {key: value for key, value in tensors.items() if key not in vectors}
        size = _piece_size(parameters)

        def step(entries: slice, scalars: Tree) -> dict[str, Tensor]:
            """Update a slice of the flat parameters in chunks, and return the new scalar state."""
            after = dict[str, Tensor]()
            for first in range(entries.start, entries.stop, size):
                place = slice(first, min(first + size, entries.stop))
                before = dict[str, Tensor]()
                if _NEW not in scalars:
                    before = {key: value[place] for key, value in vectors.items()}
                    before |= {key: value.clone() for key, value in leaves(scalars)}
                piece = self._step_flat(parameters[place], gradient[place], before, factors)
                for key, value in leaves(piece):
                    if value.shape != parameters[place].shape:
                        after[key] = value
                    elif key not in before or value.data_ptr() != before[key].data_ptr():
                        if key not in vectors:
                            vectors[key] = value.new_zeros(parameters.shape)
                        vectors[key][place] = value
            return after

        shared: Tree = common
        if not tensors:
            shared = {_NEW: torch.tensor(True)}
        own = dict[str, Tree]()
        first = 0
        stepped = dict[str, Tensor]()
        for name, entries in self.layout.entries.items():
            key = state_key(name)
            if name in missing or state.get(key):
                stepped |= step(slice(first, entries.start), shared)
                scalars = branch(state, key) or map_tree(Tensor.clone, shared)
                if name not in missing:
                    scalars = step(entries, scalars)
                if scalars:
                    own[key] = scalars
                first = entries.stop
        stepped |= step(slice(first, len(parameters)), shared)
        return {**vectors, **stepped, **own}

    def _step(
        self,
        views: Mapping[str, Tensor],
        gradients: Mapping[str, Tensor],
        state: Mapping[str, Tree],
        factors: _Factors,
    ) -> dict[str, Tree]:
        """Run one step of a temporary torch optimizer on named parameter views, and return each one's new state."""
        named = {name: nn.Parameter(view) for name, view in views.items()}
        optimizer = self.optimizer.build(list(named.items()))
        for group in optimizer.param_groups:
            group.update(factors.find_settings(optimizer, group))
        for name, parameter in named.items():
            parameter.grad = gradients[name]
            if state[name]:
                optimizer.state[parameter] = self._place_state(state[name])
        self._clip(named.values())
        optimizer.step()
        after: dict[str, Tree] = {}
        for name, parameter in named.items():
            new = {key: value for key, value in optimizer.state[parameter].items() if value is not None}
            for key, value in new.items():
                if not isinstance(value, Tensor):
                    raise RecipeError(f"optimizer `{self.optimizer.name}` has state `{key}` that is not a tensor")
            after[name] = new
        return after

    def _place_state(self, state: Tree) -> dict[str, Any]:
        """Return a parameter's state with the step count on the CPU, if torch reads it there.

        A checkpoint is restored to the GPU as a whole, where each read of a count would make the host wait.
        """
        placed = dict(state)
        count = placed.get("step")
        if isinstance(count, Tensor) and not count.is_cpu and self.optimizer.adaptive:
            settings = self.optimizer.settings
            if not settings.get("fused") and not settings.get("capturable"):
                placed["step"] = count.cpu()
        return placed

    def _clip(self, parameters: Collection[nn.Parameter]) -> None:
        """Clip the gradients in place by their global norm, if `clip_norm` is set."""
        if self.optimizer.clip_norm is not None:
            nn.utils.clip_grad_norm_(parameters, self.optimizer.clip_norm)


def _step_large_tensor(step: Callable[..., dict[str, Tree]], view: Tensor, gradient: Tensor, state: Tree) -> Tree:
    """Apply an elementwise step chunk by chunk, since each large temporary tensor would need fresh pages."""
    vectors = {key: value.contiguous() for key, value in leaves(state) if value.shape == view.shape}
    after: Tree = {}
    for first in range(0, view.numel(), _PIECE):
        place = slice(first, first + _PIECE)
        before = {key: value.clone() for key, value in leaves(state) if key not in vectors}
        before |= {key: value.view(-1)[place] for key, value in vectors.items()}
        after = step({"": view.view(-1)[place]}, {"": gradient.reshape(-1)[place]}, {"": before})[""]
    return {**after, **vectors}  # torch updates these in place


def _piece_size(parameters: Tensor) -> int:
    """Return the number of elements that are updated at once on the parameters' device."""
    return _PIECE if parameters.is_cpu else _GPU_PIECE


def _group_views(views: Mapping[str, Tensor]) -> list[dict[str, Tensor]]:
    """Group the parameters that one optimizer steps: each alone on the CPU, a chunk's worth on a GPU."""
    groups = list[dict[str, Tensor]]()
    size = 0
    for name, view in views.items():
        size += view.numel()
        if not groups or view.is_cpu or size > _GPU_PIECE:
            groups.append({})
            size = view.numel()
        groups[-1][name] = view
    return groups


def state_key(name: str) -> str:
    """Return the key of a parameter's branch in an optimizer's state."""
    return name.replace(".", "/")


def is_flat(state: Tree) -> bool:
    """Return whether no parameter has a branch of its own in an optimizer's state."""
    return all(isinstance(each, Tensor) for each in state.values())
