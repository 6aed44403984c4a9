"""What a `Loop` needs of the connection between its workers."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager, ExitStack
from typing import Any, Protocol, runtime_checkable

from torch import Tensor

from quorate.loops._parties.party import Party
from quorate.loops.script._boost import RateFactors
from quorate.loops.script._clock import Place


class Transport(Protocol):
    """A process group, or a federation's server. An optimizer is given by its number."""

    steps_locally: bool
    """Whether the workers' models may differ between steps."""
    exchanges_gradients: bool
    """Whether it may replace them, which it can do only for whole backward passes."""
    extrapolates: bool
    """Whether an outer optimizer continues each change of the weights."""
    workers: int
    """The number of workers; in a federation, that for which the run has waited."""
    shards: int
    """The processes over which FSDP2 shards the model, and which together are one machine; 1 without it."""
    party: Party
    """This worker among the others, if their data differ."""

    @property
    def reads_gradients(self) -> bool:
        """Whether `before_update` needs the gradients."""

    def start(self, stack: ExitStack) -> None:
        """Give this worker the common model; closing `stack` disconnects it."""

    def before_update(self, optimizer: int) -> RateFactors:
        """Adopt or refuse loaded weights, prepare the gradients, and return the rates of the update."""

    def after_update(self, optimizer: int) -> None:
        """Take an optimizer's update."""

    def end_step(self, is_late: bool) -> None:
        """Take the step of all optimizers; `is_late`: the script has gone on without one that was expected."""

    def finish(self) -> None:
        """Give this worker the final model."""

    def begin_clock(self) -> Place:
        """Measure the gain of each step from now on, and follow the script's clock; all processes must call this."""

    def begin_pass(self) -> None:
        """Note that the script begins a pass of `split_work`."""

    def expect_uneven_steps(self) -> None:
        """Note that this process may make other steps in the present pass than the others."""

    def end_pass(self, is_regular: bool) -> None:
        """Take the end of a pass; `is_regular`: no process can have made more steps in it than this one."""

    def leave_pass(self) -> None:
        """Note that the script has left a pass before its end, perhaps by an error; this needs no communication."""

    def show_between_passes(self, is_together: bool) -> AbstractContextManager[None]:
        """Return a context like `show_common`, without a warning; `is_together`: all processes enter it."""

    def count_lag(self) -> int:
        """Return the steps that the last common model may lack."""

    def gather(self, value: Any) -> list[Any]:
        """Return a JSON value of each process that waits for this one; all of them must call this."""

    def gather_replicas(self, value: Any) -> list[Any]:
        """Do the same among those of them that have the same shard of the model."""

    def get_step(self) -> int:
        """Return the steps that the run has really made, for messages."""

    def now(self) -> float:
        """Return the seconds since the workers have met."""

    def read_own_seconds(self) -> float:
        """Return a time that stands still during exchanges; it may wait for a GPU."""

    def get_trained(self, optimizer: int) -> Mapping[str, Tensor]:
        """Return those parameters of an optimizer that the workers exchange, by name."""

    def has_own_model(self) -> bool:
        """Return whether this worker's model differs from the common one, without communication."""

    def show_common(self) -> AbstractContextManager[None]:
        """Return a context in which the model is the last common one, without communication."""

    def warn(self, text: str) -> None:
        """Show a warning that all processes of the script have found, on the first one."""

    def log(self, text: str) -> None:
        """Print a line on the script's first process."""


@runtime_checkable
class InStep(Transport, Protocol):
    """A transport whose workers all pass the same steps, so that a slow one keeps up only by sitting some out."""

    def count_collectives(self) -> int | None:
        """Return a number that rises with each of the script's own collective calls; None if that is unknown."""

    def note_obstacle(self, text: str) -> None:
        """Learn why the script must run all its iterations; "" if it need not."""

    def is_behind(self) -> bool:
        """Return whether the others have finished the next step."""

    def sit_out(self) -> None:
        """Pass that step without the script."""
