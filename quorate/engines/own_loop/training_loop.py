"""A user's own training loop as one rank of a distributed program, which `optimizer.step()` advances.

Where the program computes a gradient, it gets the one of the loop's `backward()`; where it updates the parameters, the
loop's own optimizer does. So any program of `quorate.programs` works, together with learning-rate schedules and
everything else that the loop does to its optimizer.

The gradients are exchanged when they are first read after `backward()`: by clipping, by a `GradScaler`, or by
`optimizer.step()`. What the loop sees is what its optimizer steps with.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Coroutine, Generator, Mapping, Sequence
from dataclasses import replace
from types import TracebackType
from typing import Any, ClassVar

import torch
from torch import Tensor, nn

from quorate.core.errors import QuorateError
from quorate.core.layout import Layout
from quorate.core.missing_gradients import find_marked, set_marks
from quorate.core.node import Node
from quorate.core.prng import Rand
from quorate.engines.own_loop.overlap import broadcast_model, bucket_layout
from quorate.engines.processes.node import ProcessNode
from quorate.exchange.exchange import Exchange
from quorate.training.gradient import Batch

_UNLIMITED = 1 << 62  # steps: the loop decides when it ends


class _LocalGradient(Tensor):
    """A worker's own gradient: the first function that reads it exchanges the gradients of all parameters."""

    loop: DistributedLoop

    @classmethod
    def __torch_function__(
        cls,
        func: Callable[..., Any],
        types: Sequence[type],
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        if func not in _NOT_READING and getattr(func, "__name__", "") != "__get__":
            cls.loop.exchange(is_scaled=func is torch._amp_foreach_non_finite_check_and_unscale_)
        named = {name: _plain(value) for name, value in (kwargs or {}).items()}
        return func(*(_plain(each) for each in args), **named)


_NOT_READING = frozenset(
    [
        *(Tensor.zero_, Tensor.detach_, Tensor.requires_grad_, Tensor.size, Tensor.dim, Tensor.numel, Tensor.stride),
        *(Tensor.is_floating_point, Tensor.is_complex, Tensor.element_size, torch._foreach_zero_),
    ]
)
"""Functions that need no values of a gradient, as `optimizer.zero_grad()` calls them."""


def _plain(value: Any) -> Any:
    if isinstance(value, _LocalGradient):
        return value.as_subclass(Tensor)
    if isinstance(value, list | tuple) and not isinstance(value, torch.Size):
        return type(value)([_plain(each) for each in value])
    return value


class _LoopRequest:
    """An awaitable for a computation of the loop: a gradient, or a step of the optimizer."""

    def __init__(self, function: Callable[..., Any], args: tuple[Any, ...]) -> None:
        self.function, self.args, self.result = function, args, None

    def __await__(self) -> Generator[_LoopRequest, None, Any]:
        if self.result is None:
            yield self
        return self.result


class _LoopNode:
    """A process's node that leaves gradients and updates to the loop."""

    def __init__(self, node: ProcessNode, training: _LoopTraining) -> None:
        self._node, self._training = node, training

    def __getattr__(self, name: str) -> Any:
        return getattr(self._node, name)

    def among(self, ranks: Sequence[int]) -> Any:
        group: Any = self._node.among(ranks)
        if group is self._node:
            return self
        group.compute = self.compute
        return group

    def compute(self, function: Callable[..., Any], *args: Any, samples: float = 0, donate: bool = False) -> Any:
        if function in (self._training.gradient, self._training.update_of_loop):
            return _LoopRequest(function, args)
        return self._node.compute(function, *args, samples=samples, donate=donate)


class _LoopTraining:
    """Stands in for `quorate.training.training.Training` and for the program's optimizer: the loop has the data.

    A program with load balancing decides on `shares`, by which `quorate.split_batches` divides the loop's batches.
    """

    in_loop: ClassVar[bool] = True
    old_rules: ClassVar[bool] = False
    any_data: ClassVar[bool] = False
    smallest_batch: ClassVar[int] = 1

    def __init__(
        self,
        model: nn.Module,
        layout: Layout,
        optimizer: torch.optim.Optimizer,
        weights: Sequence[float] | None,
        rand: Rand,
    ) -> None:
        self.layout, self.weights, self.rand, self._optimizer = layout, weights, rand, optimizer
        self._initial, self.update_of_loop = self.layout.flatten(model), _UpdateOfLoop()
        self.shares: Sequence[int] | None = None
        """How much of a batch each worker should get, relative to the others; None: all the same."""

    def initial(self) -> Tensor:
        return self._initial

    def batch(self, rank: int, step: int, size: Any) -> Batch:
        return Batch(torch.empty(0, dtype=torch.int64), 0, ("forward", rank, step), self.rand)

    def divided_batch(self, rank: int, step: int, sizes: Sequence[int], drawn: Sequence[int]) -> Batch:
        """Take note of the sizes that the workers' batches should have."""
        self.shares = sizes
        return self.batch(rank, step, 0)

    def divided_weights(self, sizes: Sequence[int]) -> Sequence[float] | None:
        """Return the workers' weights: their shares of the last batch, if the loop has divided it."""
        return self.weights

    def gradient(self, *_: Any) -> Any:
        raise AssertionError("the loop computes the gradients")

    async def average_optimizer(self, node: Node) -> None:
        """Give all workers the mean of their optimizers' states, so that equal gradients mean equal steps."""
        for group in self._optimizer.param_groups:
            for parameter in group["params"]:
                state = self._optimizer.state[parameter]
                for name in sorted(state):
                    value = state[name]
                    if isinstance(value, Tensor) and value.is_floating_point():
                        mean = await node.all_reduce(value.to(parameter.device, copy=True).reshape(-1), 1 / node.size)
                        value.copy_(mean.reshape(value.shape))

    def report(self, text: str) -> None:
        """Print how the program has chosen to train."""
        print(text, file=sys.stderr, flush=True)

    @property
    def replica_weights(self) -> Sequence[float] | None:
        """Each worker's share of the samples, as the loop's owner gives them."""
        return self.weights

    def relative_weight(self, rank: int) -> float:
        """Return a worker's weight over the mean weight."""
        return 1.0 if self.weights is None else self.weights[rank] * len(self.weights)

    def with_frozen(self, parameters: Tensor, step: int) -> Tensor:
        """Return the parameters: the loop freezes layers by itself."""
        return parameters

    @property
    def lr(self) -> float:
        """The current learning rate, which adaptive synchronisation periods depend on."""
        return float(self._optimizer.param_groups[0]["lr"])

    def update(self, _: Layout) -> _UpdateOfLoop:
        return self.update_of_loop


class _UpdateOfLoop:
    """Stands in for `quorate.training.optimizer.Update`."""

    def __call__(self, *_: Any) -> Any:
        raise AssertionError("the loop's optimizer computes the updates")

    def at(self, _: int) -> _UpdateOfLoop:
        return self


class DistributedLoop:
    """Trains a model by a distributed program in the user's own loop; a context manager.

    The loop may clip gradients, accumulate them over several `backward()`, use a `GradScaler`, call
    `optimizer.step(closure)`, and freeze or unfreeze layers: the same on all workers. All workers must make the same
    number of steps. Running statistics, such as BatchNorm's, are averaged wherever gradients or parameters are. At the
    end of the context, all workers get the average of their parameters and buffers.

    Args:
        model: its parameters become views of one flat tensor; all workers start from rank 0's.
        optimizer: over all parameters of the model that are ever trained.
        program: (node, training, exchange, *, optimizer, steps) -> coroutine, with its other settings bound, e.g.
            `functools.partial(local_sgd, period=functools.partial(every, tau=8))`.
        exchange: codec and aggregator.
        weights: of the workers in averages, the same on all; they sum to 1. None: equal weights.
        seed: of stochastic codecs.

    Raises:
        QuorateError: if the optimizer lacks a trainable parameter of the model, or calls its closure several times; at
            the end of the context, if the workers have made different numbers of steps; from `optimizer.step()`, a
            RunError that names the ranks that have failed or are late.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        program: Callable[..., Coroutine[Any, Any, Tensor]],
        node: ProcessNode,
        *,
        exchange: Exchange | None = None,
        weights: Sequence[float] | None = None,
        seed: int = 0,
    ) -> None:
        held = _held(optimizer)
        missing = [name for name, each in model.named_parameters() if each.requires_grad and id(each) not in held]
        if missing:
            raise QuorateError(
                f"the optimizer does not have the parameter `{missing[0]}`", "create it with all `model.parameters()`"
            )
        if isinstance(optimizer, torch.optim.LBFGS):
            raise QuorateError(
                "LBFGS computes several gradients in a step, which workers can't exchange", "use SGD or Adam"
            )
        broadcast_model(model)
        self._model, self._node, self._optimizer = model, node, optimizer
        trained = [(name, each) for name, each in model.named_parameters() if id(each) in held]
        self._parameters, self._known = [each for _, each in trained], held
        layout = bucket_layout([(name, each.shape) for name, each in trained], self._parameters[0].dtype)
        running = {
            f"{prefix}.{name}".lstrip(".")
            for prefix, module in model.named_modules()
            for name in ("running_mean", "running_var")
            if isinstance(getattr(module, name, None), Tensor)
        }
        layout, named = layout.with_buffers(model, running), dict(model.named_buffers())
        self._statistics = [named[name] for name, _, _ in layout.places[len(trained) :]]
        self._buffers = [each for name, each in named.items() if each.is_floating_point() and name not in running]
        self._initial_buffers = [buffer.clone() for buffer in self._buffers]
        self._training = _LoopTraining(model, layout, optimizer, weights, Rand(seed))
        self._program = program(
            _LoopNode(node, self._training),
            self._training,
            replace(exchange or Exchange(), is_scaled=lambda: self._is_scaled).laid_out(layout),
            optimizer=self._training,
            steps=_UNLIMITED,
        )
        self.steps = 0
        """Number of gradients that have been exchanged."""
        self._exchanged = False  # the gradients are those of the next update
        self._is_scaled = False  # a `GradScaler` reads the gradients that are being exchanged
        self._request = self._advance()
        self._gradient_type = type("LocalGradient", (_LocalGradient,), {"loop": self})
        self._handles = [
            optimizer.register_step_pre_hook(self._before_step),
            optimizer.register_step_post_hook(lambda *_: self._after_step()),
        ]
        for parameter in self._parameters:
            trains, parameter.requires_grad = parameter.requires_grad, True  # hooks need it
            self._handles.append(parameter.register_post_accumulate_grad_hook(self._computed))
            parameter.requires_grad = trains

    @property
    def shares(self) -> Sequence[int]:
        """How much of a batch each worker should get, relative to the others; see `quorate.split_batches`."""
        return self._training.shares or [1] * self._node.size

    def divided(self, sizes: Sequence[int]) -> None:
        """Let workers count by their samples of the batch that the loop gets now.

        Args:
            sizes: the numbers of samples, by rank.
        """
        self._training.weights = tuple(size / sum(sizes) for size in sizes)

    def _advance(self) -> _LoopRequest:
        """Run the program to its next request, and load the parameters that it is for into the model."""
        while True:
            awaited = self._program.send(None)
            if isinstance(awaited, _LoopRequest):
                self._flat = awaited.args[0]
                self._training.layout.adopt(self._model, self._flat)
                return awaited
            awaited.wait()

    @property
    def _updates(self) -> bool:
        """Whether the program waits for an update of the parameters."""
        return bool(self._request.function == self._training.update_of_loop)

    def _computed(self, parameter: Tensor) -> None:
        """Mark a gradient that `backward()` has computed as this worker's own."""
        gradient = parameter.grad
        if gradient is not None and not isinstance(gradient, _LocalGradient) and not gradient.is_sparse:
            parameter.grad = gradient.as_subclass(self._gradient_type)
        self._exchanged = False

    @torch.no_grad()
    def exchange(self, is_scaled: bool = False) -> None:
        """Pass the gradients to the program; they become those of the next update, or 0 if there is none.

        Args:
            is_scaled: a `GradScaler` reads them, and skips the step if they are infinite.
        """
        if self._exchanged:
            return
        if self._updates:  # the last update was skipped, as by a GradScaler
            self._after_step()
        held = _held(self._optimizer)
        if held != self._known:
            raise QuorateError(
                "the optimizer has got other parameters since the loop began, which the workers would not exchange",
                "create the optimizer with all parameters that are ever trained; frozen ones stay as they are",
            )
        self._exchanged = True
        self.steps += 1
        own = [None if each.grad is None else _plain(each.grad) for each in self._parameters]
        flat = [
            torch.zeros_like(parameter).reshape(-1)
            if gradient is None
            else (gradient.to_dense() if gradient.is_sparse else gradient).reshape(-1)
            for parameter, gradient in zip(self._parameters, own, strict=True)
        ]
        before = list(self._training.layout.views(self._flat).values())[len(flat) :]
        flat += [(old - new).reshape(-1) for old, new in zip(before, self._statistics, strict=True)]
        layout = self._training.layout
        names = [name for name, _, _ in layout.places]
        unused = [
            name for name, gradient in zip(names, own, strict=False) if gradient is None and name in layout.entries
        ]
        self._request.result = (float("nan"), set_marks(layout, torch.cat(flat), unused))  # type: ignore[assignment]
        self._is_scaled = is_scaled
        self._request = self._advance()
        self._is_scaled = False
        views = list(self._training.layout.views(self._request.args[1]).values()) if self._updates else []
        missing = find_marked(layout, self._request.args[1]) if self._updates else ()
        for number, (parameter, gradient) in enumerate(zip(self._parameters, own, strict=True)):
            if not parameter.requires_grad or names[number] in missing:
                parameter.grad = None
            elif gradient is None or gradient.is_sparse:
                parameter.grad = views[number].clone() if views else None
            else:  # in place, for whoever reads it now
                gradient.copy_(views[number]) if views else gradient.zero_()
                parameter.grad = gradient

    def _before_step(self, optimizer: Any, args: Any, kwargs: Any) -> Any:
        """Exchange the gradients; compute them first if the loop has given a closure."""
        closure = kwargs.get("closure", args[1] if len(args) > 1 else None)
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        self.exchange()
        if not self._updates:
            for parameter in self._parameters:
                parameter.grad = None
        return None if closure is None else ((args[0], lambda: loss), {})

    def _after_step(self) -> None:
        """Pass the updated parameters to the program."""
        self._exchanged = False
        if self._updates:
            if buffers := self._training.layout.buffers:
                self._flat[-buffers:] -= self._request.args[1][-buffers:]
            self._request.result = (self._flat, {})  # type: ignore[assignment]
            self._request = self._advance()
            if self._updates:
                raise QuorateError("the program updates the parameters twice per gradient, which a loop can't do")

    def __enter__(self) -> DistributedLoop:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for handle in self._handles:
            handle.remove()
        if kind is None:
            if self._updates:
                self._after_step()
            self._require_equal_steps()
            self._average()
        # The program is closed last: it may be in the next step already, and its messages for that step must still
        # arrive. A rank reaches the average only when it has received what the others have sent.
        self._program.close()

    def _require_equal_steps(self) -> None:
        """Refuse to average while another worker is still in a step: its gradient would meet the parameters."""
        steps = self._node.compare_with_peers("steps of the loop", self.steps)
        if len(set(steps.values())) > 1:
            counts = ", ".join(f"rank {rank} made {count or 'more'}" for rank, count in sorted(steps.items()))
            raise QuorateError(
                f"all workers must make the same number of steps, but {counts}",
                "give all the same number of batches, e.g. by `itertools.islice(loader, n)`; skip none on one rank",
            )

    def _average(self) -> None:
        """Replace the parameters and buffers of all workers by their averages."""
        weight = 1 / self._node.size if self._training.weights is None else self._training.weights[self._node.rank]
        flat = self._training.layout.flatten(self._model)
        self._training.layout.adopt(self._model, self._node.all_reduce(flat, weight).wait())
        changes = [buffer - before for buffer, before in zip(self._buffers, self._initial_buffers, strict=True)]
        if not changes:
            return
        mean = self._node.all_reduce(torch.cat([each.double().reshape(-1) for each in changes]), weight).wait()
        parts = mean.split([each.numel() for each in changes])
        for buffer, before, change in zip(self._buffers, self._initial_buffers, parts, strict=True):
            buffer.copy_(before + change.reshape(before.shape))  # constants stay as they are


def _held(optimizer: torch.optim.Optimizer) -> frozenset[int]:
    """Return the ids of an optimizer's parameters."""
    return frozenset(id(parameter) for group in optimizer.param_groups for parameter in group["params"])


Driven = DistributedLoop
"""The name under which earlier versions had it; it stays valid."""
