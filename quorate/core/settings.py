"""Settings of a run in a recipe: simulator, processes, records, federation, comparison and adversary."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from itertools import pairwise
from typing import Annotated, Any, Literal, Self

from pydantic import (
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

from quorate.core.errors import RecipeError, suggest_unquoted, suggestion
from quorate.core.metrics import require_direction, to_mode
from quorate.core.quantities import bytes_per_second

OLD_TABLES = {"adversary": "hostile"}
"""Current name of a recipe table -> its name in version 0.1, which stored recipes and hashes have."""


class _Settings(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)


class SimulatorSettings(_Settings):
    """How a run is simulated.

    Args:
        batching: "exact": one gradient at a time, bit-identical to a run on real processes; "vectorised": the gradients
            of many workers in one pass; "auto": exact up to 16 workers.
        check_aliasing: detect programs that write to a tensor after they have sent it, or while it is shared; slow.
        threads: number of torch threads; more than one may change the rounding of results.
        on_disconnect: what happens if a federated client disconnects while it trains: its reply is "lost", or the
            client "finishes" first.
        processes: number of processes that train a federation's clients; each needs its own core. "auto": start a
            second one once the run proves long enough to benefit.
    """

    batching: Literal["auto", "exact", "vectorised"] = "auto"
    check_aliasing: bool = False
    threads: int = Field(default=1, ge=1)
    on_disconnect: Literal["lost", "finishes"] = "lost"
    processes: Literal["auto"] | Annotated[int, Field(ge=1, le=64)] = 1


class ProcessSettings(_Settings):
    """How a run on real processes is executed.

    Args:
        device: "cpu" (gloo), "cuda" (NCCL; one GPU per process), or "auto": a GPU where the machine has one for the
            process, else the CPU. If a run mixes both, all messages go through host memory, by gloo. Simulated workers
            share the first GPU; without one, a simulation says so and uses the CPU.
        threads: number of torch threads in each process; more than one may change the rounding of results.
        timeout: seconds after which a collective fails if some rank has not joined it.
        patience: seconds that an elastic run waits for enough workers before it stops.
    """

    device: Literal["cpu", "cuda", "auto"] = "cpu"
    threads: int = Field(default=1, ge=1)
    timeout: float = Field(default=300.0, gt=0)
    patience: float = Field(default=60.0, gt=0)


class TrainingSettings(_Settings):
    """How a worker computes the gradient of a batch, and how workers are weighted.

    Args:
        accumulate: number of equal micro-batches whose gradients are accumulated, to save memory.
        precision: dtype of the forward pass, through `torch.autocast`; parameters and gradients keep their dtype.
            "tf32": float32, but a GPU multiplies matrices in TensorFloat-32. A GPU also evaluates in this precision.
        loss_scale: factor by which the loss is multiplied with "float16", so that small gradients don't underflow. A
            gradient that is not finite is computed again with half the factor, so no step is skipped.
        objective: the loss that the workers minimise together. "samples": the mean over all samples, so a worker with
            more samples has more weight; "workers": the unweighted mean of the workers' own mean losses.
        checkpoint_activations: the modules that keep only their inputs and are computed again in the backward pass, to
            save memory. true: the entries of the model's outermost `nn.ModuleList`s, or else of its `nn.Sequential`s;
            or a list of names of modules or classes, or of patterns such as "encoder.layers.*". The gradients are the
            same, also with dropout.
        compile: whether training steps call the model through `torch.compile`; checks and evaluations don't.
        nopeek_statistic: the statistic that [distance_correlation] adds to the loss. "corrected": the squared distance
            correlation without its bias; "original": the biased, unsquared one of NoPeek's authors.
    """

    accumulate: int = Field(default=1, ge=1)
    precision: Literal["float32", "tf32", "bfloat16", "float16"] = "float32"
    loss_scale: float = Field(default=1024.0, gt=0)
    objective: Literal["samples", "workers"] = "samples"
    checkpoint_activations: bool | tuple[str, ...] = False
    compile: bool = False
    nopeek_statistic: Literal["corrected", "original"] = "corrected"

    @model_serializer(mode="wrap")
    def _omit_newer_defaults(self, serialize: SerializerFunctionWrapHandler) -> dict[str, Any]:
        """Serialize without newer settings that have their default, since the hashes of stored recipes lack them."""
        fields = serialize(self)
        for key in ("checkpoint_activations", "compile"):
            if not getattr(self, key):
                fields.pop(key, None)
        if self.nopeek_statistic == "corrected":
            fields.pop("nopeek_statistic", None)
        return dict(fields)


class BufferSettings(_Settings):
    """What happens to buffers that training changes, such as the running statistics of batch normalisation.

    Args:
        name: the policy for buffers. "average": they are averaged wherever gradients or parameters are, with the same
            weights; "first": all workers get rank 0's buffers, as in torch's DistributedDataParallel; "local": each
            client of a federation keeps its own; "frozen": they keep their initial values.
    """

    name: Literal["average", "first", "local", "frozen"] = "average"


class _LayerSettings(BaseModel):
    """A table whose keys are names of layers."""

    model_config = ConfigDict(extra="allow", frozen=True)

    @model_validator(mode="before")
    @classmethod
    def _flatten_dotted_keys(cls, table: Any) -> Any:
        """Flatten nested tables into dotted keys.

        This is needed because TOML turns an unquoted layer name with dots into nested tables.
        """
        while isinstance(table, Mapping) and any(isinstance(each, Mapping) for each in table.values()):
            pairs = ((key, each if isinstance(each, Mapping) else {"": each}) for key, each in table.items())
            table = {f"{key}.{rest}".removesuffix("."): step for key, held in pairs for rest, step in held.items()}
        return table


class UnfreezeSettings(_LayerSettings):
    """Layers that start frozen: each key is a module name, parameter name or pattern, and its value is a step.

    The layers are trained from that step on, counted from 0: `"backbone" = 500` freezes them in the first 500 steps.
    """

    __pydantic_extra__: dict[str, Annotated[int, Field(ge=1)]] = Field(init=False)

    @property
    def first_steps(self) -> dict[str, int]:
        """The first step in which layers are trained, by name or pattern."""
        return dict(self.__pydantic_extra__)


class DistanceCorrelationSettings(_LayerSettings):
    """Layers trained to reveal less about the inputs (NoPeek): each key is a layer's name, its value a loss weight.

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
        metric: a metric of the task, or "loss", which is evaluated every `evaluate` steps of [record]. In a federation,
            the clients of a round evaluate on their own data: "accuracy", "loss", or with the task `table` also "auc",
            "brier", "calibration_error", "r2", "rmse" or "mean_absolute_error".
        patience: number of consecutive evaluations without improvement after which the run ends; 0: never end early.
        mode: "max" if higher values of the metric are better, "min" if lower ones are; "auto": inferred from the
            metric's attribute `higher_is_better` or from its well-known name.
        validation: fraction of the training data that is held out to select the model; in a federation, of each
            client's data. None: 0.1. A task's own validation data take precedence. With 0, the model is selected on the
            test data, whose metrics are then marked as optimistic.
    """

    metric: str | None = None
    patience: int = Field(default=5, ge=0)
    mode: Literal["auto", "min", "max"] = "auto"
    validation: float | None = Field(default=None, ge=0, lt=1)

    @model_validator(mode="after")
    def _require_metric(self) -> Self:
        """Raise `RecipeError` if `validation` is set without a `metric`."""
        if self.validation is not None and self.metric is None:
            raise RecipeError("[early_stopping] has `validation`, but no `metric` to measure on it", 'metric = "loss"')
        return self

    def with_direction(self, declared: Mapping[str, bool] | None = None) -> Self:
        """Return the settings with the mode "auto" resolved to "min" or "max".

        Args:
            declared: directions that the task's metrics declare, by name.

        Raises:
            RecipeError: if the metric's direction is unknown.
        """
        higher = require_direction(str(self.metric), self.mode, declared, fix='mode = "{}" in [early_stopping]')
        return self.model_copy(update={"mode": to_mode(higher)})

    @property
    def rises(self) -> bool:
        """Whether higher values of the metric are better."""
        return self.with_direction().mode == "max"


class RecordSettings(_Settings):
    """What a run records, and at which interval in steps; 0 means never.

    Args:
        metrics: steps between two lines of `metrics.jsonl`.
        evaluate: steps between two evaluations on the test data. The evaluated model is the one that the run would
            return if it ended there; real workers average their models for it if necessary. `ad_psgd`, elastic runs and
            federations can't wait for that, and evaluate rank 0's model. By default, the interval is a multiple of
            50 that grows with the test data, up to about an epoch; federations evaluate in every round, or about 50
            times if there are more than 50 rounds.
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
    """Extra computation that is allowed for diagnosing why a run's model is good or bad.

    Args:
        trials: compute budget for experiments that start without asking if the result looks suspicious, as a multiple
            of the run's own compute; they need about 20. Experiments of a few seconds are allowed, except with 0.
        pooled: also train the same model on one machine with all data, for as many steps as the run has made.
        mixed: simulate the same run again, with the data shuffled evenly among the workers.
    """

    trials: float = Field(default=0.05, ge=0, allow_inf_nan=False)
    pooled: bool = False
    mixed: bool = False


class SelfCheckSettings(_Settings):
    """The comparison of a run's first step with a plain PyTorch loop.

    Args:
        enabled: Whether the comparison is made.
        plain: Optimizations that the run turns off: "packing" of texts into one sequence, "accumulation" of gradients,
            and "vectorising" of simulated workers. The self-check adds any whose result differs from the plain loop.
    """

    enabled: bool = True
    plain: tuple[Literal["packing", "accumulation", "vectorising"], ...] = ()


class AdversarySettings(_Settings):
    """Which workers carry out the [attack], and what they know.

    Args:
        f: number of Byzantine workers; None: the aggregator's `f`, at least one.
        ranks: ranks of the Byzantine workers; None: the last f.
        resample_each_step: draw a new set of f Byzantine workers in every step.
        start: first step of the attack, from 0.
        knowledge: the updates that the attackers see. "all": those of all honest workers (an omniscient adversary), so
            updates are forged where they are aggregated. "own": only their own, so real processes and clients send
            forged messages; `alie`, `mimic` and `slow_drip` then have no effect.
    """

    f: int | None = Field(default=None, ge=0)
    ranks: tuple[Annotated[int, Field(ge=0)], ...] | None = Field(default=None, min_length=1)
    resample_each_step: bool = False
    start: int = Field(default=0, ge=0)
    knowledge: Literal["own", "all"] = "all"


class ComparisonSettings(_Settings):
    """Baselines that a federation's model is compared with at the end of training.

    Args:
        local_only: whether to compare with models that single clients train on their own data only.
        pooled: whether to compare with the same training run on all clients' data in one place; simulations only.
        clients: number of clients that train a local baseline and, with personalised models, are evaluated; a random
            sample if there are more. 0: no client is evaluated, and nothing is compared.
        times: epochs of the local baseline, in multiples of one round's epochs; None: as many as the most frequently
            selected client has trained.
        samples: maximum number of per-sample gradients that each baseline may compute.
        during: evaluate the clients at every evaluation of a simulated run, not only at its end.
        patience: seconds that the clients of a real federation have for their evaluation, and again for their local
            baseline.
    """

    local_only: bool = True
    pooled: bool = True
    clients: int = Field(default=20, ge=0)
    times: int | None = Field(default=None, ge=1)
    samples: int = Field(default=5_000_000, ge=1)
    during: bool = False
    patience: float = Field(default=120.0, gt=0)


class StudySettings(_Settings):
    """How a study's model is validated, and how its cohort is described.

    Args:
        folds: The number of folds of a cross-validation, at least 2; 0 for none.
        leave_one_site_out: Whether each site also tests a model that was fitted without it.
        describe: Whether the cohort is described by outcome and site; None: only with the program `regression`.
        min_cell: The smallest count, other than 0, that is shown or can be derived.
        times: The grid of Kaplan-Meier curves, in the unit of the task's `time`; empty: chosen from the data.
        curves_by: A column of categories, each of which gets a Kaplan-Meier curve.
        units: The units that the report names, by column, such as `{age = "year"}`. Nothing is converted.
        describe_by: A column of categories, such as the treatment arm, by which a regression's cohort is also
            described.
        medians: The numeric columns whose medians and quartiles a regression's cohort table has; true for all.
        unadjusted: Whether each predictor of a regression is also fitted alone.
        risk_at: The times at which Cox regression estimates absolute risks, which it then also predicts.
        true_rows: Whether sites with rules train on a table without replacing its rare and extreme values. Their
            operators have to approve that. None: they replace them, but refuse a numeric target, whose predictions
            that would bias.
        accept: The findings of a regression's checks that are real and don't stop it, such as `["age: range"]`.
    """

    folds: int = Field(default=0, ge=0, le=20)
    leave_one_site_out: bool = False
    describe: bool | None = None
    min_cell: int = Field(default=5, ge=1)
    times: tuple[float, ...] = ()
    curves_by: str = ""
    units: dict[str, str] = Field(default_factory=dict)
    describe_by: str | None = None
    medians: bool | tuple[str, ...] | None = None
    unadjusted: bool | None = None
    risk_at: tuple[float, ...] | None = None
    true_rows: bool | None = None
    accept: tuple[str, ...] | None = None

    @model_validator(mode="after")
    def _require_valid_tables(self) -> Self:
        """Check that `risk_at` ascends, and that the cohort's table is not configured with `describe` off."""
        times = self.risk_at or ()
        if len(times) > 10 or not all(a < b for a, b in pairwise([0, *times, float("inf")])):
            raise RecipeError(
                f"`risk_at` in [study] must be up to 10 ascending times after 0; got {str(list(times))[:100]}",
                "risk_at = [365, 730], in the unit of the task's `time`",
            )
        if self.describe is False and (self.describe_by or self.medians):
            raise RecipeError(
                "`describe_by` and `medians` in [study] are for the cohort's table, which `describe = false` turns off",
                "remove them, or `describe`",
            )
        return self

    @model_validator(mode="after")
    def _require_several_folds(self) -> Self:
        """Raise `RecipeError` if the cross-validation has exactly one fold."""
        if self.folds == 1:
            raise RecipeError("a cross-validation needs at least 2 folds, and [study] has `folds = 1`", "folds = 5")
        return self

    @model_validator(mode="after")
    def _require_valid_grid(self) -> Self:
        """Check that the Kaplan-Meier `times` ascend, and that curves are not configured with `describe` off."""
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
        chunk: size in bytes of the chunks in which tensors are sent; after a disconnection, the interrupted chunk is
            sent again.
        keepalive: seconds between two heartbeats of each side. A client that is silent for twice as long, for instance
            because its machine sleeps, counts as disconnected.
        absence: seconds that a client with an open request may be disconnected before the round continues without it.
            In programs whose workers exchange messages: seconds before any disconnected client counts as having left
            the run.
        reconnect_grace: like `absence`, for a client that has not reconnected yet since the server restarted.
        answer: seconds that a client may take to reply to a request, or a worker to send a message to another worker.
        stall: seconds without progress after which the upload of a reply times out.
        max_protocol_violations: number of malformed or forged messages after which a client is excluded from the run.
        reconnect: seconds before a client's first attempt to reconnect; the delay doubles with each attempt, minus a
            random jitter.
        reconnect_most: maximum seconds between two attempts to reconnect.
        peers: whether clients also download requests from each other, so that the server sends a large model only a few
            times. Server and clients may set this differently; only those with `true` take part.
        compare_data: whether clients compare the codes and units of their data with the server's test data, and stay
            out if they differ. Server and clients may set this differently; those with `false` don't compare.
        hours: the daily time window in which a client takes part, in its local time, such as "20:00-06:00"; None:
            always. Each client sets its own.
        line: a client's bandwidth limit for sending and receiving models, in bytes per second or with a unit, such as
            "2 Mbit/s"; None: no limit. Each client sets its own.
        purpose: a description of the model's purpose, shown to clients and in their reports.
    """

    chunk: int = Field(default=1 << 20, ge=1 << 10, le=1 << 26)
    keepalive: float = Field(default=5.0, ge=0.1)
    absence: float = Field(default=10.0, ge=0)
    reconnect_grace: float = Field(default=60.0, ge=0)
    answer: float = Field(default=3600.0, gt=0)
    stall: float = Field(default=30.0, gt=0)
    max_protocol_violations: int = Field(default=3, ge=1)
    reconnect: float = Field(default=0.1, gt=0)
    reconnect_most: float = Field(default=30.0, gt=0)
    peers: bool = False
    compare_data: bool = True
    hours: str | None = None
    line: Annotated[float, Field(gt=0), BeforeValidator(bytes_per_second)] | None = None
    purpose: str = Field(default="", max_length=500)

    @field_validator("hours")
    @classmethod
    def _validate_hours(cls, text: str | None) -> str | None:
        """Check that `hours`, if set, parses as a daily time window."""
        if text is not None:
            from quorate.core.hours import Hours

            Hours.read(text)
        return text

    @model_serializer(mode="wrap")
    def _omit_newer_defaults(self, serialize: SerializerFunctionWrapHandler) -> dict[str, Any]:
        """Serialize without newer settings that have their default, since the hashes of stored recipes lack them."""
        later = {"peers": False, "compare_data": True, "hours": None, "line": None, "purpose": ""}
        return {key: value for key, value in serialize(self).items() if key not in later or value != later[key]}


class AuditorSettings(_Settings):
    """An auditor, which has a copy of the data of some clients, and recomputes their masked updates.

    Args:
        name: the name under which the auditor is invited to the federation.
        key: the auditor's public key, 64 hexadecimal digits, as `quorate federation key --auditor` prints it.
        clients: the numbers of the clients that it audits; None: all.
    """

    name: str = Field(min_length=1, max_length=200)
    key: str = Field(pattern="^[0-9a-f]{64}$")
    clients: Annotated[tuple[Annotated[int, Field(ge=0)], ...], Field(min_length=1)] | None = None


class PrivacySettings(_Settings):
    """Settings that protect the updates of a federation's clients.

    Args:
        secure_aggregation: whether the server can read only the sum of the updates. `true`: use the protocol with key
            holders; or a protocol's name, or a table with its name and settings. If it is left out, it is on in a real
            federation of three or more clients, and off in `quorate run`. Weights are those of plain averaging, scaled
            to fit the clients that the server knows. A client with more samples that connects later joins the next
            round, or restarts a round that needs it.
        results_by_client: whether a client sends the server metrics and statistics about itself alone, and its loss
            although noise protects it. None: in a real federation, only without secure aggregation and noise, or if
            the recipe has `site_effects` or `leave_one_site_out`.
        min_clients: minimum number of updates in a sum; clients and key holders refuse to reveal a sum of fewer.
        members: public keys of the clients that may take part, 64 hexadecimal digits each, by number; None: the first
            key of each client is accepted, and later ones that its certificate signs.
        auditors: the auditors that recompute masked updates for `audits` in a federation across machines, as tables
            with a `name`, a public `key`, and the numbers of their `clients` (default: all). Each client has one
            auditor.
        bits: bits per element of a protected update. With 16, the mean update is rounded to multiples of about
            `value_range` x `cohort` / 2^15, divided by the sum of the weights, of which the largest is 0.5 to 1. With
            the default `value_range`, 8 ruins most models. The server stops if the rounding error exceeds 25 % of the
            first rounds' updates.
        value_range: largest absolute value of an entry of a protected update; running statistics are not limited.
        clip_norm: largest Euclidean norm of a client's update; larger updates are clipped to it.
        clip_quantile: adapt `clip_norm` to this quantile of the updates' norms, 0.5 for the median; None: it is fixed.
        noise: where Gaussian noise is added. "central": by the server, to the sum; "distributed": by the clients, each
            a part of it, which secure aggregation adds up; "local": by each client, enough to protect it alone; "tree":
            by the server, correlated over rounds (DP-FTRL), for clients that are not selected at random.
        noise_multiplier: standard deviation of the noise, in multiples of `clip_norm`; 0: no noise.
        delta: probability with which the guarantee of epsilon may fail, in (epsilon, delta)-differential privacy.
        max_epsilon: the run ends before a client's epsilon exceeds this; None: no limit.
        ledger: path, relative to the recipe, of the file that records each client's privacy spending, so that several
            runs on the same clients add up; None: the federation's ledger, or in a simulation a separate one for each
            run.
        example_clip_norm: largest norm of a single example's gradient; if set, clients train by DP-SGD.
        example_noise_multiplier: standard deviation of the noise of DP-SGD, in multiples of `example_clip_norm`.
        count_noise_multiplier: standard deviation of the noise on the row counts that sites training by DP-SGD use to
            agree on their tables' columns, in multiples of one row's contribution.
    """

    secure_aggregation: bool | str | dict[str, Any] = False
    results_by_client: bool | None = None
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

    @property
    def _decides_masks(self) -> bool:
        """Whether `secure_aggregation` is given; see `quorate.runs.recipe.private_defaults`."""
        return "secure_aggregation" in self.model_fields_set

    @property
    def _keeps_results(self) -> bool:
        """Whether clients keep the results that are about them alone."""
        return self.results_by_client is False

    @property
    def _hides_data(self) -> bool:
        """Whether secure aggregation or differential privacy protects the clients' data."""
        return bool(self.secure_aggregation) or self.noise_multiplier > 0 or self.example_noise_multiplier > 0


_OLD_KEYS: dict[type[BaseModel], dict[str, str]] = {
    SimulatorSettings: {"check_aliasing": "paranoid", "on_disconnect": "interrupted"},
    AdversarySettings: {"resample_each_step": "redrawn", "knowledge": "knows"},
    ComparisonSettings: {"local_only": "alone"},
    FederationSettings: {"reconnect_grace": "homecoming", "max_protocol_violations": "offences"},
}


def old_keys(model: type[BaseModel]) -> dict[str, str]:
    """Return the key that each renamed setting had in version 0.1, by its current key."""
    return _OLD_KEYS.get(model, {})


def suggest_key(given: str, known: Iterable[str], old_names: Mapping[str, str]) -> str:
    """Return the hint for an unknown key: its current name if it was renamed, or else a similar key.

    Args:
        old_names: The old name of each renamed key, by its current name.
    """
    for new, old in old_names.items():
        if given == old:
            return f"it has been renamed: write `{new}`"
    return suggestion(given, known)


def validate_settings(key: str, model: type[BaseModel], table: Any) -> Any:
    """Validate a recipe's table against a settings class, and return the settings.

    Args:
        key: the table's name in the recipe.

    Raises:
        RecipeError: if it is not a table, or has an unknown key or an invalid value.
    """
    if not isinstance(table, Mapping):
        raise RecipeError(f"`{key}` must be a table, got {table!r}", f"[{key}]")
    try:
        return model.model_validate_json(json.dumps(table, default=str), strict=True)
    except ValidationError as error:
        first = error.errors()[0]
        where = ".".join(str(part) for part in first["loc"] if not str(part).startswith(("function", "constrained")))
        if first["type"] == "extra_forbidden":
            known = suggest_key(where, model.model_fields, old_keys(model))
            raise RecipeError(f"unknown key `{where}` in [{key}]", known) from error
        wanted, got = first["msg"].removeprefix("Value error, "), repr(first["input"])
        if first["type"] != "value_error" or got not in wanted:
            wanted += f", got {got}"
        hint = suggest_unquoted(where, first["input"]) if first["type"] != "value_error" else None
        raise RecipeError(f"[{key}] `{where}`: {wanted[:1].lower()}{wanted[1:]}", hint) from error
