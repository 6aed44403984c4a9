"""The server's model, as a worker shows it to its script; a federation's workers don't wait at the ends of passes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext

from torch import Tensor, nn

from quorate.core.errors import QuorateError
from quorate.core.torch_internals import get_parameter_table
from quorate.loops.federation.parties.terms import wants_exact
from quorate.loops.federation.parties.validator import Validator
from quorate.loops.federation.worker.connection import Connection
from quorate.loops.script.sharding import get_local, reshard
from quorate.loops.step.watched import WatchedScript
from quorate.programs.rounds.messages import PARAMETERS

_OWN_MODEL = (
    "only the first process of a worker has the server's model, so `loop.common()` would show the worker's own here",
    "use `loop.averaged()` on all processes, or enter `loop.common()` only on the first one",
)


class ServerModel:
    """See `CommonModel` and `PassEnds`."""

    def __init__(self, script: WatchedScript, run: Connection, validator: Validator) -> None:
        self._script = script
        self._run = run
        self._validator = validator
        self._trained = [run.parts.find_trained([each]) for each in script.optimizers]
        self._has_loaded_frozen = False
        self._has_left_pass = False
        self._written_at_once: set[str] = set()  # after the first step; PyTorch counts no later write through `.data`
        self.restored: dict[str, Tensor] = {}
        """The parameters that have the script's last writes in place of the server's values."""
        script.loads.on_untrained = self._note_untrained

    def get_trained(self, optimizer: int) -> Mapping[str, Tensor]:
        """Return the parameters that were trainable at the start."""
        return self._trained[optimizer]

    def _note_untrained(self, module: nn.Module, key: str) -> None:
        self._has_loaded_frozen |= key in get_parameter_table(module)

    def require_no_load(self) -> None:
        """Refuse loaded weights, unless the script has put its own back, as after a validation."""
        run = self._run
        has_loaded = self._has_loaded_frozen and run.parts.compute_frozen_checksum() != run.parts.setup.frozen
        self._has_loaded_frozen = False
        for number in filter(self._script.loads.has_any, range(len(self._script.optimizers))):
            has_loaded |= bool(self._script.loads.find_changed(number))
            self._script.accept_weights(number)
        if has_loaded:
            raise QuorateError(
                f"weights were loaded after step {run.step}, which the other workers would take for progress",
                "load initial weights before the `with`; to continue a run, load nothing: its server has the model",
            )

    def require_lasting_writes(self) -> None:
        """Refuse a constraint that the last model would lose. With `steps`, the script applies it to that model."""
        run = self._run
        if run.made == 1:
            self._written_at_once = self._list_written()
        if run.settings.steps is None and not run.is_sharing and (names := self._list_rounded_constraints()):
            self._script.findings.require_accepted(
                "rounded writes",
                f"the script writes to `{min(names)}` after its steps, but the server's last model is made of"
                " compressed changes, so it would have those values only roughly",
                "give the loop's length as `steps` to all workers, and start the server again with it as `--steps`",
            )

    def _list_written(self) -> set[str]:
        return {name for each in self._script.writes for name in each.written}

    def _list_rounded_constraints(self) -> set[str]:
        """Return the parameters that the script writes again and again, if compression changes them."""
        settings = self._run.settings
        if self._script.findings.is_accepted("rounded writes") or (wants_exact(settings) and not settings.downlink):
            return set()
        return self._written_at_once.union(*(each.written & each._recurring for each in self._script.writes))

    def copy_last_writes(self) -> dict[str, Tensor]:
        """Refuse loads before the last steps leave, and return the written values that the server would change."""
        self.require_no_load()
        earlier = self._list_written()
        for number in range(len(self._script.writes)):
            self._script.check_writes(number, is_last=True)
        settings = self._run.settings
        if settings.always_shares and wants_exact(settings):
            return {}
        names = (self._list_written() - earlier) | self._list_rounded_constraints()
        parameters = self._list_trained()
        return {name: get_local(parameters[name].data).to("cpu", copy=True) for name in names}

    def restore_writes(self, values: Mapping[str, Tensor]) -> None:
        """Put the result of `copy_last_writes` into the server's last model."""
        parameters = self._list_trained()
        for name, each in values.items():
            get_local(parameters[name].data).copy_(each)
            self.restored[name] = parameters[name].data
        if values:
            self._run.log(f"`{min(values)}` keeps the values that the script has written; the server's copy is rounded")

    def _list_trained(self) -> dict[str, Tensor]:
        return {name: each for trained in self._trained for name, each in trained.items()}

    def load(self) -> None:
        """Give all processes the server's model for good."""
        run = self._run
        reshard(self._script.model)
        if run.worker is not None:
            run.parts.write(run.worker.averager.common)
        run.follow_model()

    def has_own_model(self) -> bool:
        """Compare a sample of the parameters with the server's."""
        run = self._run
        if run.worker is None or not run.made or run.is_over or run.has_left or run.is_sharing:
            return False
        return run.parts.differs_from(run.worker.averager.common[PARAMETERS])

    def count_lag(self) -> int:
        """Return the steps in which all fragments are exchanged."""
        return self._run.state.pace.cycle

    def show_common(self) -> AbstractContextManager[None]:
        """Return a context with the server's last model, which only the first process of a worker has."""
        run = self._run
        if run.team.is_sharded:  # which no process can use alone
            return self.show_on_all()
        if not self._prepare_validation(may_wait=run.team.size == 1):
            return self._script.shown.show(lambda own_values: None)
        if run.worker is None and run.made:
            self._script.findings.require_accepted("own model", *_OWN_MODEL)
        return self._script.shown.show(self._set_own_model_aside)

    @contextmanager
    def show_on_all(self) -> Iterator[None]:
        """Load the server's last model within this context; all processes of this worker must enter it."""
        shows_servers = self._prepare_validation(may_wait=True)
        with self._script.shown.show(self._set_own_model_aside if shows_servers else lambda own_values: None):
            self._run.follow_model()
            yield
        self._run.follow_model()

    def show_between_passes(self, is_together: bool) -> AbstractContextManager[None]:
        """Return a context with the server's last model, if all processes of this worker can get it."""
        run = self._run
        if run.has_left or run.is_exchanging or (run.team.size > 1 and not is_together):
            return nullcontext()
        if run.is_over:
            if not self._fetch_earlier_model():
                return nullcontext()
        elif not self._prepare_validation(may_wait=not self._has_left_pass):
            return nullcontext()
        return self._script.shown.show(self._load_servers_model_on_all)

    def _fetch_earlier_model(self) -> bool:
        """Return whether a party has got the model of a validation that it has missed before the run's end."""
        if not self._validator.is_latecomer or self._has_left_pass:
            return False
        self._validator.pause()
        return self._validator.has_earlier_model

    def _prepare_validation(self, may_wait: bool) -> bool:
        """Return whether to show the server's model; with shared gradients, each party has a newer common one."""
        run = self._run
        is_current = may_wait and not run.has_left and run.settings.own_data
        if is_current:
            self._validator.pause()  # which brings it up to date, once after a step
        return is_current or not run.state.pace.shares_gradients

    def _load_servers_model_on_all(self, own_values: list[tuple[Tensor, Tensor]]) -> None:
        self._set_own_model_aside(own_values)
        self._run.follow_model()

    def _set_own_model_aside(self, own_values: list[tuple[Tensor, Tensor]]) -> None:
        run = self._run
        run.parts.set_aside(own_values)
        if run.worker is not None and run.settings.own_data:
            self._validator.load_model(run.worker)
        elif run.worker is not None:
            run.parts.write(run.worker.averager.common)

    def begin_pass(self) -> None:
        """Note that the script may validate within this pass."""
        self._has_left_pass = False

    def expect_uneven_steps(self) -> None:
        """See `begin_pass`."""

    def end_pass(self, is_regular: bool) -> None:
        """See `begin_pass`."""

    def leave_pass(self) -> None:
        """Note that an error may be ending the script, which must then wait for nobody."""
        self._has_left_pass = True
