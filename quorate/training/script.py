"""The contract between a program and a user's script, whose own loop computes the gradients and updates."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

import torch
from torch import Tensor

from quorate.core.node import Node
from quorate.training.division import Division
from quorate.training.outlook import Outlook

NOT_YET_KNOWN = "no ordinary iteration has been watched yet"
"""The first value of `Laggards.why_all_step`."""


class Rates(Protocol):
    """The learning rates of workers whose scripts set them."""

    @property
    def are_on_gpu(self) -> bool:
        """Whether the host learns them only from `compare`."""

    @property
    def largest(self) -> float:
        """The largest one that is known."""

    def write(self) -> Tensor:
        """Return this worker's (groups,)."""

    def queue(self, device: torch.device, flag: bool) -> Tensor:
        """Return those followed by a flag, which may be read when a later copy from the device has arrived."""

    def compare(self, gathered: Sequence[Tensor], rank: int) -> None:
        """Take those of all workers, by rank."""

    def compare_queued(self, gathered: Sequence[Tensor], rank: int) -> None:
        """Take all workers' results of `queue`, without the flags."""


@dataclass
class Stream:
    """What a program tells a script of its stream of changes."""

    is_on: bool = False
    """Whether a program that chooses its strategy keeps the link busy."""
    cycle: int = 0
    """The steps in which the stream renews the common model."""
    average_cost: float = 0.0
    """The steps whose messages are as long as those of the average that the stream offers."""


@dataclass
class Laggards:
    """The workers for which a program does not wait, and whether the script allows that."""

    followers: Mapping[int, float] = field(default_factory=dict)
    """Their ranks, each with its share of the steps; the program sets it."""
    is_behind: Callable[[], bool] = bool
    """Returns whether the others have finished the step that this worker is about to begin; the program sets it."""
    sits_out: bool = False
    """Whether the script has left out its last iteration for that reason, so that the step had no update."""
    why_all_step: str = NOT_YET_KNOWN
    """Why the script can leave out none; "" if it can."""
    why_all_lead: Callable[[], str] = str
    """Returns why all workers must take part in each round; "" if they need not."""


@dataclass
class Data:
    """Whether the workers' data differ, and how they divide a step if they don't."""

    division: Division = field(default_factory=Division)
    decides_division: bool = True
    """Whether this optimizer's program sets the parts; those of a script's further optimizers follow it."""
    bits: int = 0
    """Those with which `quorate.exchange.coded` takes the place of an exchange of gradients; 0 if it does not."""
    plan: Mapping[str, Any] = field(default_factory=dict)
    """The table of a fixed program that does what a choosing one has last chosen."""
    has_same_data: bool = False
    """Whether the workers have compared a sample of their data, and found it equal."""
    can_share_gradients: bool = False
    """Whether the script has its own exchange for workers with different data."""
    shares_gradients: bool = False
    """Whether that takes the place of an exchange of gradients; `samples` and the program set it."""
    are_data_alike: bool = False
    """Whether that exchange has found that local steps would do."""
    refuse_difference: Callable[[str, str], None] = lambda problem, remedy: None
    """Stops the script at its next step, unless it has accepted local steps on different data."""


@dataclass
class Nodes:
    """The processes of workers that have several."""

    has_nodes: bool = False
    """Whether the workers are the machines of a user's cluster, and not its ranks."""
    processes: tuple[int, ...] = ()
    """For each worker, the processes whose own steps it averages; () if each has one."""
    gather_shards: Callable[[Any], list[Any]] = lambda value: [value]
    """Returns a JSON value of each process that has a shard of this worker's model; all of them must call it."""


class Script(Protocol):
    """One optimizer of a script, as a program sees it in `training.script`."""

    stream: Stream
    laggards: Laggards
    data: Data
    nodes: Nodes
    max_gain: float | None
    """The user's limit of a measured boost."""
    outlook: Outlook
    """What the status lines need to know of the run."""

    @property
    def undoes_merges(self) -> bool:
        """Whether the optimizer keeps its own copy of the weights, and overwrites an average; equal on all ranks."""

    @property
    def has_clock(self) -> bool:
        """Whether the script skips the steps that a raised rate has saved; equal on all ranks."""

    @property
    def follows_stream(self) -> bool:
        """Whether another optimizer of the script, with more parameters, streams."""

    @property
    def is_uneven(self) -> bool:
        """Whether some workers have run out of inputs."""

    @property
    def rates(self) -> Rates:
        """The workers' learning rates, which a program may compare within its own messages."""

    @property
    def largest_lr(self) -> float:
        """The largest learning rate of any parameter group; 0 if the optimizer chooses them itself."""

    @property
    def boost(self) -> float:
        """The last `boost` of `set_factors`."""

    @property
    def program_seconds(self) -> float:
        """The time that the script has spent in the program so far."""

    @property
    def announce_exchange(self) -> Callable[..., None]:
        """Takes the exchange, its state and the step's context before the gradient that they will exchange."""

    def set_factors(self, boost: float, stretch: float = 1.0, *, adapts_rate: bool = False) -> None:
        """Multiply the learning rates of the next steps.

        Args:
            boost: A factor that leaves decoupled weight decay as it is.
            stretch: A factor of the whole step.
            adapts_rate: Whether the program measures the factors, which then may differ between workers.
        """

    def offer_average(self, average: Callable[[], Coroutine[Any, Any, None]], is_mean: bool = False) -> None:
        """Let the script average the workers by this function, until it computes the next gradient."""

    def average_optimizer(self, node: Node) -> Awaitable[None]:
        """Give all workers the same state of the optimizer."""

    def report(self, text: str) -> None:
        """Print a note on the program's strategy."""
