"""Records what the parties of split learning see, by simulating the recipe's program and intercepting its messages.

The server's view consists of the inputs of its computations. A malicious server runs the same program, but sends forged
gradients. Rank 0 sees the gradients of the other clients' layers, which it adds up.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Any, cast

import torch
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.messages import Message
from quorate.core.node import Node
from quorate.core.prng import StepContext
from quorate.core.trees import Tree
from quorate.engines import NullRecorder
from quorate.engines.simulator.batching import Batching
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.exchange import Exchange
from quorate.privacy.leakage import View
from quorate.privacy.leakage.split_learning import CutView
from quorate.programs.split_learning import GRADIENT, PARAMETERS
from quorate.runs.engines.simulator import simulate_recipe
from quorate.runs.open_run import build_program
from quorate.runs.recipe.recipe import Recipe
from quorate.training.gradient import Batch
from quorate.training.splitting.split_model import JoinedParts, ModelPart, find_layers, split_model
from quorate.training.training import Training

HOLDER = "client 0"
"""The name of the party that holds the parameters of the clients' layers."""
_SAMPLES = 512  # of the last batches
_MEMORY = 1 << 27  # bytes of activations that are kept

Gradients = dict[int, tuple[int, Tensor, Tensor]]
"""The first gradient that rank 0 receives from each other client: step, parameters (k,) and gradient (k,), by
client.
"""
Forge = Callable[[Tensor, int], Tensor]
"""(activations (n, ...), number of batches before) -> derivatives (n, ...) that the server sends."""


@dataclass
class _Batches:
    """The batches that the split learning server has processed.

    Args:
        wanted: predicate on the step number that selects the batches to keep.
        forge: function that computes a malicious server's gradients; None for an honest server.
    """

    wanted: Callable[[int], bool]
    forge: Forge | None = None
    views: list[CutView] = field(default_factory=list)
    indices: list[Tensor] = field(default_factory=list)
    count: int = 0

    def add(self, view: CutView, batch: Batch) -> Tensor | None:
        """Record a batch if it is wanted, and return the forged gradient to send for it; None for an honest server."""
        if self.wanted(batch.stream[2]):  # type: ignore[arg-type]
            self.views.append(view)
            self.indices.append(batch.indices)
        self.count += 1
        if self.forge is None:
            return None
        few = len(view.activations) < 2
        return torch.zeros_like(view.activations) if few else self.forge(view.activations, self.count - 1)

    @property
    def whole(self) -> tuple[CutView, Tensor]:
        """All recorded batches concatenated, and the indices of their samples in the training data."""
        columns = [
            [getattr(view, name) for view in self.views] for name in ("activations", "labels", "outputs", "derivatives")
        ]
        parts = [None if column[0] is None else torch.cat(column) for column in columns]
        return CutView(*parts), torch.cat(self.indices)  # type: ignore[arg-type]


class _NodeProxy:
    """A proxy for a node; subclasses intercept some of its calls."""

    def __init__(self, node: Node) -> None:
        self._node = node

    def __getattr__(self, name: str) -> Any:
        return getattr(self._node, name)


class _Server(_NodeProxy):
    """A proxy for the server's node that records activations, labels and output gradients, and may forge replies."""

    def __init__(self, node: Node, batches: _Batches) -> None:
        """Wrap the server's node, to record in `batches` the tensors that it sees at the cut."""
        super().__init__(node)
        self._batches, self._batch = batches, cast("Batch", None)

    def compute(self, function: Callable[..., Any], *args: Any, samples: float = 0, donate: bool = False) -> Any:
        """Run a computation, recording the tensors at the cut; return a forged gradient if one is supplied."""
        part, name, forged = getattr(function, "__self__", None), getattr(function, "__name__", ""), None
        if isinstance(part, ModelPart) and name == "forward":
            self._batch = args[2]
        elif isinstance(part, ModelPart) and name == "loss_and_gradient":
            parameters, x, y, batch = args
            forged = self._batches.add(CutView(x.detach(), y), batch)
            if forged is not None:
                return self._node.compute(partial(_identity, (0.0, torch.zeros_like(parameters), forged)))
        elif isinstance(part, ModelPart) and name == "backward":
            done, received = args
            view = CutView(done.x.detach(), None, done.output.detach(), received.detach())
            forged = self._batches.add(view, self._batch)
            if forged is not None:
                gradient = torch.zeros(part.layout.numel, dtype=part.layout.dtype)
                return self._node.compute(partial(_identity, (gradient, forged)))
        return self._node.compute(function, *args, samples=samples, donate=donate)


def _identity(value: Any) -> Any:
    return value


class _Client(_NodeProxy):
    """A proxy for a client's node that records the parameters and gradients exchanged with rank 0.

    Args:
        sent: the parameters that rank 0 has sent, by receiver; shared by all clients.
        seen: output dict for the gradients that rank 0 receives.
    """

    def __init__(self, node: Node, sent: dict[int, Tensor], seen: Gradients) -> None:
        """Wrap a client's node, to record exchanged parameters in `sent` and gradients in `seen`."""
        super().__init__(node)
        self._sent, self._seen, self._step = sent, seen, -1

    def compute(self, function: Callable[..., Any], *args: Any, samples: float = 0, donate: bool = False) -> Any:
        """Forward a computation to the node, noting the step if it runs the model's first part."""
        if (
            isinstance(part := getattr(function, "__self__", None), ModelPart)
            and part.name == "first"
            and len(args) == 3
        ):
            self._step = args[2].stream[2]
        return self._node.compute(function, *args, samples=samples, donate=donate)

    def send(self, dst: int, message: Message, tag: int = 0) -> Awaitable[None]:
        """Send a message, recording the first parameters sent to each rank and this rank's first gradient."""
        rank = self._node.rank
        if tag == PARAMETERS and dst not in self._sent:
            self._sent[dst] = message[0].clone()
        if tag == GRADIENT and rank not in self._seen:
            self._seen[rank] = self._step, self._sent[rank], message[0].clone()
        return self._node.send(dst, message, tag)


@dataclass(frozen=True)
class _Start(NullRecorder):
    """A recorder that makes a run start from a given step and parameters.

    Args:
        step: number of steps already completed.
        parts: parameters by rank.
    """

    step: int
    parts: dict[int, Tensor]

    def restore(self, rank: int, shared: Tree, own: Tree) -> tuple[int, Tree, Tree]:
        """Return the preset step and the rank's state, with its model part replaced if one was given."""
        return self.step, shared, {**own, "part": self.parts[rank]} if rank in self.parts else own


@dataclass(frozen=True)
class SplitRun:
    """A split learning recipe that attacks can simulate repeatedly.

    Args:
        steps: number of steps that fit into the audit's time budget.
    """

    recipe: Recipe
    training: Training
    steps: int

    @cached_property
    def parts(self) -> list[ModelPart]:
        """The layers of clients and server, in order."""
        chosen = self.recipe.program.keywords
        return split_model(self.training, chosen.get("cut", 2), chosen.get("last", 0))

    @property
    def clients(self) -> int:
        """The number of clients."""
        return self.recipe.workers - 1

    @property
    def batch(self) -> int:
        """The number of samples in a batch of the first client."""
        return self.training.batch(0, 0, self.recipe.program.keywords.get("batch", 32)).size

    def split(self, parameters: Tensor) -> list[Tensor]:
        """Split the whole model's parameters (d,) into one tensor for each model part."""
        return JoinedParts(self.parts).divide(parameters)

    @cached_property
    def _of_clients(self) -> JoinedParts:
        """Return the model parts that the clients hold, joined: all but the server's middle part."""
        return JoinedParts([self.parts[0], *self.parts[2:]])

    def _merge_client_and_server(self, clients: Tensor, server: Tensor) -> Tensor:
        """Merge the flat tensors of the clients' and the server's layers into one for the whole model (d,)."""
        first, *last = self._of_clients.divide(clients)
        return JoinedParts(self.parts).join([first, server, *last])

    def play(
        self,
        steps: int,
        wanted: Callable[[int], bool],
        *,
        forge: Forge | None = None,
        start: Tensor | None = None,
        **settings: Any,
    ) -> tuple[Tensor, _Batches, Gradients]:
        """Simulate the program; return the final parameters (d,), the server's batches, and the gradients rank 0 saw.

        Args:
            wanted: predicate on the step number that selects the batches to keep.
            forge: function that computes a malicious server's gradients; None for an honest server.
            start: (d,), the parameters after `self.steps` steps, from which `steps` more are run.
            settings: other arguments of the program.
        """
        batches, seen, size = _Batches(wanted, forge), Gradients(), self.recipe.workers
        sent = dict[int, Tensor]()
        recorder, before = NullRecorder(), 0
        if start is not None:
            first, middle, *last = self.split(start)
            before = self.steps
            recorder = _Start(before, {0: self._of_clients.join([first, *last]), size - 1: middle})
        settings = {"steps": before + steps, **settings}
        program = build_program(self.recipe, size, self.training, self.recipe.exchange, settings)

        def run_with_proxy(node: Node) -> Any:
            """Run the program on a proxy of the node that records the server's or the client's view."""
            return program(_Server(node, batches) if node.rank == size - 1 else _Client(node, sent, seen))

        batching = Batching(exact=True)
        played = simulate_recipe(
            self.recipe, size, self.training, program=run_with_proxy, recorder=recorder, batching=batching
        )
        return played[0], batches, seen

    def last_batches(self, parameters: Tensor) -> tuple[CutView, Tensor]:
        """Return the server's view and sample indices of a few batches with the final parameters (d,) held fixed."""
        batch = self.batch
        each = max(1, self.parts[0].output_like(1).numel() * self.parts[0].like.element_size())
        samples = min(_SAMPLES, max(2 * batch, _MEMORY // each))
        steps = math.ceil(samples / (batch * (self.clients if self.is_parallel else 1)))
        still = self.play(steps, lambda step: True, start=parameters, learning_rate=lambda step, size: 0.0)
        return still[1].whole

    def facts(self) -> dict[str, Any]:
        """Return the model properties that are needed to propose changes to the recipe.

        Returns:
            `cuts`: all pairs of `cut` and `last` that the model allows; `layer`: the name of the last layer before the
            cut; `spread`: the standard deviation of the first activations.
        """
        cuts, count = list[list[int]](), len(find_layers(self.training)[0])
        for cut, last in itertools.product(range(1, count), (0, 1)):
            with suppress(RecipeError):
                split_model(self.training, cut, last)
                cuts.append([cut, last])
        first, (x, _) = self.parts[0], self.training.train.take(torch.arange(64), self.training.rand, ("trial",))
        with torch.no_grad():
            spread = float(first.differentiable_outputs(first.initial, x).std())
        return {"cuts": cuts, "layer": list(first.layers)[-1], "spread": spread}

    @property
    def is_parallel(self) -> bool:
        """Whether all clients train in each step."""
        return bool(self.recipe.program.keywords.get("parallel", False))

    def as_sent(self, activations: Tensor) -> Tensor:
        """Return activations (n, ...) as the server gets them: with the recipe's noise and codec."""
        noise, codec = self.recipe.program.keywords.get("noise", 0.0), self.recipe.exchange.codec
        if noise:
            generator = self.training.rand.fold("audit", "noise").generator()
            activations = activations + noise * torch.randn(activations.shape, generator=generator)
        if isinstance(codec, Identity):
            return activations
        exchange, size, found = Exchange(codec), self.batch, list[Tensor]()
        for number, batch in enumerate(activations.split(size)):
            flat, at = batch.reshape(-1), StepContext(number, 0, 1, self.training.rand.fold("audit", "codec"))
            message, _ = exchange.encode(flat.clone(), {}, at)
            found.append(exchange.decode(message, flat, at).reshape(batch.shape))
        return torch.cat(found)

    def holder_views(self, seen: Gradients) -> tuple[list[View], dict[tuple[int, str], Tensor]]:
        """Return rank 0's view of each other client's gradient, and the sample indices behind each gradient.

        Rank 0 knows only the initial values of the server's layers.
        """
        views, samples = list[View](), dict[tuple[int, str], Tensor]()
        middle = self.parts[1].initial
        for client, (step, parameters, gradient) in sorted(seen.items()):
            known, name, hidden = (
                self._merge_client_and_server(parameters, middle),
                f"client {client}",
                torch.zeros_like(middle),
            )
            update, visible = (
                self._merge_client_and_server(gradient, hidden),
                self._merge_client_and_server(torch.ones_like(gradient), hidden),
            )
            used = self.training.batch(client, step, self.recipe.program.keywords.get("batch", 32)).indices
            views.append(View(HOLDER, step, known, {name: update}, {name: {"samples": len(used), "steps": 1}}, visible))
            samples[step, name] = used
        return views, samples
