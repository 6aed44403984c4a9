"""Stops a script that validates or saves one worker's model, and not the workers' common one.

Loading the common model unasked could overwrite weights that the script has swapped in, such as a moving average. So
that happens only with `split_work`, where the weights are known to be those of the last step.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import nn

from quorate.core.log import print_event
from quorate.core.warning_kinds import Expense, WarningText
from quorate.loops.findings import Findings
from quorate.loops.script.hooks import LoadHook, replace_module_method
from quorate.loops.script.module_calls import NextCall

SAVES, VALIDATES = "saves", "validates"
_REGULAR = 3  # steps in a row; a use in each of them is a part of the training, as for a moving average


def _list_networks(model: nn.Module) -> list[nn.Module]:
    """Return the modules that a script calls and saves: the model, and the members if it is only a container."""
    if isinstance(model, nn.ModuleList | nn.ModuleDict):
        return [model, *(network for each in model.children() for network in _list_networks(each))]
    return [model]


class OwnModelUses:
    """Watches for `eval()`, `state_dict()` and copies. A hook for calls would keep TorchScript from compiling a model.

    Args:
        has_own_model: Returns whether the model differs from the common one now.
        count_steps: Returns the steps that this worker has made.
        warn: Shows a warning.
    """

    def __init__(
        self,
        has_own_model: Callable[[], bool],
        count_steps: Callable[[], int],
        findings: Findings,
        warn: Callable[[WarningText], None],
    ) -> None:
        self._has_own_model = has_own_model
        self._count_steps = count_steps
        self._findings = findings
        self._warn = warn
        self.before_use: Callable[[str], bool | None] = lambda kind: False
        """Called before each use; it may load the common model. It returns True for a use that comes in every step."""
        self.on_mode: Callable[[bool], None] = lambda is_training: None
        """Called after each `train()` and `eval()`."""
        self.measure_weights: Callable[[], object] = lambda: None
        """Returns a value that changes with the weights."""
        self._call = NextCall(self._note_validated_weights)
        self._validated: object = None
        self._networks: list[nn.Module] = []
        self._in_a_row: dict[str, range] = {}  # the last steps that were each followed by a kind of use
        self._doubted: set[str] = set()  # uses of the worker's own model that may yet turn out to be regular
        self._has_checkpoints = False  # of its own model with its optimizer, which resume exactly if all save them
        self._shows_old_model = False
        self.has_any_use = False
        """Whether the script has validated or saved any model."""
        self._forget_step()

    def _forget_step(self) -> None:
        self._own: set[str] = set()  # the uses of the worker's own model
        self._old: set[str] = set()  # those of a common model that lacks the last steps
        self._evaluating: set[nn.Module] = set()  # own networks that are in evaluation mode
        self._has_saved_optimizer = False

    def watch(self, model: nn.Module, optimizers: Sequence[torch.optim.Optimizer], stack: ExitStack) -> None:
        """Register the hooks; closing `stack` removes them."""
        self._networks = _list_networks(model)
        stack.callback(self._call.cancel)
        for each in self._networks:
            stack.enter_context(nn.Module.register_state_dict_pre_hook(each, LoadHook(self._note_save)))
        self.watch_mode(model, stack)
        for optimizer in optimizers:
            stack.enter_context(optimizer.register_state_dict_pre_hook(self._note_optimizer))

    def watch_mode(self, model: nn.Module, stack: ExitStack) -> None:
        """Register only the hook for `train()` and `eval()`, unless it is there."""
        for each in _list_networks(model):
            if "train" not in vars(each):
                stack.enter_context(replace_module_method(each, "train", partial(self._set_mode, each)))

    def _set_mode(self, module: nn.Module, *args: Any, **kwargs: Any) -> Any:
        """Call `train`. Evaluation counts when the mode returns, since some scripts also train in it."""
        result = type(module).train(module, *args, **kwargs)
        self.on_mode(module.training)
        if not module.training:
            self.before_use(VALIDATES)
            self._count_use(VALIDATES)
            self.has_any_use = True
            if self._shows_old_model:
                self._old.add(VALIDATES)
            elif self._has_own_model():
                self._evaluating.add(module)
                self._call.wait()
            return result
        self._call.cancel()
        if module in self._evaluating:
            self._own.add(VALIDATES)
            self._evaluating.remove(module)
        return result

    def _count_use(self, kind: str) -> None:
        now = self._count_steps()
        before = self._in_a_row.get(kind, range(0))
        is_continued = now in before or now - 1 in before
        self._in_a_row[kind] = range(before.start if is_continued else now, now + 1)

    def _note_validated_weights(self) -> None:
        self._validated = self.measure_weights()

    def forget_swapped_weights(self) -> None:
        """Drop the uses if the script has validated other weights than it goes on with, such as a moving average."""
        self._call.cancel()
        if self._validated is not None and self._validated != self.measure_weights():
            self._own.clear()
            self._evaluating.clear()
        self._validated = None

    def _note_save(self, *_: Any) -> None:
        self._count_use(SAVES)
        if self.before_use(SAVES):  # as for a moving average
            return
        self.has_any_use = True
        if self._shows_old_model:
            self._old.add(SAVES)
        elif SAVES not in self._own and self._has_own_model():
            self._own.add(SAVES)

    def note_missing_average(self) -> None:
        """Note that the script has asked for a common model, and has got the worker's own."""
        self._old.add(VALIDATES)

    def note_copy(self, module: nn.Module) -> None:
        """Note that the script pickles or copies a module."""
        if any(module is each for each in self._networks):
            self._note_save()

    def _note_optimizer(self, _: Any) -> None:
        self.before_use(SAVES)
        self._has_saved_optimizer = True

    @contextmanager
    def show_common(self, lacks_steps: bool) -> Iterator[None]:
        """Note that the model is a common one within this context, for which the script may have called `eval()`."""
        self.forget_swapped_weights()
        if self._evaluating and lacks_steps:
            self._old.add(VALIDATES)
        self._evaluating.clear()
        before = self._shows_old_model
        self._shows_old_model |= lacks_steps
        try:
            yield
        finally:
            self._shows_old_model = before

    def require_common(self, may_resume: bool) -> None:
        """Refuse the uses since the last step, except for a file that `may_resume` exactly with those of the others."""
        self.forget_swapped_weights()
        uses = self._own
        if SAVES in uses and may_resume and self._has_saved_optimizer:
            self._has_checkpoints = True
            uses.remove(SAVES)
        self._forget_step()
        self._doubted = {each for each in self._doubted | uses if len(self._in_a_row[each]) < _REGULAR}
        if ended := {each for each in self._doubted if self._count_steps() not in self._in_a_row[each]}:
            self._doubted -= ended
            self._refuse(ended)

    def _refuse(self, uses: Collection[str]) -> None:
        verbs = " and ".join(sorted(uses, reverse=True))
        problem = f"the script {verbs} this worker's own model, which differs from the workers' common one"
        if SAVES in uses:  # a hook can't see what becomes of a `state_dict`
            problem += ". Each `state_dict()` or copy of the model counts as a save, such as that of a best model"
        remedy = "do that within `with loop.common():`, or after the loop has ended"
        self._findings.require_accepted("own model", problem, remedy)

    def report_interruption(self) -> None:
        """Say what a script has that catches Ctrl-C, and then saves."""
        if self._has_own_model():
            print_event("interrupted: the model is this worker's own, and differs from the workers' common one")

    @property
    def saves_checkpoints(self) -> bool:
        """Whether this process has saved its own model with its optimizer, now or before."""
        return self._has_checkpoints or (SAVES in self._own and self._has_saved_optimizer)

    def finish(self, all_save: bool, steps: int | None) -> None:
        """Say which steps a use lacks that came before the last average. An error would lose the finished training.

        Args:
            all_save: Whether `saves_checkpoints` holds on all processes.
            steps: The length of the loop, if it is known.
        """
        if self._findings.is_accepted("own model"):
            return
        uses = self._old | self._own
        if uses or self._evaluating:
            argument = "as `steps`" if steps is None else f"as `steps={steps}`"
            self._warn(
                Expense(
                    f"the script's last {'save' if SAVES in uses else 'validation'} came before the last average, so it"
                    f" lacks the final model; repeat it after the loop has ended, or give its length {argument}"
                )
            )
        elif self._has_checkpoints and not all_save:
            self._warn(
                Expense(
                    "only some processes have saved checkpoints, each with its own model, so a resumed run lacks the"
                    " others' steps since their last average; save within `with loop.common():`, or on all processes"
                )
            )
