"""Stand-ins for the node, `Training` and optimizer that a program gets when a user's loop does the computing."""

from __future__ import annotations

import sys
from collections.abc import Callable, Coroutine, Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any, ClassVar, NamedTuple

import torch
from torch import Tensor

from quorate.core.flat_views import FlatView
from quorate.core.layout import Layout
from quorate.core.node import Node
from quorate.core.prng import Rand
from quorate.core.stopwatch import Stopwatch
from quorate.core.trees import Tree, map_tree
from quorate.engines.processes.coroutines import Work
from quorate.engines.processes.node import ProcessNode
from quorate.loops.findings import Findings
from quorate.loops.group.collectives import ScriptCollectives
from quorate.loops.group.equal_optimizers import EqualOptimizers
from quorate.loops.node.replicas import Replicas
from quorate.loops.step.shared_rates import SharedRates
from quorate.training.gradient import Batch
from quorate.training.outlook import Outlook
from quorate.training.rate_tolerance import Memory, Tolerance, find_memory, find_tolerance, is_adaptive
from quorate.training.script import Data, Laggards, Nodes, Script, Stream
from quorate.training.step_response import StepResponse

UNLIMITED = 1 << 62


class LoopRequest:
    """An awaitable for a computation of the loop: a gradient, or a step of the optimizer."""

    def __init__(self, is_update: bool, args: tuple[Any, ...]) -> None:
        """Describe a request to the user's loop: an optimizer step if `is_update`, otherwise a gradient."""
        self.is_update, self.args = is_update, args
        self.result: tuple[Any, Any] | None = None

    def __await__(self) -> Generator[LoopRequest, None, Any]:
        """Suspend the program until the user's loop has set the result, and return that result."""
        if self.result is None:
            yield self
        return self.result


@dataclass
class ProgramState:
    """The state that a program has last committed.

    Args:
        step: The number of steps done.
        shared: The state that is equal on all workers.
        own: This worker's state.
    """

    step: int = 0
    shared: Tree = field(default_factory=dict)
    own: Tree = field(default_factory=dict)


class LoopNode:
    """A node that leaves gradients and updates to the loop, and keeps the program's state in memory.

    Args:
        process: The node of all processes.
        node: The node of the processes that run the program together.
        state: The state with which the program starts; the program's defaults fill in missing entries.
    """

    def __init__(self, process: ProcessNode, node: Node, training: LoopTraining, state: ProgramState) -> None:
        """Wrap a node so that a program's gradients and updates are computed by the user's training loop."""
        self._process, self._node, self._training, self.state = process, node, training, state
        self._in_transit: list[Work[Any]] = []
        self._waited = 0.0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._node, name)

    def now(self) -> float:
        """Return the host's time; a GPU may still have work of the loop in its queue."""
        return self._process.now() - self._waited

    @contextmanager
    def wait_outside_program(self) -> Iterator[None]:
        """Stop `now` during a wait for slower processes, which the program would take for this one's work."""
        began = self.now()
        with self._training.time_program():
            yield
        self._waited += self.now() - began

    def among(self, ranks: Sequence[int]) -> Any:
        """Return a node for a subgroup of ranks that also leaves gradients and updates to the user's loop."""
        group: Any = self._node.among(ranks)
        return self if group is self._node else _LoopGroup(group, self.compute)

    def compute(self, function: Callable[..., Any], *args: Any, samples: float = 0, donate: bool = False) -> Any:
        """Turn a gradient or update call into a request to the user's loop; pass other functions to the node."""
        if function == self._training.gradient or function is self._training.update_of_loop:
            return LoopRequest(function is self._training.update_of_loop, args)
        return self._node.compute(function, *args, samples=samples, donate=donate)

    def spawn(self, program: Coroutine[Any, Any, Any]) -> Work[Any]:
        """Start a coroutine, and track it as in transit until its result is awaited."""
        started = self._process.spawn(program)
        work: Work[Any] = Work(lambda: self._in_transit.remove(work) or started.wait())  # type: ignore[func-returns-value]
        self._in_transit.append(work)
        return work

    @property
    def is_exchanging(self) -> bool:
        """Whether an exchange overlaps with the present step."""
        return bool(self._in_transit)

    def finish_exchanges(self) -> None:
        """Wait for the exchanges that overlap with the present step; all workers must call this."""
        for work in list(self._in_transit):
            work.wait()

    def restore(self, shared: Tree, own: Tree) -> tuple[int, Tree, Tree]:
        """Return the step and the states held in memory, merged over the defaults."""
        initial = self._training.initial()

        def copy_default(tensor: Tensor) -> Tensor:
            if isinstance(initial, FlatView):  # such a program copies and moves its tensors itself
                return tensor
            return tensor.to(initial.device, copy=True)

        def copy_saved(tensor: Tensor) -> Tensor:
            if isinstance(initial, FlatView):
                return tensor.to("cpu", copy=True)
            return tensor.to(initial.device, copy=True)

        def merge(defaults: Tree, saved: Tree) -> Tree:
            missing = {name: each for name, each in defaults.items() if name not in saved}
            return map_tree(copy_default, missing) | map_tree(copy_saved, saved)

        self.state = ProgramState(self.state.step, merge(shared, self.state.shared), merge(own, self.state.own))
        return self.state.step, self.state.shared, self.state.own

    def commit(
        self, step: int, loss: float, shared: Tree, own: Tree, metrics: Mapping[str, float] | None = None
    ) -> None:
        """Keep a finished step's program state in memory, and commit it to the process's node."""
        self.state = ProgramState(step, shared, own)
        self._process.commit(step, loss, shared, own, metrics)


class _LoopGroup:
    """A node for a subgroup of workers, which leaves gradients and updates to the user's loop."""

    def __init__(self, group: Node, compute: Callable[..., Any]) -> None:
        """Wrap a subgroup's node, replacing its `compute` with the given function."""
        self._group, self.compute = group, compute

    def __getattr__(self, name: str) -> Any:
        return getattr(self._group, name)


class Factors(NamedTuple):
    """The arguments of `Script.set_factors`."""

    boost: float = 1.0
    stretch: float = 1.0
    adapts_rate: bool = False


class Average(NamedTuple):
    """A program's offer to give all workers the same parameters, which may only be a cheaper way to their mean."""

    run: Callable[[], Coroutine[Any, Any, None]]
    is_mean: bool


class LoopTraining:
    """Stands in for `quorate.training.training.Training` and for the program's optimizer: the loop has the data.

    A program with load balancing decides on `shares`, by which `quorate.split_batches` divides the loop's batches.

    Args:
        weights: The weights of the workers in averages; None: equal weights.
    """

    in_loop: ClassVar[bool] = True
    as_loop: ClassVar[bool] = True
    old_rules: ClassVar[bool] = False
    any_data: ClassVar[bool] = False

    def __init__(
        self, optimizer: torch.optim.Optimizer, weights: Sequence[float] | None, rand: Rand, findings: Findings
    ) -> None:
        """Create the stand-in for `Training` that a program gets when the user's loop has the data."""
        self.weights, self.rand, self._optimizer = weights, rand, optimizer
        self.update_of_loop = _UpdateOfLoop()
        self.announce_exchange: Callable[..., None] = lambda *_: None
        """Takes the exchange, its state and the step's context before the gradient that they will exchange."""
        self.average: Average | None = None
        """The program's own way to give all workers the same parameters before its next gradient, if it has one."""
        self.rates = SharedRates(optimizer, findings)
        """The workers' learning rates, which a program may compare within its own messages."""
        self.factors = Factors()
        self.undoes_merges = False
        """Whether the optimizer keeps its own copy of the weights, and overwrites an average; equal on all ranks."""
        self.optimizers = EqualOptimizers([optimizer])
        self.response: StepResponse | None = None
        """That of the optimizer, with the momentum that is added; None while the script has no clock."""
        self.all_of_loop: Sequence[LoopTraining] = [self]
        """The objects of all optimizers of the loop, which share the link."""
        self.is_uneven = False
        """Whether some workers have run out of inputs within `join()`."""
        self.outlook = Outlook()
        """What the loop knows of its run, for the program's status lines."""
        self.stream = Stream()
        self.laggards = Laggards()
        self.data = Data(refuse_difference=partial(findings.defer, "different data", has_done_harm=True))
        self.nodes = Nodes()
        self.max_gain: float | None = None
        self.is_reporting = True
        self.collectives = ScriptCollectives()
        self._stopwatch = Stopwatch()
        self.shares: Sequence[int] | None = None
        """How much of a batch each worker should get, relative to the others; None: all the same."""
        self.smallest_batch = UNLIMITED
        """The least share that a worker can get. The shares stay equal until the loop divides its batches by them."""

    @property
    def script(self) -> Script:
        """This object, as far as a program may use it beyond the interface of `Training`."""
        return self

    @property
    def has_clock(self) -> bool:
        """Whether the script skips the steps that a raised rate has saved."""
        return self.response is not None

    def begin(self, layout: Layout, initial: Tensor) -> None:
        """Set the layout and the parameters (d,) with which a program starts."""
        self.layout, self._initial = layout, initial
        self.average = None
        self.laggards.followers = {}
        self.set_factors(1.0)

    def set_factors(self, boost: float, stretch: float = 1.0, *, adapts_rate: bool = False) -> None:
        """Multiply the learning rates of the next steps."""
        self.factors = Factors(boost, stretch, adapts_rate)

    @property
    def boost(self) -> float:
        """The last `boost` of `set_factors`."""
        return self.factors.boost

    @contextmanager
    def time_program(self) -> Iterator[None]:
        """Return a context whose time counts as the program's; such contexts may be nested."""
        with self._stopwatch.measure(self._initial.device), self.collectives.ignore():
            yield

    @property
    def program_seconds(self) -> float:
        """The time that the loop has spent in the program so far: encoding, communicating and waiting."""
        return self._stopwatch.read()

    def offer_average(self, average: Callable[[], Coroutine[Any, Any, None]], is_mean: bool = False) -> None:
        """Let the loop average the workers by this function, until it computes the next gradient."""
        self.average = Average(average, is_mean)

    def initial(self) -> Tensor:
        """Return the flat tensor of initial parameters."""
        return self._initial

    def batch(self, rank: int, step: int, size: Any) -> Batch:
        """Return an empty placeholder batch, since the user's loop loads the data."""
        return Batch(torch.empty(0, dtype=torch.int64, device="cpu"), 0, ("forward", rank, step), self.rand)

    def divided_batch(self, rank: int, step: int, sizes: Sequence[int], drawn: Sequence[int]) -> Batch:
        """Record the batch size that each worker should get, and return a placeholder batch."""
        self.shares = sizes
        return self.batch(rank, step, 0)

    def divided_weights(self, sizes: Sequence[int]) -> Sequence[float] | None:
        """Return the workers' weights: their shares of the last batch, if the loop has divided it."""
        return self.weights

    def gradient(self, *_: Any) -> Any:
        """Raise if called: `LoopNode.compute` intercepts this method, and the user's loop computes the gradient."""
        raise AssertionError("the loop computes the gradients")

    async def average_optimizer(self, node: Node) -> None:
        """Give all workers the same state of their optimizers, so that equal gradients mean equal steps."""
        processes = node.process if self.nodes.processes else node  # type: ignore[attr-defined]
        self.optimizers.equalize(Replicas(processes, self._initial.device))

    def report(self, text: str) -> None:
        """Print the program's note on its chosen training strategy to standard error."""
        if not self.is_reporting:  # the first worker has several processes
            return
        if len(self.all_of_loop) > 1:
            text = f"optimizer {self.all_of_loop.index(self) + 1}, {text}"
        print(text, file=sys.stderr, flush=True)

    @property
    def follows_stream(self) -> bool:
        """Whether an optimizer with more parameters streams."""
        return any(each.stream.is_on and each.layout.numel > self.layout.numel for each in self.all_of_loop)

    @property
    def replica_weights(self) -> Sequence[float] | None:
        """Each worker's fraction of the samples, as given by the user."""
        return self.weights

    def relative_weight(self, rank: int) -> float:
        """Return a worker's weight divided by the mean weight."""
        return 1.0 if self.weights is None else self.weights[rank] * len(self.weights)

    def with_frozen(self, parameters: Tensor, step: int) -> Tensor:
        """Return the parameters unchanged, since the user's loop freezes layers itself."""
        return parameters

    @property
    def lr(self) -> float:
        """The current learning rate, which adaptive synchronisation periods depend on."""
        return float(self._optimizer.param_groups[0]["lr"])

    @property
    def largest_lr(self) -> float:
        """The largest learning rate of any parameter group; 0 if the optimizer chooses them itself."""
        return self.rates.largest

    @property
    def adaptive(self) -> bool:
        """Whether the optimizer is one of PyTorch's that divide by the size of past gradients, as Adam does."""
        return is_adaptive(self._optimizer)

    @property
    def _tolerance(self) -> Tolerance:
        """What streaming may change about the optimizer's steps."""
        return find_tolerance(self._optimizer) if self.response is None else self.response.tolerance

    @property
    def _memory(self) -> Memory:
        """How long the optimizer remembers a gradient."""
        memory = find_memory(self._optimizer)
        return memory if self.response is None else memory._replace(momentum=self.response.momentum)

    def has_momentum(self, _: Layout) -> bool:
        """Return whether any group of parameters has a `momentum` above 0."""
        return any(group.get("momentum") for group in self._optimizer.param_groups)

    def update(self, _: Layout) -> _UpdateOfLoop:
        """Return the placeholder that stands for a step of the user's optimizer."""
        return self.update_of_loop


class _UpdateOfLoop:
    """Stands in for `quorate.training.optimizer.Update`."""

    def __call__(self, *_: Any) -> Any:
        """Raise if called: `LoopNode.compute` intercepts this object, and the user's optimizer does the update."""
        raise AssertionError("the loop's optimizer computes the updates")

    def at(self, _: int) -> _UpdateOfLoop:
        """Return this same placeholder for every step."""
        return self
