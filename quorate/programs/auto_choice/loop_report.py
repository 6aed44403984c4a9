"""What `auto` prints in a user's own loop: what the workers do, their speed, and on request its settings.

It prints no speed-up over one machine. That depends on the progress of a step, which only a comparison can show.
"""

from __future__ import annotations

from torch import Tensor

from quorate.core.extras import install_command
from quorate.core.node import Node
from quorate.exchange.codec_candidates import DENSE
from quorate.exchange.coded.buckets import EXACT
from quorate.exchange.encoding import cpu_kernels
from quorate.programs.auto_choice.policy import Choice
from quorate.programs.auto_choice.ways import GIVEN, NO_GAIN, OWN_WEIGHTS, Way
from quorate.programs.common.status import describe_duration, format_seconds, is_verbose, name_next_step
from quorate.training.script import Data, Script

_FEWEST = 8  # steps whose speed is worth reporting
_RESUMED = "the run resumes with the method of its checkpoint, and may choose another once it has measured its speed"


def _describe_training(way: Way, workers: int, has_nodes: bool, data: Data) -> str:
    """Return what the workers do, without any settings."""
    if workers == 1:
        return "a single worker trains"
    if way.keeps_gradients:
        return (
            f"dividing the steps would gain nothing, since with the gradients, a step would take {way.evidence:.1f}"
            f" times as long as a whole one. Each {'node' if has_nodes else 'worker'} therefore makes all steps alone,"
            " and the first one's model counts"
        )
    if way.streams:
        exchange = "exchange compressed weight changes while they compute"
    elif not way.is_synchronous:
        exchange = "average their weights periodically"
    elif 0 < way.bits < EXACT:
        exchange = f"average their coded gradients (bits={way.bits}) in each step"
    elif way.codec in (GIVEN, DENSE):
        exchange = "average their gradients in each step"
    else:
        exchange = "average their compressed gradients in each step"
    if way.reason == OWN_WEIGHTS:
        exchange += ", since the optimizer rules out faster methods"
    division = data.division
    who = f"{workers} {'nodes' if has_nodes else 'workers'}"
    if way.is_on_time:
        result = ""
        if way.codec in (GIVEN, DENSE) and way.bits in (0, EXACT):
            result = ", which gives one machine's model"
        if result and not (data.has_same_data or division.is_given):  # a loop over a range shows no data
            result += " if each worker draws from all the data, with one machine's number of steps"
        return f"{who} divide each step of one machine, and {exchange}{result}"
    if way.reason == NO_GAIN:
        exchange += (
            f". Cutting the batches would gain nothing: with the gradients, a step would take {way.evidence:.1f} times"
            " as long as one machine's"
        )
    return f"{who} train on different batches, and {exchange}"


class LoopReport:
    """Prints on rank 0.

    Args:
        like: A template of the parameters (d,).
        done: The number of steps done.
    """

    def __init__(self, node: Node, script: Script, like: Tensor, done: int) -> None:
        self._node = node
        self._script = script
        self._needs_kernels = like.device.type == "cpu" and len(like) >= cpu_kernels.LARGE
        self._way: Way | None = None
        self._boost = 1.0
        self._training = ""  # as it was last described
        self._notes: list[str] = []  # that wait for the first status line
        self._has_measured = False
        self._resumed_at = done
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

    def add_note(self, text: str) -> None:
        """Print a line, but not before the one that says what the workers do."""
        if self._training:
            self._print(text)
        else:
            self._notes.append(text)

    def add_choice(self, choice: Choice, done: int, boost: float) -> None:
        """Print a new strategy, and the measured speed of the last one when it first is known."""
        if choice.timings is None or not choice.timings.alone:  # the first steps, which are being timed
            return
        way = choice.way
        boost = round(boost, 1)  # it follows the workers' speeds
        is_news = self._way is None or way.should_report_after(self._way) or boost != self._boost
        is_news |= self._training == _RESUMED
        if self._way is not None and (is_news or not self._has_measured):
            self._has_measured = self.add_speed(done, choice.timings.alone)
        if is_news:
            self._print_status(way, done)
            if is_verbose():
                raised = f"; the learning rate is {boost} times yours, as local steps need" if boost != 1 else ""
                self._print(f"{name_next_step(self._script, done)}: {way}{raised}")
            while self._notes:
                self._print(self._notes.pop(0))
            if way.streams and not (self._way and self._way.streams):
                self._recommend_kernels()
            self._has_measured = False
            self._restart(done)
        self._way = way
        self._boost = boost

    def _print_status(self, way: Way, done: int) -> None:
        """Say what the workers do and how long it takes, unless only settings have changed."""
        script = self._script
        training = _describe_training(way, self._node.size, script.nodes.has_nodes, script.data)
        is_restored = 0 < done == self._resumed_at  # its times are those of other machines, or of another day
        if is_restored:
            training = _RESUMED
        if training == self._training:
            return
        self._training = training
        text = f"{name_next_step(script, done)}: {training}"
        if way.seconds and not is_restored:
            saves_steps = script.has_clock and not way.is_on_time
            text += f". A step takes {describe_duration(way.seconds, script.outlook, saves_steps=saves_steps)}"
            script.outlook.was_timed = True
        self._print(text)

    def _recommend_kernels(self) -> None:
        if self._needs_kernels and not cpu_kernels.is_installed():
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
        earlier = self._script.outlook.earlier_steps
        text = (
            f"steps {earlier + self._first_step + 1} to {earlier + done}: {format_seconds(seconds / steps)} per step;"
            f" rank 0 spent {share:.0%} of the time on communication and waiting"
        )
        adapts_rate = self._way is not None and self._way.adaptive_rate
        if adapts_rate or self._boost != 1:
            factor = self._script.boost if adapts_rate else self._boost
            text += f"; the learning rate is now {factor:.1f} times yours"
        if share > 1 - 1 / self._node.size and 0 < alone < seconds / steps:
            text += "; one process that reads all data would be faster"
        self._print(text)
        return True
