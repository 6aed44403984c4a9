"""What a server and all its workers agree on."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Literal

from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.layout import Layout
from quorate.core.prng import Rand, StepContext
from quorate.exchange.aggregators import Aggregator, configured_f, is_robust, max_byzantine
from quorate.exchange.codecs.common.properties import get_independent_block, load_cpu_kernels
from quorate.exchange.codecs.sparse_sign import SparseSign
from quorate.exchange.exchange import Exchange
from quorate.programs.local_steps.merges import MergeName
from quorate.programs.rounds.messages import MOST_FRAGMENTS, PARAMETERS, Pace
from quorate.programs.scaling.rounds import Rounds
from quorate.training.outer_optimizers import OuterOptimizer
from quorate.training.rate_tolerance import Tolerance

Weighting = Literal["samples", "equal"]
_OLDEST_UPDATE = 4  # cycles; the others have made that progress since, and an outer optimizer would extrapolate it
# A stream's cycle may be a few milliseconds long, and a distant worker always be many cycles late. Its progress does
# harm only if it is from another phase of the run, with larger gradients or another learning rate.
_OLDEST_STREAMED_STEPS = 64
_OLDEST_STREAMED_SHARE = 0.125  # of the run's steps so far
RULES: Mapping[str, Mapping[str, Any]] = {
    "auto": {},
    "streaming_sgd": {"fragments": 4, "interval": 1, "overlap": None, "lookahead": 0.0, "adaptive_rate": False},
    "local_sgd": {"period": 50, "overlap": None},
    "diloco": {"period": 50, "fragments": 1, "overlap": None, "merge": "keep_progress", "keep": 0.5},
}
"""The programs that run through a server, each with its own settings and their defaults."""
COARSE = SparseSign()
"""The codec of `auto` on links for which `int2` is too large."""
_MOST_WORKERS = 4096
_PLAIN_SETTINGS = ("steps", "workers", "overlap", "merge", "keep", "weighting", "outlier_ratio")


@dataclass(frozen=True)
class Method:
    """A rule for local steps, with its settings and components.

    Args:
        layout: That of the trained parameters.
        templates: Tensors like the flat parts of the model.
        uplink: The exchange that encodes the workers' changes; `downlink` encodes the server's.
        build_aggregator: Returns the aggregator for a number of updates.
        pace: The rounds; None if the server chooses them.
        outer_optimizer: That of `diloco`; None for the rule of `streaming_sgd`.
        steps: The length of the run; None: until a worker's loop ends.
        workers: The number of workers for which the first round waits.
        overlap: The steps between an update and its merge; None: a result is merged when it arrives.
        is_adaptive: Whether the workers' optimizers divide by the size of past gradients, as Adam does.
        lookahead: That of `streaming_sgd`.
        adaptive_rate: That of `streaming_sgd`, if the server chooses the pace.
        has_fixed_length: Whether the steps of an optimizer are equally long for all gradients.
        max_gain: The user's limit of the boost, and so of a clock's gain.
        may_coarsen: Whether the server may choose the codec `COARSE`.
        outlier_ratio: See `Outliers`; None uses all finite updates.
        reloads: Whether a worker whose numbers are not finite reloads the model, instead of raising an error.
        server: The number that stands for the server in a codec's context; the workers have the others.
        size: The number of all machines, for a codec's context; 0 if it is not fixed.
        summed: The fewest changes in a sum, if the server can read only sums; otherwise 0.
        has_bounded_steps: Whether no step moves a weight by much more than the learning rate, as with Adam.
        own_data: Whether each worker has said that its data are its own; its `samples` are then its rows.
    """

    layout: Layout
    templates: Mapping[str, Tensor] = field(repr=False)
    uplink: Exchange
    downlink: Exchange
    build_aggregator: Callable[[int], Aggregator]
    rand: Rand
    pace: Pace | None
    outer_optimizer: OuterOptimizer | None = None
    steps: int | None = None
    workers: int = 1
    overlap: int | None = None
    merge: MergeName = "keep_progress"
    keep: float = 0.5
    weighting: Weighting = "samples"
    is_adaptive: bool = False
    lookahead: float = 0.0
    adaptive_rate: bool = False
    has_fixed_length: bool = False
    max_gain: float | None = None
    may_coarsen: bool = False
    outlier_ratio: float | None = None
    reloads: bool = False
    server: int = 0
    size: int = 0
    summed: int = 0
    has_bounded_steps: bool = False
    own_data: bool = False

    @property
    def streams(self) -> bool:
        """Whether the rule is that of `streaming_sgd`."""
        return self.outer_optimizer is None

    @cached_property
    def is_robust(self) -> bool:
        """Whether the aggregator withstands workers that lie."""
        return is_robust(self.build_aggregator(1))

    @cached_property
    def needed_updates(self) -> int:
        """The fewest updates with which the aggregator keeps its promise."""
        return max(self.summed, count_needed_updates(self.build_aggregator(1)))

    @property
    def takes_single_updates(self) -> bool:
        """Whether an update counts on its own; a robust aggregator would outvote it, and a sum would not hide it."""
        return not self.is_robust and not self.summed

    @property
    def may_code_on_gpu(self) -> bool:
        """Whether a GPU decodes all messages to the server's bits; it would draw other random numbers."""
        return all(get_independent_block(each.codec) is not None for each in (self.uplink, self.downlink))

    def load_kernels(self) -> None:
        """Load the compiled kernels if they pay; this takes a second, which the first connection can hide."""
        for exchange in (self.uplink, self.downlink):
            load_cpu_kernels(exchange.codec, self.templates[PARAMETERS])

    def count_liars(self, size: int) -> int:
        """Return how many of `size` workers may lie."""
        return configured_f(self.build_aggregator(size))

    def find_fragment(self, pace: Pace, step: int) -> int:
        """Return the fragment of the round at a step, in the order of the programs between workers."""
        number = step // pace.period
        if not self.streams:  # `streaming_sgd` sends its first fragment before the first step
            number -= 1
        return number % pace.fragments

    def is_too_old(self, made_at: int, step: int, pace: Pace) -> bool:
        """Return whether progress that was made at one step of the run is dropped at a later one."""
        age = step - made_at
        if self.streams and age <= max(_OLDEST_STREAMED_STEPS, _OLDEST_STREAMED_SHARE * step):
            return False
        return age // pace.cycle > _OLDEST_UPDATE

    def make_context(self, version: int, sender: int) -> StepContext:
        """Return the context in which a machine encodes its change of a version of the model."""
        return StepContext(version, sender, self.size or sender + 1, self.rand)


def build_method(
    rule: str,
    settings: Mapping[str, Any],
    *,
    layout: Layout,
    templates: Mapping[str, Tensor],
    exchanges: tuple[Exchange, Exchange],
    build_aggregator: Callable[[int], Aggregator],
    outer_optimizer: OuterOptimizer | None,
    rand: Rand,
    tolerance: Tolerance,
    is_adaptive: bool,
    size: int = 0,
) -> Method:
    """Build the method of a federation of loops, or of `server_rounds`.

    Args:
        settings: The complete settings of the rule, and those of the run, under a loop's names.
        exchanges: The uplink and the downlink.
        tolerance: What suits the workers' optimizers; a rule's own `lookahead` comes first.
        size: The number of ranks, of which the last is the server; 0 if workers come and go, and so can reload.
    """
    uplink, downlink = exchanges
    return Method(
        layout=layout,
        templates=templates,
        uplink=uplink.laid_out(layout),
        downlink=downlink.laid_out(layout),
        build_aggregator=build_aggregator,
        rand=rand,
        pace=make_pace(rule, settings),
        outer_optimizer=outer_optimizer,
        is_adaptive=is_adaptive,
        lookahead=settings["lookahead"] if "lookahead" in RULES[rule] else tolerance.lookahead,
        adaptive_rate=tolerance.adaptive_rate,
        has_fixed_length=tolerance.has_fixed_length,
        may_coarsen=settings["has_default_codec"] and not is_robust(build_aggregator(1)),
        reloads=not size,
        server=max(0, size - 1),
        size=size,
        **{name: settings[name] for name in _PLAIN_SETTINGS if name in settings},
    )


def count_needed_updates(aggregator: Aggregator) -> int:
    """Return the fewest updates with which an aggregator withstands its `f` liars."""
    for count in range(1, _MOST_WORKERS):
        if max_byzantine(aggregator, count) >= configured_f(aggregator):
            return count
    raise RecipeError(f"the aggregator would need over {_MOST_WORKERS} workers", "a smaller `f`")


def complete_settings(rule: str, given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings of one of `RULES` with their defaults, or raise a `RecipeError`; None counts as not given."""
    given = {name: value for name, value in given.items() if value is not None}
    for name in given.keys() - RULES[rule].keys():
        other = next(each for each, settings in RULES.items() if name in settings)
        raise RecipeError(f'"{rule}" has no setting `{name}`', f'leave it out, or use "{other}"')
    if "keep" in given and given.get("merge") != "blend":
        raise RecipeError('`keep` has an effect only with merge="blend"', 'add merge="blend", or leave out `keep`')
    settings = {**RULES[rule], **given}
    make_pace(rule, settings)
    return settings


def make_pace(rule: str, settings: Mapping[str, Any]) -> Pace | None:
    """Return the rounds for the complete settings of one of `RULES`; None if the server chooses them."""
    own = {name: settings[name] for name in RULES[rule]}
    if not own:
        return None
    period = own.get("period", 1)
    fragments = own.get("fragments", 1)
    overlap = own["overlap"]
    if fragments > MOST_FRAGMENTS:
        raise RecipeError(f"`fragments` is {fragments}, but a server takes at most {MOST_FRAGMENTS}", "fragments=32")
    if "period" in own:
        if overlap is not None and overlap >= period * fragments:
            limit = "`period`" if fragments == 1 else "`period` times `fragments`"
            raise RecipeError(
                f"`overlap` is {overlap}, but must be below {limit}, {period * fragments}", "leave it out"
            )
        return Pace(period=period, fragments=fragments)
    rounds = Rounds(**{name: value for name, value in own.items() if value is not None})
    rounds.require_valid()
    return Pace(period=rounds.interval, fragments=fragments, stretch=rounds.stretch, adaptive_rate=rounds.adaptive_rate)


def choose_streamed_codec(aggregator: Aggregator) -> str:
    """Return the codec of `auto`. Most entries of `int2` are 0, and so their median would be."""
    return "int4" if is_robust(aggregator) else "int2"
