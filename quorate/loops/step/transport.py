"""What a step needs of the connection between the workers. An optimizer is given by its number."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager, ExitStack
from typing import Any, NamedTuple, Protocol, runtime_checkable

from torch import Tensor

from quorate.core.warning_kinds import WarningText
from quorate.loops.parties.party import Party
from quorate.loops.script.clock import Place
from quorate.loops.step.boost import RateFactors
from quorate.loops.step.gradients import Gradients
from quorate.loops.step.trials import GainTrials


class Transport(Protocol):
    """A process group, or a federation's server. It runs a method, such as "auto", and moves its sums and models."""

    has_server: bool  # which shows logged values, keeps the run's state, and decides when it ends
    steps_locally: bool  # the workers' models may differ
    extrapolates: bool  # an outer optimizer has momentum
    exchanges_gradients: bool  # in every step
    may_average: bool  # the gradients of some steps
    party: Party

    @property
    def processes(self) -> Processes: ...
    @property
    def common(self) -> CommonModel: ...
    @property
    def passes(self) -> PassEnds: ...
    @property
    def is_over(self) -> bool: ...  # the run has ended before the script's loop
    @property
    def reads_gradients(self) -> bool: ...  # in the next step
    @property
    def measures_gain(self) -> bool: ...  # of its local steps

    def start(self, gradients: Gradients, stack: ExitStack) -> None:
        """Give all workers the same model; closing `stack` disconnects."""

    def exchange(self, optimizer: int, is_scaled: bool) -> None:
        """Average the gradients if the method does that; `is_scaled`: a `GradScaler` reads them."""

    def before_update(self, optimizer: int) -> Proposal:
        """Call `exchange` unless that has been done, and return what the method knows of the update."""

    def after_update(self, optimizer: int) -> None:
        """Take the updated parameters."""

    def end_step(self, is_late: bool) -> None:
        """Send and merge what is due; `is_late`: some optimizers have made no update, and the script has gone on."""

    def follow_clock(self, trials: GainTrials) -> Place:
        """Learn that the script has a clock, and return this process's place among those that share its data."""

    def finish(self) -> None:
        """Give this worker the run's last model."""


class Proposal(NamedTuple):
    """What a method knows of an update; `Step` chooses its learning rates from that.

    Args:
        factors: Those of the method's local steps, with the run's learning rates if they replace the script's.
        measures_gain: Whether these factors are measured.
        is_averaged: Whether the gradients are a plain average of all processes'.
        warm_up: The factor for an optimizer that has missed the run's earlier steps.
        present: The share of the workers that have a batch.
    """

    factors: RateFactors = RateFactors()
    measures_gain: bool = False
    is_averaged: bool = False
    warm_up: float = 1.0
    present: float = 1.0


class Processes(Protocol):
    """The processes that wait for each other: all of a process group, or those of one worker of a federation."""

    workers: int
    """The number of the run's workers; in a federation, that for which the run has waited."""
    shards: int
    """The processes over which FSDP2 shards the model, and which together are one machine; 1 without it."""

    def gather(self, value: Any) -> list[Any]:
        """Return a JSON value of each process; all of them must call this."""

    def gather_replicas(self, value: Any) -> list[Any]:
        """Do the same among those of them that have the same shard of the model."""

    def count_collectives(self) -> int:
        """Return a number that rises with each of the script's own collective calls between these processes."""

    def get_step(self) -> int:
        """Return the steps that the run has really made, for messages."""

    def now(self) -> float:
        """Return the seconds since the workers have met."""

    def read_own_seconds(self) -> float:
        """Return a time that stands still during exchanges; it may wait for a GPU."""

    def warn(self, text: WarningText) -> None:
        """Show a warning that all processes have found, on the first one."""

    def log(self, text: str) -> None:
        """Print a line on the first process."""


class CommonModel(Protocol):
    """The last model that all workers have had."""

    def get_trained(self, optimizer: int) -> Mapping[str, Tensor]:
        """Return those parameters of an optimizer that the workers exchange, by name."""

    def has_own_model(self) -> bool:
        """Return whether this worker's model differs from the common one, without communication."""

    def show_common(self) -> AbstractContextManager[None]:
        """Return a context in which the model is the common one, without communication."""

    def show_between_passes(self, is_together: bool) -> AbstractContextManager[None]:
        """Return a context like `show_common`, without a warning; `is_together`: all processes enter it."""

    def count_lag(self) -> int:
        """Return the steps that the common model may lack."""


class PassEnds(Protocol):
    """The places at which the passes of `split_work` begin and end, where processes may have to meet."""

    def begin_pass(self) -> None:
        """Note that the script begins a pass."""

    def expect_uneven_steps(self) -> None:
        """Note that this process may make other steps in the present pass than the others."""

    def end_pass(self, is_regular: bool) -> None:
        """Take the end of a pass; `is_regular`: no process can have made more steps in it than this one."""

    def leave_pass(self) -> None:
        """Note that the script has left a pass before its end, perhaps by an error; this needs no communication."""


@runtime_checkable
class InStep(PassEnds, Protocol):
    """For workers that all pass the same steps, so that a slow one keeps up only by sitting some out."""

    def count_collectives(self) -> int | None:
        """Return a number that rises with each of the script's own collective calls; None if that is unknown."""

    def note_obstacle(self, text: str) -> None:
        """Learn why the script must run all its iterations; "" if it need not."""

    def is_behind(self) -> bool:
        """Return whether the others have finished the next step."""

    def sit_out(self) -> None:
        """Pass that step without the script."""
