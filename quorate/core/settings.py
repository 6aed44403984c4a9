"""Settings of a run in a recipe: simulator, processes, records, federation, comparison and adversary.

A setting that was renamed is still read by its old key, in recipes and in calls.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from itertools import pairwise
from typing import Annotated, Any, Literal, Self

from pydantic import (
    AliasChoices,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    SerializerFunctionWrapHandler,
    ValidationError,
    field_validator,
    model_serializer,
    model_validator,
)

from quorate.core.errors import RecipeError, suggestion, without_quotes
from quorate.core.metrics import require_direction, to_mode
from quorate.core.quantities import bytes_per_second

OLD_TABLES = {"adversary": "hostile"}
"""Table of a recipe -> its old name, which is still read."""


class _Settings(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)

    def model_copy(self, *, update: Mapping[str, Any] | None = None, deep: bool = False) -> Self:
        new = {old: name for name, old in old_keys(type(self)).items()}
        return super().model_copy(update={new.get(key, key): each for key, each in (update or {}).items()}, deep=deep)


class SimulatorSettings(_Settings):
    """How a run is simulated.

    Args:
        batching: "exact": one gradient at a time, bit-identical to a run on real processes; "vectorised": the gradients
            of many workers in one pass; "auto": exact up to 16 workers.
        check_aliasing: detect programs that write to a tensor after they have sent it, or while it is shared; slow.
        threads: torch's threads; more than one may change the bits.
        on_disconnect: the reply of a federated client that disconnects while it trains is "lost", or the client
            "finishes" first.
        processes: number of processes that train the clients of a federation; each needs a core of its own. "auto": a
            second one once the run proves long enough to gain by it.
    """

    batching: Literal["auto", "exact", "vectorised"] = "auto"
    check_aliasing: bool = Field(default=False, validation_alias=AliasChoices("check_aliasing", "paranoid"))
    threads: int = Field(default=1, ge=1)
    on_disconnect: Literal["lost", "finishes"] = Field(
        default="lost", validation_alias=AliasChoices("on_disconnect", "interrupted")
    )
    processes: Literal["auto"] | Annotated[int, Field(ge=1, le=64)] = 1


class ProcessSettings(_Settings):
    """How a run on real processes is executed.

    Args:
        device: "cpu" (gloo), "cuda" (NCCL; one GPU per process), or "auto": a GPU where the machine has one for the
            process, else the CPU. If both occur, all messages travel through the machines' memory, by gloo. Simulated
            workers share the first GPU; without one, a simulation says so and uses the CPU.
        threads: torch's threads in each process; more than one may change the bits.
        timeout: seconds after which a collective fails that some rank has not joined.
        patience: seconds that an elastic run waits for enough workers before it stops.
    """

    device: Literal["cpu", "cuda", "auto"] = "cpu"
    threads: int = Field(default=1, ge=1)
    timeout: float = Field(default=300.0, gt=0)
    patience: float = Field(default=60.0, gt=0)


class TrainingSettings(_Settings):
    """How a worker computes the gradient of a batch, and how much each worker counts.

    Args:
        accumulate: number of equal parts of the batch whose gradients are added up one after another, to save memory.
        precision: of numbers in the forward pass, by `torch.autocast`; parameters and gradients keep theirs.
        loss_scale: factor of the loss with "float16", against small gradients that would become 0. Where a gradient is
            not finite, it is computed again with half the factor, so that no step is skipped.
        objective: what all workers minimise together. "samples": the mean loss of all samples, so that a worker with
            more of them counts more; "workers": the mean of the workers' losses, each of its own samples.
        checkpoint_activations: the modules that keep only their inputs and are computed again in the backward pass, to
            save memory. true: the model's blocks; or a list of names of modules or classes, or of patterns such as
            "encoder.layers.*". The gradients are the same.
    """

    accumulate: int = Field(default=1, ge=1)
    precision: Literal["float32", "bfloat16", "float16"] = "float32"
    loss_scale: float = Field(default=1024.0, gt=0)
    objective: Literal["samples", "workers"] = "samples"
    checkpoint_activations: bool | tuple[str, ...] = False

    @model_serializer(mode="wrap")
    def _without_default(self, serialize: SerializerFunctionWrapHandler) -> dict[str, Any]:
        """Leave out later settings unless they are set: the hashes of stored recipes don't include them."""
        return {key: value for key, value in serialize(self).items() if key != "checkpoint_activations" or value}


class BufferSettings(_Settings):
    """What happens to buffers that training changes, such as the running statistics of batch normalisation.

    Args:
        name: what happens. "average": they are averaged wherever gradients or parameters are, with the same weights;
            "first": all workers get those of rank 0, as in torch's DistributedDataParallel; "local": each client of a
            federation keeps its own; "frozen": they stay as they are at the start.
    """

    name: Literal["average", "first", "local", "frozen"] = "average"


class _LayerSettings(BaseModel):
    """A table whose keys are names of layers."""

    model_config = ConfigDict(extra="allow", frozen=True)

    @model_validator(mode="before")
    @classmethod
    def _dotted(cls, table: Any) -> Any:
        """Join the keys of nested tables, which TOML makes of names without quotation marks."""
        while isinstance(table, Mapping) and any(isinstance(each, Mapping) for each in table.values()):
            pairs = ((key, each if isinstance(each, Mapping) else {"": each}) for key, each in table.items())
            table = {f"{key}.{rest}".removesuffix("."): step for key, held in pairs for rest, step in held.items()}
        return table


class UnfreezeSettings(_LayerSettings):
    """Layers that are frozen at first: each key is the name of a module or parameter, or a pattern; its value a step.

    The layers are trained from that step on, counted from 0: `"backbone" = 500` freezes them in the first 500 steps.
    """

    __pydantic_extra__: dict[str, Annotated[int, Field(ge=1)]] = Field(init=False)

    @property
    def first_steps(self) -> dict[str, int]:
        """The first step in which layers are trained, by name or pattern."""
        return dict(self.__pydantic_extra__)


class DistanceCorrelationSettings(_LayerSettings):
    """Layers that shall reveal less of the inputs (NoPeek): each key is the name of a layer, its value a weight.

    `"1" = 0.5` adds 0.5 times the distance correlation between inputs and outputs of the layer `1` to the loss.
    """

    __pydantic_extra__: dict[str, Annotated[float, Field(gt=0, allow_inf_nan=False)]] = Field(init=False)

    @property
    def weights(self) -> dict[str, float]:
        """The weights by the layer's name."""
        return dict(self.__pydantic_extra__)


class EarlyStoppingSettings(_Settings):
    """End a run when its model no longer improves; its result is the best model that was evaluated.

    Args:
        metric: a metric of the task, or "loss", which is evaluated every `evaluate` steps of [record]. In a
            federation, the clients of a round measure on their own data: "accuracy", "loss", or with the task `table`
            also "auc", "brier", "calibration_error", "r2", "rmse" or "mean_absolute_error".
        patience: number of evaluations in a row without an improvement after which the run ends; 0: never before its
            last step.
        mode: "max" if higher values of the metric are better, "min" if lower ones are; "auto": as its attribute
            `higher_is_better` or its well-known name says.
        validation: share of the training data that is held out to select the model, such as 0.1; in a federation, of
            each client's. A task's own validation data take its place. Without either, the model is selected on the
            test data, which makes the test figures optimistic.
    """

    metric: str | None = None
    patience: int = Field(default=5, ge=0)
    mode: Literal["auto", "min", "max"] = "auto"
    validation: float | None = Field(default=None, gt=0, lt=1)

    @model_validator(mode="after")
    def _require_metric(self) -> Self:
        if self.validation is not None and self.metric is None:
            raise RecipeError("[early_stopping] has `validation`, but no `metric` to measure on it", 'metric = "loss"')
        return self

    def with_direction(self, declared: Mapping[str, bool] | None = None) -> Self:
        """Return the settings with the mode "min" or "max".

        Args:
            declared: directions that the task's metrics declare, by name.

        Raises:
            RecipeError: if the metric's direction is unknown.
        """
        higher = require_direction(str(self.metric), self.mode, declared, fix='mode = "{}" in [early_stopping]')
        return self.model_copy(update={"mode": to_mode(higher)})

    @property
    def rises(self) -> bool:
        """Whether more of the metric is better."""
        return self.with_direction().mode == "max"


class RecordSettings(_Settings):
    """What a run records, and every how many steps; 0 for never.

    Args:
        metrics: steps between two lines of `metrics.jsonl`.
        evaluate: steps between two evaluations on the test data, of the model that the run would return if it ended
            there. Real workers average for it where they need to. In `ad_psgd`, elastic runs and federations, which
            can't wait for that, it is rank 0's. By default, federations evaluate in every round, or about 50 times if
            there are more than 50 rounds.
        checkpoint: steps between two checkpoints; there is one after the last step, too. 0: none at all. Asynchronous
            programs take them at their next `barrier`.
        histogram: steps between two lines of `histogram.jsonl`: the distribution of the entries of rank 0's updates, or
            of the aggregated updates of a federation.
        commitments: "digests": in each round, the server of a federation commits to the updates that it aggregated;
            "replies": it also archives all replies and models, so that its steps can be recomputed; "none".
    """

    metrics: int = Field(default=10, ge=1)
    evaluate: int = Field(default=50, ge=0)
    checkpoint: int = Field(default=100, ge=0)
    histogram: int = Field(default=0, ge=0)
    commitments: Literal["none", "digests", "replies"] = "none"


class DiagnosisSettings(_Settings):
    """Why a run's model is good or bad: what may be computed to find out.

    Args:
        trials: the computation that experiments may take without asking if the result looks suspicious, as a multiple
            of the run's own; they need about 20. Experiments on small trainings are always allowed, except with 0.
        pooled: train the same model on one machine with all data, too, as many steps as the run has made.
        mixed: simulate the same run again, with data that are equally mixed among the workers.
    """

    trials: float = Field(default=0.05, ge=0, allow_inf_nan=False)
    pooled: bool = False
    mixed: bool = False


class SelfCheckSettings(_Settings):
    """The comparison of a run's first step with a plain PyTorch loop.

    Args:
        enabled: Whether the comparison is made.
        plain: What the run does without: "packing" of texts into one sequence, "accumulation" of gradients, and
            "vectorising" of simulated workers. The self-check adds what differs from the plain loop.
    """

    enabled: bool = True
    plain: tuple[Literal["packing", "accumulation", "vectorising"], ...] = ()


class AdversarySettings(_Settings):
    """Which workers carry out the [attack], and what they know.

    Args:
        f: number of Byzantine workers; None: the aggregator's `f`, at least one.
        ranks: their ranks; None: the last f.
        resample_each_step: draw f other workers in every step.
        start: first step of the attack, from 0.
        knowledge: "own": their own updates; "all": those of all honest workers, too (an omniscient adversary).
    """

    f: int | None = Field(default=None, ge=0)
    ranks: tuple[Annotated[int, Field(ge=0)], ...] | None = Field(default=None, min_length=1)
    resample_each_step: bool = Field(default=False, validation_alias=AliasChoices("resample_each_step", "redrawn"))
    start: int = Field(default=0, ge=0)
    knowledge: Literal["own", "all"] = Field(default="all", validation_alias=AliasChoices("knowledge", "knows"))


class ComparisonSettings(_Settings):
    """Baselines that a federation's model is compared with at the end of the training.

    Args:
        local_only: models that single clients train on their own data only.
        pooled: the same training with the data of all clients in one place; simulations only.
        clients: number of clients that train a local baseline and, with personalised models, are evaluated; a random
            sample if there are more. 0: no client is evaluated, and nothing is compared.
        times: epochs of the local baseline, in multiples of a round's; None: as many as the client had that took part
            most often.
        samples: upper limit of the gradients of single samples that each baseline takes.
        during: evaluate the clients at every evaluation of a simulated run, not only at its end.
        patience: seconds that the clients of a real federation have for their evaluation, and again for their local
            baseline.
    """

    local_only: bool = Field(default=True, validation_alias=AliasChoices("local_only", "alone"))
    pooled: bool = True
    clients: int = Field(default=20, ge=0)
    times: int | None = Field(default=None, ge=1)
    samples: int = Field(default=5_000_000, ge=1)
    during: bool = False
    patience: float = Field(default=120.0, gt=0)


class StudySettings(_Settings):
    """The validation of a study's model, and the description of its rows.

    Args:
        folds: The number of folds of a cross-validation, at least 2; 0 for none.
        leave_one_site_out: Whether each site also tests a model that was fitted without it.
        describe: Whether the cohort is described by outcome and site; None: with the program `regression`.
        min_cell: The smallest count, other than 0, that is shown or can be derived.
        times: The grid of Kaplan-Meier curves, in the unit of the task's `time`; empty: chosen from the data.
        curves_by: A column of categories, each of which gets a Kaplan-Meier curve.
        units: The units that the report names, by column, such as `{age = "year"}`. Nothing is converted.
    """

    folds: int = Field(default=0, ge=0, le=20)
    leave_one_site_out: bool = False
    describe: bool | None = None
    min_cell: int = Field(default=5, ge=1)
    times: tuple[float, ...] = ()
    curves_by: str = ""
    units: dict[str, str] = Field(default_factory=dict)

    @model_validator(mode="after")
    def _require_several_folds(self) -> Self:
        if self.folds == 1:
            raise RecipeError("a cross-validation needs at least 2 folds, and [study] has `folds = 1`", "folds = 5")
        return self

    @model_validator(mode="after")
    def _require_valid_grid(self) -> Self:
        times = self.times
        if not all(0 <= a < b for a, b in pairwise([*times, float("inf")])) or len(times) > 1000 or times == (0,):
            raise RecipeError(
                f"`times` in [study] must be up to 1000 ascending times after 0; got {str(list(times))[:100]}",
                "times = [30, 90, 180, 365], in the unit of the task's `time`",
            )
        if self.describe is False and (times or self.curves_by):
            raise RecipeError(
                "`times` and `curves_by` in [study] are for Kaplan-Meier curves, which `describe = false` turns off",
                "remove them, or `describe`",
            )
        return self


class FederationSettings(_Settings):
    """Timeouts and limits of a federation over a network; the defaults suit clients behind ordinary internet links.

    Args:
        chunk: size of the pieces in which tensors travel, in bytes; after a disconnection, a piece is sent again whole.
        keepalive: seconds after which each side shows again that it runs. A client from which nothing arrives for twice
            as long, for instance because its machine sleeps, is taken for disconnected.
        absence: seconds for which a client with an open request may be disconnected before the round continues without
            it. In programs whose workers exchange messages: for which any client may be, before it has left the run.
        reconnect_grace: the same for a client that has not reconnected yet since the server restarted.
        answer: seconds that a client may take to reply to a request, or a worker to send another one a message.
        stall: seconds without progress after which the upload of a reply times out.
        max_protocol_violations: number of malformed or forged messages after which a client is excluded from the run.
        reconnect: seconds before a client's first attempt to reconnect; they double with each attempt, less a random
            part.
        reconnect_most: upper limit of the seconds between two attempts.
        peers: clients download requests from each other, too, so that the server sends large models a few times only.
            Server and clients may differ: those with `true` take part.
        compare_data: clients compare codes and units of their data with the server's test data, and don't take part if
            they differ. Server and clients may differ: those with `false` don't compare.
        hours: in which a client takes part every day, by its clock, such as "20:00-06:00"; None: always. Each client
            chooses its own.
        line: bytes per second that a client sends or receives of models, at most, such as "2 Mbit/s"; None: no limit.
            Each client chooses its own.
        purpose: what the model is for, as clients and their reports show it.
    """

    chunk: int = Field(default=1 << 20, ge=1 << 10, le=1 << 26)
    keepalive: float = Field(default=5.0, ge=0.1)
    absence: float = Field(default=10.0, ge=0)
    reconnect_grace: float = Field(default=60.0, ge=0, validation_alias=AliasChoices("reconnect_grace", "homecoming"))
    answer: float = Field(default=3600.0, gt=0)
    stall: float = Field(default=30.0, gt=0)
    max_protocol_violations: int = Field(
        default=3, ge=1, validation_alias=AliasChoices("max_protocol_violations", "offences")
    )
    reconnect: float = Field(default=0.1, gt=0)
    reconnect_most: float = Field(default=30.0, gt=0)
    peers: bool = False
    compare_data: bool = True
    hours: str | None = None
    line: Annotated[float, Field(gt=0), BeforeValidator(bytes_per_second)] | None = None
    purpose: str = Field(default="", max_length=500)

    @field_validator("hours")
    @classmethod
    def _readable(cls, text: str | None) -> str | None:
        if text is not None:
            from quorate.core.hours import Hours

            Hours.read(text)
        return text

    @model_serializer(mode="wrap")
    def _without_default(self, serialize: SerializerFunctionWrapHandler) -> dict[str, Any]:
        """Leave out later settings unless they are set: the hashes of stored recipes don't include them."""
        later = {"peers": False, "compare_data": True, "hours": None, "line": None, "purpose": ""}
        return {key: value for key, value in serialize(self).items() if key not in later or value != later[key]}


class AuditorSettings(_Settings):
    """An auditor, which has a copy of the data of some clients, and recomputes their masked updates.

    Args:
        name: the name under which it is invited to the federation.
        key: its public key, 64 hexadecimal digits, as `quorate federation key --auditor` prints it.
        clients: the numbers of its clients; None: all.
    """

    name: str = Field(min_length=1, max_length=200)
    key: str = Field(pattern="^[0-9a-f]{64}$")
    clients: Annotated[tuple[Annotated[int, Field(ge=0)], ...], Field(min_length=1)] | None = None


class PrivacySettings(_Settings):
    """What protects the updates of a federation's clients.

    Args:
        secure_aggregation: the server can read the sum of the updates only. `true`: by key holders; or a protocol's
            name, or a table with its name and settings.
        min_clients: number of updates in a sum below which clients and key holders refuse to reveal it.
        members: public keys of the clients that may take part, 64 hexadecimal digits each, by number; None: the first
            key of each client is accepted, and later ones that its certificate signs.
        auditors: who recomputes masked updates for `audits` in a federation across machines, as tables with a `name`, a
            public `key`, and the numbers of its `clients` unless it has all. Each client has one auditor.
        bits: size of each number in a protected update.
        value_range: largest absolute value of an entry of a protected update; running statistics may have any.
        clip_norm: largest Euclidean norm of a client's update; longer ones are shortened to it.
        clip_quantile: adapt `clip_norm` to this quantile of the updates' norms, 0.5 for the median; None: it is fixed.
        noise: where Gaussian noise is added. "central": by the server, to the sum; "distributed": by the clients, each
            a part of it, which secure aggregation adds up; "local": by each client, enough to protect it alone; "tree":
            by the server, correlated over rounds (DP-FTRL), for clients that are not selected at random.
        noise_multiplier: standard deviation of the noise, in multiples of `clip_norm`; 0: no noise.
        delta: probability with which the guarantee of epsilon may fail, in (epsilon, delta)-differential privacy.
        max_epsilon: the run ends before a client's epsilon exceeds this; None: no limit.
        ledger: file, beside the recipe, in which clients are charged for the use of their data, so that several runs on
            the same clients add up; None: the federation's, or in a simulation one for each run.
        example_clip_norm: clients train by DP-SGD: largest norm of the gradient of a single example.
        example_noise_multiplier: standard deviation of the noise of DP-SGD, in multiples of `example_clip_norm`.
        count_noise_multiplier: standard deviation of the noise on numbers of rows, by which sites that train by DP-SGD
            agree on the columns of their tables, in multiples of what a row adds to them.
    """

    secure_aggregation: bool | str | dict[str, Any] = False
    min_clients: int = Field(default=3, ge=2)
    members: tuple[Annotated[str, Field(pattern="^[0-9a-f]{64}$")], ...] | None = None
    auditors: tuple[AuditorSettings, ...] | None = None
    bits: Literal[8, 16, 32] = 32
    value_range: float = Field(default=16.0, gt=0)
    clip_norm: float | None = Field(default=None, gt=0)
    clip_quantile: float | None = Field(default=None, gt=0, lt=1)
    noise: Literal["central", "distributed", "local", "tree"] = "central"
    noise_multiplier: float = Field(default=0.0, ge=0)
    delta: float = Field(default=1e-5, gt=0, lt=1)
    max_epsilon: float | None = Field(default=None, gt=0)
    ledger: str | None = None
    example_clip_norm: float | None = Field(default=None, gt=0)
    example_noise_multiplier: float = Field(default=0.0, ge=0)
    count_noise_multiplier: float = Field(default=8.0, gt=0)


def old_keys(model: type[BaseModel]) -> dict[str, str]:
    """Return the old keys of renamed settings, by today's."""
    aliases = {name: field.validation_alias for name, field in model.model_fields.items()}
    return {name: str(alias.choices[1]) for name, alias in aliases.items() if isinstance(alias, AliasChoices)}


def table_name(whole: Mapping[str, Any], key: str) -> str:
    """Return the name under which a recipe holds a table: today's or the old one.

    Raises:
        RecipeError: if it holds both.
    """
    old = OLD_TABLES.get(key, key)
    if old == key or old not in whole:
        return key
    if key in whole:
        raise RecipeError(f"[{old}] is the old name of [{key}], and the recipe has both", f"write all in [{key}]")
    return old


def checked(key: str, model: type[BaseModel], table: Any) -> Any:
    """Validate one of the recipe's tables of settings.

    Args:
        key: the table's name in the recipe.

    Raises:
        RecipeError: if it is not a table, or has an unknown key or an invalid value.
    """
    if not isinstance(table, Mapping):
        raise RecipeError(f"`{key}` must be a table, got {table!r}", f"[{key}]")
    for new, old in old_keys(model).items():
        if new in table and old in table:
            raise RecipeError(f"`{old}` is the old name of `{new}`, and [{key}] has both", f"leave out `{old}`")
    try:
        return model.model_validate_json(json.dumps(table, default=str), strict=True)
    except ValidationError as error:
        first = error.errors()[0]
        where = ".".join(str(part) for part in first["loc"] if not str(part).startswith(("function", "constrained")))
        if first["type"] == "extra_forbidden":
            raise RecipeError(f"unknown key `{where}` in [{key}]", suggestion(where, model.model_fields)) from error
        wanted, got = first["msg"].removeprefix("Value error, "), repr(first["input"])
        if first["type"] != "value_error" or got not in wanted:
            wanted += f", got {got}"
        hint = without_quotes(where, first["input"]) if first["type"] != "value_error" else None
        raise RecipeError(f"[{key}] `{where}`: {wanted[:1].lower()}{wanted[1:]}", hint) from error
