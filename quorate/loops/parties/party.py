"""One party: its rows, its weight, and what it counts together with the others."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from math import inf
from numbers import Integral
from typing import Any, NamedTuple, Protocol

from torch import Tensor, nn

from quorate.core.errors import RecipeError
from quorate.core.warning_kinds import Expense, WarningText
from quorate.loops.findings import Findings
from quorate.loops.parties.batch_norm import list_batch_norms, refuse_batch_norm
from quorate.loops.parties.sums import Sums
from quorate.training.step_response import StepResponse

_MOST_ROWS = 10**12
_SHARING = (
    "the parties share their gradients in every step, as their data may differ. Each step waits for the slowest party"
)
_AVERAGING = "the workers average their gradients in every step. Each step waits for the slowest worker"
ALIKE = "the parties' data are alike, so they now take local steps, and no longer wait for each other"
DIVIDING = (
    "the workers divide the micro-batches of one machine's steps, and share their gradients in every step. Each step"
    " waits for the slowest worker"
)
NOT_DIVIDING = "each worker now computes whole steps, and they exchange their weight changes while they compute"
NO_GAIN = (
    "on these links, dividing the steps gains nothing. Each worker therefore makes all steps alone, with the same"
    " batches, and the run takes about as long as on one machine"
)
MORE_PASSES = (
    "a step now takes a batch of each of {parties} parties and does the work of {gain:.1f} steps, so the run takes"
    " {passes:.1f} times as many batches as a script on the pooled data. If that script is close to overfitting, this"
    " model may end a few percent worse"
)
SHARDED = (
    "`samples` does not support a model that FSDP2 shards",
    "leave out `samples`, and expect a worse model if the data differ; or train adapters, which need no shards",
)
_FEWER_PARTIES = (
    "the last {steps} steps had the gradients of only {present} of the {parties} parties, so the model may forget the"
    " others' data; with `pool_metrics`, the server keeps the best model of all parties in `best.safetensors`"
)
_FEWER_WORKERS = "the last {steps} steps had the gradients of only {present} of the {parties} workers; the run goes on"
_FORGETTING_STEPS = 16  # a reconnection or a faulty batch takes fewer
_BITS = 2.5  # of a usual message, for each parameter
_LOCAL_STEPS = (
    '"{program}" takes local steps, so the model may end far worse than one that is trained on the pooled data if the'
    ' parties\' data differ; "auto" prevents that'
)


class OwnData(NamedTuple):
    """The arguments `samples` and `weighting`, and whether a federation's number of `workers` decides on its masks."""

    rows: int
    counts_rows: bool
    has_default_masks: bool = False


def read_own_data(samples: Any, weighting: Any) -> OwnData | None:
    """Return None without `samples`, or raise a `RecipeError` if an argument is wrong."""
    if samples is None:
        return None
    if isinstance(samples, bool) or not isinstance(samples, Integral) or not 0 < int(samples) < _MOST_ROWS:
        raise RecipeError(
            f"`samples` is the number of this party's training rows, at least 1; got {samples!r:.60}",
            "samples=len(dataset)",
        )
    if weighting not in ("samples", "equal"):
        raise RecipeError(f"`weighting` is {weighting!r:.60}", 'weighting="equal", or leave it out')
    return OwnData(int(samples), weighting == "samples")


def describe_sharing(entries: int, bits: float | None, may_differ: bool = True) -> str:
    """Return the line that announces shared gradients, given the size of a party's message; None: rounded entries."""
    size = entries * (bits or _BITS) / 8
    text = f"{size / 1e6:.3g} MB" if size >= 1e5 else f"{max(1, round(size / 1e3))} kB"
    return f"{_SHARING if may_differ else _AVERAGING}, and for its upload of about {text}"


class Sampler(Protocol):
    """Chooses the rows of a party's batches."""

    def draw(self, loader: Any, items: int, steps: int | None, epochs: int | None) -> Iterator[Any]:
        """Return batches without end, given the items of an epoch, and the run's steps and epochs if known."""

    def note_place(self, is_last: bool) -> None:
        """Learn whether the next batch is the last one of its pass."""

    def end_pass(self) -> None:
        """Note that the script has left a pass."""


class Party:
    """A worker among others whose data may differ from its own.

    Args:
        own: None if the script has not said that its data are its own; all workers then count equally.
        warn: Shows a warning once.
        log: Shows a line.
    """

    def __init__(
        self,
        own: OwnData | None,
        sums: Sums,
        max_gain: float | None,
        warn: Callable[[WarningText], None],
        log: Callable[[str], None],
    ) -> None:
        self.own = own
        self.sums = sums
        self.max_gain = max_gain
        self.warn = warn
        self.log = log
        self.findings = Findings()
        """Those of the script."""
        self.parties = 1
        self.rows = 0
        """Those of all parties."""
        self.weight = 1.0
        """That of this party's gradients, relative to the mean weight."""
        self.coverage = 1.0
        """What its next gradients stand for; the workers that divide a step have a mean of 1 if none is missing."""
        self.keeps_rate = False
        """Whether the mean gradient is that of one machine's step, which needs no other learning rate."""
        self.outlier_ratio = inf
        self.wants_exact = False
        """Whether `codec="identity"` asks for shared gradients that are not rounded."""
        self.keeps_steps = False
        """Whether its passes must stay as they are, since Opacus counts them."""
        self.responses: Sequence[StepResponse] = ()
        """Those of the optimizers, once the script has a clock."""
        self.has_own_schedules = False
        """Whether each party's scheduler was built for its own loader, and is stretched to the run."""
        self.sampler: Sampler | None = None
        """Draws the batches of its passes; None takes them from the script's loader."""
        self.weigh_held_out: Callable[[Any, int], Tensor | None] | None = None
        """With `privacy`, returns the weights of its held-out rows, given their people and their number."""
        self.has_pooled = False
        """Whether the script has called `pool_metrics`."""
        self._steps_with_fewer = 0
        self.is_behind: Callable[[], bool] = bool
        """Returns whether the script has joined late, and its schedule is not yet where the run's is."""

    @property
    def bears_gain(self) -> bool:
        """Whether the script has a clock, and its optimizers' steps may be lengthened."""
        return bool(self.responses) and not any(each.obstacle for each in self.responses)

    def normalises(self, optimizer: int) -> bool:
        """Return whether an optimizer is known to divide by the size of the gradients."""
        return bool(self.responses) and self.responses[optimizer].normalises

    def count_rows(self) -> None:
        """Learn the rows of all parties, and so this one's weight."""
        assert self.own is not None
        parties, rows = self.sums.count("rows", [self.own.rows]) or (1, self.own.rows)
        self.parties = round(parties)
        self.rows = round(rows)
        share = min(1.0, self.own.rows / self.rows)  # one that has joined later is not in the sum
        text = f"this party has {self.own.rows:,} rows, and the run counts {self.rows:,} rows of {self.parties} parties"
        if self.own.counts_rows:
            self.weight = share * self.parties
            self.log(f"{text}; each row counts equally")
        else:
            self.log(f"{text}; each party counts equally")

    def note_sum(self, present: int) -> None:
        """Learn how many parties' gradients a step has had, and warn if some have been missing for long."""
        self._steps_with_fewer = self._steps_with_fewer + 1 if present < self.parties else 0
        if self._steps_with_fewer == _FORGETTING_STEPS:
            text = _FEWER_WORKERS if self.own is None else _FEWER_PARTIES
            self.warn(Expense(text.format(steps=_FORGETTING_STEPS, present=present, parties=self.parties)))

    def are_equal(self, name: str, number: int) -> bool:
        """Return whether all parties have the same number; a server learns only their sum, and the answer."""
        parties, total = self.sums.count(name, [number]) or (1, number)
        differs = round(total) != round(parties) * number
        _, different = self.sums.count(f"different {name}", [differs]) or (1, 0)
        return different < 0.5

    def check_program(self, program: str, model: nn.Module, steps_locally: bool) -> None:
        """Say what a program other than "auto" may lose, and refuse the BatchNorm that it can't correct."""
        if steps_locally:
            self.log(_LOCAL_STEPS.format(program=program))
        for name, module in list_batch_norms(model).items():
            if module.training and not (isinstance(module, nn.SyncBatchNorm) and not steps_locally):
                raise refuse_batch_norm(
                    name,
                    f'use "auto" in place of "{program}", or replace the layer by `torch.nn.GroupNorm`; if it is'
                    " frozen, call its `eval()` before the `with`",
                )
