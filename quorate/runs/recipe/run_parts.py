"""The parts of which a run is built, and the settings that each of them reads.

A setting is a table, such as "codec", or a key, such as "privacy.bits". It is used if a part reads it, and the run has
that part and all parts around it. Which parts a run has follows from its program's signature and `Plan`. A new table
or key is refused until a part here reads it. The keys of a component's table need no entry, because they are the
component's arguments.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto

from quorate.core.settings import PrivacySettings, TrainingSettings
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.exchange import Exchange
from quorate.programs import ExchangeUse, Plan


class Consequence(Enum):
    """What happens if a recipe has a setting of a part that its run lacks."""

    INVALID = auto()
    """The recipe can't be read."""
    REFUSED = auto()
    """No new run begins. The recipe can be read, because stored runs of release 0.4 and earlier may have it."""
    NOTED = auto()
    """The run says that the setting has no effect."""


@dataclass(frozen=True)
class RunPart:
    """A part that a run may have.

    Args:
        reads: The settings that it reads.
        exists: Whether this run has it.
        why_not: The reason why a run lacks it.
        instead: What to type, other than leaving out the setting.
        parts: The parts that only exist inside this one.
    """

    reads: Sequence[str] = ()
    exists: bool = True
    why_not: str = ""
    consequence: Consequence = Consequence.NOTED
    instead: str = ""
    parts: Sequence[RunPart] = ()


@dataclass(frozen=True)
class RunOutline:
    """What decides which parts a run has.

    Args:
        size: The number of ranks.
        arguments: The tables that the program's signature asks for.
        members_change: Whether the program restarts when ranks join or leave.
        length: The number of steps or rounds; None if it is not known.
        model: The task's setting `model`.
        model_settings: The task's settings that only one model reads; see `quorate.tasks.TaskProperties`.
    """

    size: int
    plan: Plan
    arguments: Sequence[str]
    members_change: bool
    length: int | None
    exchange: Exchange
    training: TrainingSettings
    privacy: PrivacySettings
    model: object = None
    model_settings: Mapping[str, str] = field(default_factory=dict)


def describe_run(run: RunOutline) -> RunPart:
    """Return the part that every run has, with all possible parts inside it."""
    training = RunPart(
        reads=[
            *_keys("early_stopping", "metric", "patience", "mode", "validation"),
            *_keys("diagnosis", "trials", "pooled"),
            *_keys("self_check", "enabled", "plain"),
        ],
        exists=run.plan.trains,
        why_not="it adds up exact sums, and takes no gradient steps",
        consequence=Consequence.INVALID,
        parts=[*_describe_gradients(run), *_describe_exchange(run), _describe_attack(run)],
    )
    shards = RunPart(
        reads=["partition"],
        exists=not run.plan.ignores_shards,
        why_not="its workers draw their batches from all rows",
        consequence=Consequence.REFUSED,
    )
    return RunPart(
        reads=[
            *("task", "program", *run.arguments),
            # These describe machines. A recipe is the same on all engines, and each engine reads its own.
            *("cluster", "federation"),
            *_keys("processes", "device", "threads", "timeout", "patience"),
            *_keys("simulator", "batching", "check_aliasing", "threads"),
            *_keys("record", "metrics", "evaluate", "checkpoint"),
            *_keys("study", "folds", "leave_one_site_out", "describe", "min_cell", "times", "curves_by", "units"),
            *_keys("study", "describe_by", "medians", "unadjusted", "risk_at", "true_rows", "accept"),
        ],
        parts=[training, shards, *_describe_models(run), *_describe_federation(run)],
    )


def _describe_models(run: RunOutline) -> list[RunPart]:
    """Return the models that the task can build."""
    return [
        RunPart(reads=[f"task.{key}"], exists=run.model == model, why_not=f'it is for model = "{model}"')
        for key, model in run.model_settings.items()
    ]


def _describe_gradients(run: RunOutline) -> list[RunPart]:
    """Return the parts that compute and weight a worker's gradients."""
    loss_scaling = RunPart(
        reads=["training.loss_scale"],
        exists=run.training.precision == "float16",
        why_not='the loss is scaled only with precision = "float16"',
    )
    batch_gradient = RunPart(
        reads=_keys("training", "accumulate", "precision", "compile"),
        exists=run.privacy.example_clip_norm is None,
        why_not="DP-SGD computes the gradient of each example by itself, in the dtype of the parameters",
        parts=[loss_scaling],
    )
    weighting = RunPart(
        reads=["training.objective"],
        exists=not run.plan.federated,
        why_not="in a federation, [algorithm] decides how much a client counts",
        consequence=Consequence.INVALID,
    )
    layers = RunPart(
        reads=[
            *_keys("training", "checkpoint_activations", "nopeek_statistic"),
            *("buffers.name", "unfreeze", "distance_correlation"),
        ],
        exists=not run.plan.by_rows,
        why_not="it trains a table of embeddings, not a module with layers",
        consequence=Consequence.REFUSED,
        parts=[batch_gradient, weighting],
    )
    mixed_baseline = RunPart(
        reads=["diagnosis.mixed"],
        exists=not run.plan.by_rows and not run.plan.federated,
        why_not="federations and tables of embeddings are not trained again on mixed data",
    )
    return [layers, mixed_baseline]


def _describe_exchange(run: RunOutline) -> list[RunPart]:
    """Return the parts of the exchange."""
    use = run.plan.exchange_use
    encoding = RunPart(
        reads=["codec"],
        exists=bool(use & (ExchangeUse.ENCODE | ExchangeUse.CODEC)),
        why_not="it encodes no messages",
        consequence=Consequence.REFUSED,
        instead='name = "local_sgd" in [program]',
    )
    histogram = RunPart(
        reads=["record.histogram"],
        exists=ExchangeUse.ENCODE in use,
        why_not="the program sends no updates through its exchange",
    )
    is_summed = not run.exchange.needs_individual_updates and (ExchangeUse.COLLECTIVE in use or run.plan.federated)
    rule = RunPart(
        reads=["aggregator", "pre_aggregator"],
        exists=not is_summed,
        why_not="it declares that the sum of the updates is enough, so their mean is taken without calling it",
    )
    aggregation = RunPart(
        exists=ExchangeUse.COMBINE in use,
        why_not="it never aggregates the updates of several workers",
        consequence=Consequence.REFUSED,
        instead='name = "local_sgd" in [program]',
        parts=[rule],
    )
    other_ranks = RunPart(
        reads=["collective", "sparse_collective"], exists=run.size > 1, why_not="a single worker has nothing to sum"
    )
    collectives = RunPart(
        exists=ExchangeUse.COLLECTIVE in use,
        why_not="its updates are not summed by a collective of all workers",
        consequence=Consequence.REFUSED,
        parts=[other_ranks],
    )
    return [encoding, histogram, aggregation, collectives]


def _describe_attack(run: RunOutline) -> RunPart:
    """Return the part that carries out an attack."""
    adversary = run.exchange.adversary
    if adversary is None:
        return RunPart(reads=["adversary"], exists=False, why_not="the recipe has no [attack]")
    use = run.plan.exchange_use
    acts_in_steps = adversary.forges or adversary.deviates or ExchangeUse.FORGE in use
    start = RunPart(
        reads=["adversary.start"], exists=acts_in_steps, why_not="the data are poisoned before the first step"
    )
    attacked_steps = RunPart(
        reads=["attack"],
        exists=adversary.poisons or run.length is None or adversary.start < run.length,
        why_not="the run ends before `start` of [adversary]",
    )
    forging = RunPart(
        reads=_keys("adversary", "f", "ranks", "resample_each_step", "knowledge"),
        exists=not adversary.forges or _can_forge(run),
        why_not="its updates never pass the place where this attack forges them",
        consequence=Consequence.REFUSED,
        instead=_suggest_attack(run),
        parts=[start, attacked_steps],
    )
    poisoning = RunPart(
        exists=not adversary.poisons or not run.members_change,
        why_not="workers that may join and leave have no data of their own to poison",
        consequence=Consequence.REFUSED,
        instead='name = "sign_flip" in [attack]',
        parts=[forging],
    )
    return RunPart(
        exists=not run.plan.by_rows,
        why_not="the data and gradients of a table of embeddings can't be attacked",
        consequence=Consequence.REFUSED,
        parts=[poisoning],
    )


def _can_forge(run: RunOutline) -> bool:
    """Return whether the program calls the method of the exchange in which updates are forged, or forges by itself."""
    use = run.plan.exchange_use
    if ExchangeUse.FORGE in use:
        return True
    if run.exchange.injects_at_aggregation:
        return ExchangeUse.COMBINE in use
    return ExchangeUse.ENCODE in use


def _suggest_attack(run: RunOutline) -> str:
    """Return the settings of an attack that a program without aggregation carries out."""
    if ExchangeUse.ENCODE not in run.plan.exchange_use:
        return 'name = "label_flip" in [attack], which poisons data'
    if isinstance(run.exchange.codec, Identity):
        return 'knowledge = "own" in [adversary]'
    return 'knowledge = "own" in [adversary], without [[codec]]'


def _describe_federation(run: RunOutline) -> list[RunPart]:
    """Return the parts that only a federation has."""
    plan = run.plan
    why_no_updates = "it adds up exact sums, and takes no gradient steps"
    updates = RunPart(
        reads=_keys("comparison", "local_only", "pooled", "clients", "times", "samples", "during", "patience"),
        exists=plan.trains,
        why_not=why_no_updates,
        consequence=Consequence.INVALID,
        parts=_describe_protected_updates(run.privacy),
    )
    private_data = RunPart(
        reads=_keys("privacy", "secure_aggregation", "results_by_client"),
        exists=plan.federated and not plan.replicated_data,
        why_not="it is no federation whose clients have data of their own",
        consequence=Consequence.INVALID,
        parts=[updates, *_describe_protected_sums(run.privacy)],
    )
    commitments = RunPart(
        reads=["record.commitments"], exists=plan.trains, why_not=why_no_updates, consequence=Consequence.INVALID
    )
    server = RunPart(
        reads=["availability"],
        exists=plan.federated,
        why_not="it applies to the server and the clients of a federation only",
        consequence=Consequence.INVALID,
        instead='name = "federated" in [program]',
        parts=[commitments],
    )
    simulated_clients = RunPart(
        reads=_keys("simulator", "on_disconnect", "processes"),
        exists=plan.federated,
        why_not="it is for the clients of a federation",
    )
    return [private_data, server, simulated_clients]


def _describe_protected_sums(privacy: PrivacySettings) -> list[RunPart]:
    """Return the parts that protect any sum over clients, of updates or of statistics."""
    has_noise = privacy.noise_multiplier > 0 or privacy.example_noise_multiplier > 0
    return [
        RunPart(_keys("privacy", "clip_norm", "noise_multiplier", "example_clip_norm", "example_noise_multiplier")),
        RunPart(
            reads=_keys("privacy", "min_clients", "members"),
            exists=bool(privacy.secure_aggregation),
            why_not="`secure_aggregation` is off",
            instead="secure_aggregation = true in [privacy]",
        ),
        RunPart(reads=["privacy.delta"], exists=has_noise, why_not="no noise is added"),
        RunPart(
            reads=["privacy.count_noise_multiplier"],
            exists=privacy.example_noise_multiplier > 0,
            why_not="`example_noise_multiplier` is 0",
        ),
    ]


def _describe_protected_updates(privacy: PrivacySettings) -> list[RunPart]:
    """Return the parts that protect only updates."""
    has_noise = privacy.noise_multiplier > 0 or privacy.example_noise_multiplier > 0
    fixed_range = RunPart(
        reads=["privacy.value_range"], exists=privacy.clip_norm is None, why_not="`clip_norm` sets the range"
    )
    return [
        RunPart(reads=["privacy.clip_quantile"]),
        RunPart(
            reads=_keys("privacy", "auditors", "bits"),
            exists=bool(privacy.secure_aggregation),
            why_not="`secure_aggregation` is off",
            instead="secure_aggregation = true in [privacy]",
            parts=[fixed_range],
        ),
        RunPart(reads=["privacy.noise"], exists=privacy.noise_multiplier > 0, why_not="`noise_multiplier` is 0"),
        RunPart(reads=_keys("privacy", "max_epsilon", "ledger"), exists=has_noise, why_not="no noise is added"),
    ]


def _keys(table: str, *keys: str) -> list[str]:
    """Return the names of the settings that are keys of one table."""
    return [f"{table}.{key}" for key in keys]
