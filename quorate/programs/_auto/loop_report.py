"""What `auto` prints in a user's own loop: its choices, and the speeds that it has measured.

It prints no speed-up over one machine. That depends on the progress of a step, which only a comparison can show.
"""

from __future__ import annotations

from torch import Tensor

from quorate.core.extras import install_command
from quorate.core.node import Node
from quorate.exchange.encoding import _cpu_kernels
from quorate.programs._auto.policy import Choice
from quorate.programs._auto.ways import Way
from quorate.training._script import Script

_FEWEST = 8  # steps whose speed is worth reporting


class LoopReport:
    """Prints on rank 0.

    Args:
        like: A template of the parameters (d,).
        done: The number of steps done.
    """

    def __init__(self, node: Node, script: Script, like: Tensor, done: int) -> None:
        self._node = node
        self._script = script
        self._needs_kernels = like.device.type == "cpu" and len(like) >= _cpu_kernels.LARGE
        self._way: Way | None = None
        self._boost = 1.0
        self._has_measured = False
        self._reported = done
        self._restart(done)

    def _restart(self, done: int) -> None:
        self._first_step = done
        self._program_seconds = self._script.program_seconds  # first, since this waits for a GPU
        self._began = self._node.now()
        self.end_steps()

    def end_steps(self) -> None:
        """Read the clocks for the next report, so that it leaves out the change of strategy that may follow."""
        self._communicating = self._script.program_seconds - self._program_seconds
        self._seconds = self._node.now() - self._began

    def _print(self, text: str) -> None:
        if self._node.rank == 0:
            self._script.report(text)

    def add_choice(self, choice: Choice, done: int, boost: float) -> None:
        """Print a new strategy, and the measured speed of the last one when it first is known."""
        if choice.timings is None or not choice.timings.alone:  # the first steps, which are being timed
            return
        way = choice.way
        boost = round(boost, 1)  # it follows the workers' speeds
        is_news = self._way is None or way.should_report_after(self._way) or boost != self._boost
        if self._way is not None and (is_news or not self._has_measured):
            self._has_measured = self.add_speed(done, choice.timings.alone)
        if is_news:
            raised = f"; the learning rate is {boost} times yours, as local steps need" if boost != 1 else ""
            self._print(f"step {done + 1}: {way}{raised}")
            if way.streams and not (self._way and self._way.streams):
                self._recommend_kernels()
            self._has_measured = False
            self._restart(done)
        self._way = way
        self._boost = boost

    def _recommend_kernels(self) -> None:
        if self._needs_kernels and not _cpu_kernels.is_installed():
            self._print(f"hint: compiled kernels would encode several times faster: {install_command('kernels')}")

    def add_speed(self, done: int, alone: float) -> bool:
        """Print the speed since the last change of strategy; return whether there were enough steps for that.

        Args:
            alone: The seconds in which the fastest worker would compute the samples of a step; 0 if unknown.
        """
        steps = done - self._first_step
        if steps < _FEWEST or done == self._reported:
            return False
        self._reported = done
        seconds = self._seconds
        share = self._communicating / seconds
        text = (
            f"steps {self._first_step + 1} to {done}: measured {steps / seconds:.3g} steps a second;"
            f" rank 0 spent {share:.0%} of the time on communication and waiting"
        )
        if self._way is not None and self._way.adaptive_rate:
            text += f"; the learning rate is now {self._script.boost:.1f} times yours"
        if share > 1 - 1 / self._node.size and 0 < alone < seconds / steps:
            text += "; one process that reads all data would be faster"
        self._print(text)
        return True
