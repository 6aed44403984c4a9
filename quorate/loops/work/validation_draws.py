"""Gives a validation the same random numbers on all processes, where the training needs different ones.

That is so within a pass, and after a pass over steps. A script that validates on random batches would otherwise get
different results, and its ranks might decide differently. The validation lasts from `eval()` to `train()` or to a step.
A script may draw its next training batch before `train()`. So once it has validated, it also gets its own numbers back
when it leaves the branch or the iteration that has called `eval()`, and for the lines whose results its steps read.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from traceback import walk_stack
from types import FrameType

from quorate.core.library_files import is_library_file
from quorate.core.prng import Rand
from quorate.loops.script.module_calls import NextCall
from quorate.loops.source.lines import LineWatch
from quorate.loops.source.statements import LoopCode
from quorate.loops.source.validation_code import ValidationCode
from quorate.loops.step.watched import WatchedScript
from quorate.loops.work.late_draws import LateDraws, describe_generators


class ValidationDraws:
    """Seeds the global generators while the model is in evaluation mode, at the places where a validation may come.

    Args:
        seed: One that is equal on all processes.
    """

    def __init__(self, script: WatchedScript, seed: int, warn: Callable[[str], None]) -> None:
        self._clock = script.clock
        self._between_passes = script.between_passes
        self._seed = seed
        self._position: int | None = None
        self._made = 0
        self._validations = 0
        self.loop: LoopCode | None = None
        """The `for` statement of the last pass."""
        self._lines = LineWatch(self._begin_line)
        self._call = NextCall()
        self._late = LateDraws(warn)
        self._codes: dict[FrameType, ValidationCode] = {}
        self._first_states: object = None
        self._began_at = 0  # the steps before the present validation
        self._prepares_batch = False

    def expect(self, position: int) -> None:
        """Note that the script comes to a position of the present pass at which it may validate."""
        self._position = position
        self._made = self._clock.made
        self._validations = 0

    def expect_after_pass(self) -> None:
        """Note that the script may validate from now until its next step."""
        self.expect(-1)

    def end(self) -> None:
        """Give the process its own random numbers back, and expect no further validation."""
        if self._position is not None:
            self._between_passes.restore_generators()
            self._late.report()
        self._position = None
        self.release_script()

    def release_script(self) -> None:
        """Stop following the script's lines."""
        self._lines.stop()
        self._late.forget()
        self._call.cancel()
        self._codes = {}
        self._prepares_batch = False

    def note_mode(self, is_training: bool) -> None:
        """Begin or end a validation."""
        trains_on = not self._clock.is_running and self._clock.made > self._made  # in a loop without `split_work`
        if self._position is None or trains_on:
            return
        if is_training:
            self._late.end_line()
            self._late.report()
            self._between_passes.restore_generators()
            self.release_script()
        elif not self._between_passes.has_seeded:
            self.release_script()
            self._seed_generators()
            frames = [each for each, _ in walk_stack(sys._getframe()) if not is_library_file(each.f_code.co_filename)]
            self._codes = {each: ValidationCode(each, self.loop) for each in frames}
            self._first_states = describe_generators()
            self._began_at = self._clock.made
            self._lines.start(frames)
            self._call.wait()

    def _seed_generators(self) -> None:
        assert self._position is not None
        # A function that sets the mode for each sample that it generates must not repeat its numbers.
        self._validations += 1
        rand = Rand(self._seed).fold("validation", self._clock.passes, self._position, self._validations)
        self._between_passes.seed_generators(rand.seed % (1 << 32))

    def _has_validated(self) -> bool:
        """Return False while the script has only set the mode."""
        return self._call.has_come or self._prepares_batch or describe_generators() != self._first_states

    def _begin_line(self, frame: FrameType) -> None:
        if self._clock.made > self._began_at:  # a step has ended the validation
            self.release_script()
            return
        self._late.end_line()
        code = self._codes[frame]
        has_left_block = code.leave_blocks(frame.f_lineno)
        prepares_batch = frame.f_lineno in code.batch_lines
        if (has_left_block or prepares_batch) and not self._has_validated():
            return
        if has_left_block or prepares_batch:
            self._between_passes.restore_generators()
        elif self._prepares_batch:
            self._seed_generators()
        self._prepares_batch = prepares_batch
        if has_left_block:
            self._late.report()
            self.release_script()
        elif not prepares_batch:
            self._late.begin_line(frame)
