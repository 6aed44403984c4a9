"""The settings that all federated programs share: the keys of [program], and the components that go with it."""

from __future__ import annotations

import difflib
import functools
import inspect
import math
from collections.abc import Callable, Mapping
from dataclasses import MISSING, dataclass, fields
from typing import Any, Literal, get_type_hints

from quorate.core.cluster import Seconds
from quorate.core.errors import RecipeError
from quorate.exchange.codecs import Codec
from quorate.exchange.codecs.identity import Identity
from quorate.federated.algorithms import Algorithm
from quorate.federated.algorithms.fed_avg import FedAvg
from quorate.federated.client_selection import Selection
from quorate.federated.client_selection.uniform import uniform
from quorate.federated.local import LocalSettings
from quorate.training.lr_schedules import LearningRate
from quorate.training.lr_schedules.constant import constant
from quorate.training.optimizer import Optimizer
from quorate.training.outer_optimizers import OuterOptimizer
from quorate.training.outer_optimizers.sgd import Sgd

AVERAGE, FED_AVG, UNCODED = Sgd(), FedAvg(), Identity()
DAY = 86_400.0
"""Seconds in a day."""
_MIN_SAMPLES = 2


def least_samples(require: Mapping[str, float] | None) -> float:
    """Return the number of samples that a client needs to be selected.

    Args:
        require: the program's `require` setting.
    """
    return (require or {}).get("samples", _MIN_SAMPLES)


@dataclass(frozen=True, kw_only=True)
class RoundSettings:
    """How the server of a federation trains, whatever its program.

    Args:
        optimizer: the clients' optimizer; its state is reset in every round.
        rounds: number of updates of the global model.
        algorithm: the federated algorithm of clients and server.
        outer_optimizer: the server's optimizer; the default replaces the global model with the average.
        selection: chooses the clients that receive a request.
        learning_rate: factor of the clients' learning rate, by round.
        epochs: E, local epochs: passes of a client over its samples in a round.
        batch: B, the local batch size; "full": all samples of the client.
        staleness_power: a reply that is s updates of the model old has the weight (1 + s)^-power.
        deadline: seconds after which the server stops waiting for missing replies.
        require: minimum values that a client must report to be selected, e.g. {samples = 20, memory = 1e9}. `samples`
            defaults to 2, because the server can reconstruct a single sample from its update.
        held_out: fraction of each client's samples that is excluded from training, and used to test the client's model.
        downlink: codec of the model that the server sends to its clients.
        gathering: seconds that the first round waits for enough clients, from when the first one is present; so does
            any round in which no client was present. A restarted server waits as long for the clients that it knew.
        patience: seconds without any client, or any reply, after which the run ends with an error.
        audits: expected number of replies of a round that are recomputed: by the server or, with secure aggregation, by
            the client's auditor. A client whose reply was forged is excluded from the run.
        tolerance: 0: an audited reply must equal the recomputed one bit by bit, as it does on machines of one kind;
            else the largest relative error of an update, rounding errors of the local steps apart.

    Raises:
        RecipeError: if a number is out of range, or the algorithm can't train with the clients' settings.
    """

    optimizer: Optimizer
    rounds: int
    algorithm: Algorithm = FED_AVG
    outer_optimizer: OuterOptimizer = AVERAGE
    selection: Selection = uniform
    learning_rate: LearningRate = constant
    epochs: int = 1
    batch: int | Literal["full"] = 10
    staleness_power: float = 0.5
    deadline: Seconds = DAY
    require: dict[str, float] | None = None
    held_out: float = 0.0
    downlink: Codec = UNCODED
    gathering: Seconds = 30.0
    patience: Seconds = 600.0
    audits: float = 0.0
    tolerance: float = 0.0

    def __post_init__(self) -> None:
        """Validate the settings, and let the algorithm check the local training settings."""
        if self.rounds < 1:
            raise RecipeError(f"`rounds` must be at least 1; got {self.rounds}", "rounds = 100")
        if not 0 <= self.held_out < 1:
            raise RecipeError(
                "`held_out` is the fraction of a client's samples that it is tested on, in [0, 1); got"
                f" {self.held_out}",
                "held_out = 0.2",
            )
        if self.deadline <= 0:
            raise RecipeError(f"`deadline` is in seconds, above 0; got {self.deadline}", 'deadline = "60 s"')
        if self.staleness_power < 0:
            raise RecipeError(
                f"`staleness_power` must not be negative; got {self.staleness_power}", "staleness_power = 0.5"
            )
        for name, example in (("audits", "audits = 1"), ("tolerance", "tolerance = 0.01")):
            if not 0 <= getattr(self, name) < math.inf:
                raise RecipeError(f"`{name}` must be finite and not negative; got {getattr(self, name)}", example)
        for name, least in (self.require or {}).items():
            if math.isnan(least):
                raise RecipeError(f"`require` has no minimum of `{name}`: {least}", "require = {samples = 20}")
            if name != "samples" and difflib.get_close_matches(name, ["samples"], cutoff=0.8):
                raise RecipeError(f"`require` has `{name}`, which no client reports", "did you mean `samples`?")
        self.algorithm.check(self.local, None)

    @functools.cached_property
    def local(self) -> LocalSettings:
        """How clients train."""
        return LocalSettings(self.optimizer, self.epochs, self.batch)

    def staleness_weight(self, staleness: int) -> float:
        """Return the weight of a reply that is `staleness` model updates old."""
        return float((1 + staleness) ** -self.staleness_power)


def with_round_settings[T](function: Callable[..., T]) -> Callable[..., T]:
    """Decorate a program, or its plan, to take the fields of `RoundSettings` in place of its argument `settings`.

    The program then declares only its own settings, while a recipe writes all of them in one table.
    """
    common = {each.name: each for each in fields(RoundSettings)}
    signature, hints = inspect.signature(function), get_type_hints(function, include_extras=True)

    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> T:
        """Collect the shared keyword arguments into a `RoundSettings`, and pass it on as `settings`."""
        shared = {name: kwargs.pop(name) for name in common if name in kwargs}
        return function(*args, settings=RoundSettings(**shared), **kwargs)

    added = [
        inspect.Parameter(
            name,
            inspect.Parameter.KEYWORD_ONLY,
            default=inspect.Parameter.empty if each.default is MISSING else each.default,
        )
        for name, each in common.items()
    ]
    own = [each for name, each in signature.parameters.items() if name != "settings"]
    parameters = sorted([*own, *added], key=lambda each: each.kind)
    vars(wrapper)["__signature__"] = signature.replace(parameters=parameters)
    wrapper.__annotations__ = {**hints, **get_type_hints(RoundSettings, include_extras=True)}
    return wrapper
