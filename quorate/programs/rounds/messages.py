"""The messages between a server and its workers: a validated header, and named messages of tensors.

A worker connects with `Hello`, and gets a `Welcome`. From then on, it sends an `Update` for each round that it passes,
and gets each round's `Result`. Both directions are ordered, and neither waits for the other.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from types import MappingProxyType
from typing import Annotated, Any, Literal, NamedTuple

from pydantic import BaseModel, ConfigDict, Field, TypeAdapter
from torch import Tensor

from quorate.core.errors import RunError
from quorate.core.flat_views import FlatView
from quorate.core.messages import Message, size_in_bytes
from quorate.core.tensor_files import iterate_bytes
from quorate.programs.scaling.constants import LARGEST_BOOST

MOST_FRAGMENTS = 1024
MOST_NUMBERS, LONGEST_NAME = 256, 64
"""The limits of a script's schedulers in a message."""
MOST_CALLS = 1024
"""The limit of a scheduler's calls in each step; Accelerate makes one for each process."""
LONGEST_NOTICE = 500
"""The limit of a text for a worker's user."""
MOST_VALUES = 32
"""The limit of the names that scripts log."""
MOST_CLASSES = 100
"""The limit of the classes of a pooled confusion matrix, and of the bins of a calibration curve."""
MOST_PARTS = 8
"""The limit of the terms into which a party splits its gradients."""
MOST_COUNTS = 32
"""The limit of the things that parties count together, and of the numbers of each."""
LARGEST_BOUND = 1e30
"""The limit of a metric's bounds."""
MOST_LEDGERS = 16
"""The limit of the privacy ledgers that a server remembers for one worker."""
PARAMETERS, STATISTICS, BUFFERS = "parameters", "statistics", "buffers"
"""The flat parts of a model: trained parameters, running statistics, and the bytes of all other buffers."""
_SAMPLED = 4096  # entries of a model that its checksum covers

Count = Annotated[int, Field(ge=0, lt=1 << 53)]
Bits = Literal[2, 4, 8, 32]
"""Those of coded gradients; see `quorate.exchange.coded`."""
Seconds = Annotated[float, Field(ge=0, le=1e9)]
Version = Annotated[int, Field(ge=-1, lt=1 << 53)]
"""The number of rounds that a model includes; -1 for no model of the run."""
Fragments = Annotated[tuple[Count, ...], Field(max_length=MOST_FRAGMENTS)]
Scale = Annotated[float, Field(ge=-200, le=200)]
"""The mean logarithm of Adam's mean squares."""
Name = Annotated[str, Field(max_length=LONGEST_NAME)]
Hexadecimal = Annotated[str, Field(max_length=512, pattern="^([0-9a-f]{2})*$")]
Counts = Annotated[
    dict[Name, Annotated[tuple[float, ...], Field(min_length=2, max_length=MOST_COUNTS)]], Field(max_length=MOST_COUNTS)
]
"""What parties have counted together, by name: their number, followed by the sums."""
Topic = Literal["count", "roll", "step", "pause", "tally", "divide"]
Bound = Annotated[float, Field(ge=-LARGEST_BOUND, le=LARGEST_BOUND)]
MetricKind = Literal["auc", "c_index", "confusion", "calibration", "mean"]
Ending = Literal["usual", "own", "run"]
"""What the end of a worker's loop means: what its step says, only that it has no steps left, or the end of the run."""


class InvalidMessage(RunError):
    """The other side has sent what no correct one would; `problem` completes "it has sent ..."."""


class _Header(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True, allow_inf_nan=False)


class Pace(_Header):
    """When the rounds are, and how long the local steps.

    Args:
        number: It rises when `period`, `fragments` or `is_coarse` change; updates for an earlier number are dropped.
        period: The steps between two rounds. Each round has the next fragment.
        overlap: The steps after which a worker waits a moment for a result, which should have arrived; 0 for never.
        stretch: The factor by which local steps are too long; the server divides the mean change by it.
        boost: A further factor of the workers' learning rates, which stays in the mean change.
        adaptive_rate: Whether `boost` follows the workers' agreement.
        is_coarse: Whether changes have the method's coarse codec.
        skew: That of the rule's `Conditions`.
        shares_gradients: Whether the workers step with their mean gradient, and send their changes only when asked.
        divides: Whether "auto" has chosen that for one machine's steps, whose micro-batches the workers divide.
        has_divided: Whether it has given that up.
    """

    number: Count = 0
    period: Annotated[int, Field(ge=1, lt=1 << 53)]
    fragments: Annotated[int, Field(ge=1, le=MOST_FRAGMENTS)]
    overlap: Count = 0
    stretch: Annotated[float, Field(gt=0, le=4)] = 1.0
    boost: Annotated[float, Field(gt=0, le=LARGEST_BOOST)] = 1.0
    adaptive_rate: bool = False
    is_coarse: bool = False
    skew: Annotated[float, Field(ge=0, le=1)] = 0.0
    shares_gradients: bool = False
    divides: bool = False
    has_divided: bool = False

    @property
    def gain(self) -> float:
        """The steps that a clock counts for each step."""
        return max(1.0, self.boost)

    @property
    def cycle(self) -> int:
        """The steps between two rounds of one fragment."""
        return self.period * self.fragments

    def has_same_rounds(self, other: Pace) -> bool:
        """Return whether an update for the other pace is valid under this one."""
        names = ("number", "period", "fragments", "is_coarse", "shares_gradients")
        return all(getattr(self, name) == getattr(other, name) for name in names)


class Schedule(_Header):
    """Where a script is in its schedule of learning rates, just before a step.

    Args:
        step: The steps that the run had done.
        made: Those that the script had made, with those of a checkpoint that it has loaded.
        origin: The run's step at which `made` was 0, had the script skipped none.
        is_by_hand: Whether its rates follow its own counter, so that no other script can continue from them.
        is_computed: Whether it seems to compute them from the run's step.
        rates: The learning rate of each parameter group of all optimizers.
        numbers: The attributes of its schedulers, by names such as "0.last_epoch".
        calls: For each scheduler, its calls in each step; 0 for one that is called less often.
        processes: Those of its worker, by which Accelerate multiplies the calls and the schedule's length.
        sources: In the run's schedule, the workers whose schedules it stands for.
        is_outdated: Whether an operator has changed the run since, so that only the schedulers' positions count.
        clock: The steps that one machine would have needed for `step`; 0 for a script without `split_work`.
    """

    step: Count = 0
    made: Count = 0
    origin: Annotated[int, Field(gt=-1 << 53, lt=1 << 53)] = 0
    is_by_hand: bool = False
    is_computed: bool = False
    rates: Annotated[tuple[Annotated[float, Field(ge=0)], ...], Field(max_length=1 << 14)] = ()
    numbers: Annotated[dict[Name, int | float], Field(max_length=MOST_NUMBERS)] = {}
    calls: Annotated[tuple[Annotated[float, Field(ge=0, le=MOST_CALLS)], ...], Field(max_length=MOST_NUMBERS)] = ()
    processes: Count = 1
    sources: Annotated[tuple[Count, ...], Field(max_length=1 << 14)] = ()
    is_outdated: bool = False
    clock: Count = 0


class Report(_Header):
    """What a worker has done since its last report.

    Args:
        waited: The part of its seconds that it has spent on the exchange and on waiting.
        values: The means of what its script has logged.
    """

    steps: Count
    seconds: Seconds
    waited: Seconds
    values: Annotated[dict[Name, float], Field(max_length=MOST_VALUES)] = {}


class Cursor(NamedTuple):
    """How far one of the shares is into which `split_work` divides each pass over the data, one for each of `workers`.

    Args:
        share: Its number; one from `workers` on stands for none.
        passes: The number of the pass.
        taken: The items of the share that have trained in it; `is_done`: they are all.
    """

    share: Count
    passes: Count = 0
    taken: Count = 0
    is_done: bool = False


class Mean(NamedTuple):
    """A pooled metric.

    Args:
        value: None if it can't be pooled.
        parties: The number of those that have this metric.
        is_infinite: Whether a party's value is.
        details: What a metric with a `Form` has beside its value, such as the cells of a confusion matrix.
        noise: The typical error that the noise of `privacy` causes; None without noise.
    """

    value: float | None
    rows: Count
    parties: Count
    is_infinite: bool = False
    details: tuple[float, ...] = ()
    noise: float | None = None


class Form(NamedTuple):
    """A metric that is computed from counts; see `binned` and `noisy_counts` in `quorate.loops.parties`.

    Args:
        size: Its number of classes or bins, if the script chooses one.
        bounds: For noisy counts, those of a mean's values, or of a C-index's times.
    """

    name: Name
    kind: MetricKind
    size: Annotated[int, Field(ge=2, le=MOST_CLASSES)]
    bounds: tuple[Bound, Bound] | None = None


class Noise(NamedTuple):
    """What a term with a share of the noise demands of its sum.

    Args:
        fewest: The terms that it must have.
        bits: Those of its words, which wrap around.
        subject: A digest of the model and of the noise, which all terms must have.
    """

    fewest: Annotated[int, Field(ge=0, lt=1 << 16)]
    bits: Literal[16, 32]
    subject: Hexadecimal


class LedgerMark(NamedTuple):
    """How far a party's privacy ledger has come.

    Args:
        place: A digest of the argument `ledger`; "" without it.
        start: The time at which the ledger was begun.
        training: The last one that it was charged for.
    """

    place: Name
    start: Name
    charges: Count
    training: Count


class Standing(NamedTuple):
    """What a party with `privacy` tells the server of its steps.

    Args:
        sums: The noisy sums that its weights have had since the run's start.
        kept: Those in the weights that it offers to a server which lacks them.
        can_pay: Whether its budget allows its next step.
        model: For a roll, the digest of its weights.
        further_people: For a roll, about its number of people if the run has not counted them; otherwise 0.
        version: That of the server's last model that it has got.
    """

    sums: Count = 0
    kept: Count = 0
    can_pay: bool = False
    model: Hexadecimal = ""
    further_people: Annotated[int, Field(ge=0, lt=1 << 41)] = 0
    version: Count = 0


class Progress(NamedTuple):
    """How far a model has come; of two models, that with the greater tuple is the newer one."""

    generation: int
    step: int
    version: int


def get_progress(state: Any) -> Progress:
    """Return the progress of a header or a record."""
    return Progress(state.generation, state.step, state.version)


class Hello(_Header):
    """A worker's state when it connects.

    Args:
        process: A random number of this process.
        training: The random number of the training to which its model belongs; 0 for none.
        checksum: That of its copy of the common parameters; see `compute_checksum`.
        pace: The one by which it would read the next result.
        crc: That of its whole initial model, with which it may need no download.
        generators: A checksum of each global generator.
        samplers: A checksum of the seeds of its samplers.
        holder: Its signed key as a holder of masks.
        auditor: Its public key, if it is an auditor, who only answers questions.
        can_share: Whether it can share its gradients, which it can't with a sharded model.
        patience: The seconds for which a party waits for another one.
        withholds_metrics: Whether it never takes part in a validation.
    """

    kind: Literal["hello"] = "hello"
    process: Count
    training: Count = 0
    generation: Count = 0
    version: Version = -1
    step: Count = 0
    checksum: Count = 0
    pace: Pace | None = None
    crc: Count = 0
    generators: Annotated[tuple[Count, ...], Field(max_length=8)] = ()
    samplers: Count = 0
    holder: Hexadecimal = ""
    auditor: Hexadecimal = ""
    can_share: bool = False
    patience: Seconds = 0.0
    counts: Counts = {}
    withholds_metrics: bool = False

    def advance(self, state: State) -> Hello:
        """Return the state with which to connect again after a result or a welcome has arrived."""
        known = {name: getattr(state, name) for name in ("generation", "version", "step", "checksum", "pace")}
        return self.model_copy(update={**known, "training": getattr(state, "training", self.training)})


class Update(_Header):
    """A worker's changes of some fragments. It may hold none, and then only says how far the worker is.

    Args:
        sequence: Its number among this process's updates, from 1, so that a repeated one counts once.
        version: That of the worker's common model.
        pace: The number of the pace that it follows.
        step: The step of its round, or else that at which the worker's loop has ended.
        has_ended: Whether the loop has ended; the changes then have the final codec.
        has_more: Whether last changes of other fragments follow, when their earlier updates have been taken.
        is_done: Whether the worker waits for the last model, and does not leave before.
        made: The number of steps that this process has made itself.
        speed: The share of the run's recent steps that it has made.
        samples: The number of samples of a step; 0 if it is unknown.
        rate: A number that is proportional to the user's learning rate; 0 if it is unknown.
        first_batch: A checksum of the process's first batch; 0 if it is unknown.
        step_seconds: The time of a step, without waiting.
        entry_seconds: The time that it loses for each entry of a round, if it has a GPU; otherwise 0.
        download: The seconds for each byte of the last result; 0 if there is no new one.
        model_download: The same of the whole model, which is long enough to be believed at once.
        delay: The seconds from its last update to the result that includes it; 0 if there is no new one.
        faults: How often it has reloaded the model after a fault.
        momentum: The share of its optimizer's step that the next one repeats; 1 if it is unknown.
        bears_gain: Whether it has a clock, and a trial has shown that its optimizers' steps may be lengthened.
        has_fixed_length: Whether that trial has shown them to be equally long for all gradients.
        warms_up: Whether it has shown some to grow by themselves.
        processes: Those of its processes whose own steps it averages, as it does with a clock.
        follows_validation: Whether its script has left the loop without a step since a pooled validation.
        micro_batches: Those of its step.
        lacks_room: Whether shared gradients would not fit into its free memory.
    """

    kind: Literal["update"] = "update"
    sequence: Count
    version: Version
    pace: Count = 0
    step: Count
    fragments: Fragments = ()
    has_ended: bool = False
    has_more: bool = False
    is_done: bool = False
    made: Count = 0
    speed: Annotated[float, Field(ge=0, le=1)] = 1.0
    samples: Count = 0
    rate: Annotated[float, Field(ge=0)] = 0.0
    first_batch: Count = 0
    step_seconds: Seconds = 0.0
    entry_seconds: Seconds = 0.0
    download: Seconds = 0.0
    model_download: Seconds = 0.0
    delay: Seconds = 0.0
    schedule: Schedule | None = None
    faults: Count = 0
    report: Report | None = None
    momentum: Annotated[float, Field(ge=0, le=1)] = 1.0
    cursor: Cursor | None = None
    scale: Scale | None = None
    bears_gain: bool = False
    has_fixed_length: bool = False
    warms_up: bool = False
    processes: Annotated[int, Field(ge=1, le=MOST_CALLS)] = 1
    ending: Ending = "usual"
    follows_validation: bool = False
    micro_batches: Annotated[int, Field(ge=1, lt=1 << 31)] = 1
    lacks_room: bool = False
    standing: Standing | None = None
    ledger: LedgerMark | None = None


class Upload(_Header):
    """A worker's whole copy of the common model, for a server that has asked for it."""

    kind: Literal["upload"] = "upload"
    training: Count = 0
    generation: Count = 0
    version: Version = -1
    step: Count = 0
    schedule: Schedule | None = None
    sums: Count = 0


class WantsModel(_Header):
    """A request for the whole model: of a server that has none or an old one, or of a worker whose copy differs."""

    kind: Literal["wants model"] = "wants model"


class Farewell(_Header):
    """A worker's notice that it has the last model, or leaves; `stays`: its script may log more, so another follows."""

    kind: Literal["farewell"] = "farewell"
    stays: bool = False


class State(_Header):
    """The server's state after a round.

    Args:
        step: The step of that round.
        checksum: That of the common parameters; see `compute_checksum`.
        crc: That of the whole last model; 0 before.
        same_batch: Whether another process has begun with this worker's first batch.
        generation: How often an operator has taken the run back to an earlier model.
        faults: How often this worker has had to reload the model; it does so if this is more than it has.
        lag: For a follower, the steps between two results, each of which it answers with all fragments; otherwise 0.
        cursor: Where this worker is to continue in the data, until its updates show that it does.
        sums: With `privacy`, the noisy sums that the model has had.
    """

    version: Count
    step: Count
    pace: Pace
    checksum: Count
    is_last: bool = False
    crc: Count = 0
    same_batch: bool = False
    generation: Count = 0
    faults: Count = 0
    schedule: Schedule | None = None
    lag: Count = 0
    cursor: Cursor | None = None
    sums: Count = 0


class Welcome(State):
    """The server's state for a worker that has connected or fallen behind, with the whole model if it lacks that.

    Args:
        taken: For each fragment, the sequence number of the worker's last update that a round has taken. None if its
            updates may have gone to an earlier server.
        same_generator: Whether another process has begun with the same state of a generator; likewise for the samplers.
        replaces: Whether the worker's model is no ancestor of the server's, and is to be given up with all its steps.
        has_predecessor: Whether a worker may have left the run, which this one replaces.
        ledgers: The last marks that any server of this federation has got from this worker.
    """

    kind: Literal["welcome"] = "welcome"
    training: Count
    taken: dict[Count, Count] | None = None
    same_generator: bool = False
    same_samplers: bool = False
    replaces: bool = False
    has_predecessor: bool = False
    warms_up: bool = False
    scale: Scale | None = None
    ledgers: Annotated[tuple[LedgerMark, ...], Field(max_length=MOST_LEDGERS)] = ()


class Result(State):
    """The changes of the common model in a round.

    Args:
        fragments: Those that have changed, under the pace of the previous state.
        used: Those for which this worker's update has been taken.
        is_final: Whether the changes have the final codec.
    """

    kind: Literal["result"] = "result"
    fragments: Fragments = ()
    used: Fragments = ()
    is_final: bool = False


class Call(_Header):
    """The server's notice that others have reached a step, or have ended, so that a worker sends what it has.

    Args:
        waiting: Why no round can end, which the worker shows to its user.
    """

    kind: Literal["call"] = "call"
    step: Count
    is_final: bool = False
    waiting: Annotated[str, Field(max_length=LONGEST_NOTICE)] = ""


class Question(_Header):
    """A request on whose `Reply` a round depends. A worker's link answers it, whatever its script is doing."""

    kind: Literal["question"] = "question"
    number: Count
    topic: Name


class Reply(_Header):
    """The answer to the `Question` with a number; it has no tensors if it has a `refusal`."""

    kind: Literal["reply"] = "reply"
    number: Count
    refusal: Annotated[str, Field(max_length=500)] = ""


class Coded(_Header):
    """The format of a term's coded gradients.

    Args:
        blocks: Those of each section.
    """

    bits: Bits
    blocks: tuple[Count, Count, Count]


class Term(_Header):
    """A party's part of a sum, after which it waits for the `Total`; see `quorate.loops.federation.parties`.

    Args:
        sequence: Its number among this process's terms.
        topic: Something to count once in a run, a wish to join the roll, a step's vector, a wish for the model to stay
            as it is, a validation, or a wish to divide the steps.
        name: That of the count or of the step's vector; for a validation, the metric that chooses the best model.
        part: Its place among the `parts` of a step's vector, which are sent without waiting for their totals.
        clock: The script's, with its credit.
        roll: The number of the party's roll, and `parties` its size.
        committee: The number of the key holders for which it is masked.
        numbers: The length of its exact part, and `entries` that of its rounded one.
        is_fault: Whether it has no tensors, since the gradients are wrong; `is_scaled`: a `GradScaler` expects that.
        are_alike: Whether the parties have found that they can take local steps.
        is_exact: Whether that part is not rounded after all; the total then has it behind its exact part.
        gain: That of the last step.
        names: Those of a validation's metrics; `version` is that of its model, or -1 for the party's own.
        place: A validation's step on the script's clock, and its number among those of that step; None without a clock.
        position: The place that a validation would have now. Without a clock, it counts the script's steps, from those
            of the furthest party at the last validation.
        fingerprint: That of the validated weights; none if they are the party's own.
        ticket: A random number of a validation, which stays when the party sends it again.
        is_repeated: Whether an earlier server may have answered it to the other parties.
        best: The best value of the metric `name` that the party has got so far.
        forms: A validation's further metrics, whose counts of a `stage` follow the words of its `names`.
        edges: The checksum of the bins of those counts.
        noise: None unless the step or the validation has a share of the parties' noise. Such a validation `is_fault`
            if the party can't pay for it.
        deviation: That of this share in each count of a validation.
        bids: Numbers of a count without masks, whose maxima follow its sums. If one is 0, the count has no result.
        coded: None unless it has coded gradients, in place of `entries`.
        divides: Whether the worker divides one machine's steps with the others, or is finding out how.
        step_seconds: The time of its last step without waiting, and `whole_seconds` that of an undivided one, or 0.
    """

    kind: Literal["term"] = "term"
    sequence: Count
    topic: Topic
    name: Name = ""
    part: Annotated[int, Field(ge=0, lt=MOST_PARTS)] = 0
    parts: Annotated[int, Field(ge=1, le=MOST_PARTS)] = 1
    step: Count = 0
    clock: Annotated[float, Field(ge=0, le=1e15)] = 0.0
    roll: Count = 0
    parties: Count = 0
    committee: Count = 0
    numbers: Annotated[int, Field(ge=0, lt=1 << 31)] = 0
    entries: Count = 0
    is_fault: bool = False
    is_scaled: bool = False
    is_exact: bool = False
    are_alike: bool = False
    gain: Annotated[float, Field(ge=1, le=LARGEST_BOOST)] = 1.0
    names: Annotated[tuple[Name, ...], Field(max_length=MOST_VALUES)] = ()
    maximizes: bool = False
    version: Version = -1
    place: tuple[Count, Count] | None = None
    position: tuple[Count, Count] | None = None
    fingerprint: Annotated[tuple[float, ...], Field(max_length=16)] = ()
    ticket: Count = 0
    is_repeated: bool = False
    best: float | None = None
    forms: Annotated[tuple[Form, ...], Field(max_length=MOST_VALUES)] = ()
    stage: Count = 0
    edges: Count = 0
    noise: Noise | None = None
    deviation: Annotated[float, Field(ge=0, le=1e9)] = 0.0
    standing: Standing | None = None
    ledger: LedgerMark | None = None
    bids: Annotated[tuple[Annotated[float, Field(ge=0)], ...], Field(max_length=4)] = ()
    coded: Coded | None = None
    divides: bool = False
    step_seconds: Seconds = 0.0
    whole_seconds: Seconds = 0.0


class Total(_Header):
    """The answer to the `Term` with a sequence number.

    Args:
        parties: The number of terms in the sum, or of parties in a new `roll`; 0 if there is no sum.
        step: That of the furthest party, as is `clock`.
        committee: The number of the key holders for the next term; their keys come along if they are new.
        repeats: Whether the term has to be sent again for these key holders. A validation then begins anew, unless the
            total has the counts with which it goes on to its next stage. A party asks for a roll again with the
            server's model.
        wants_counts: Whether a validation with noise can have a result, so that its counts are worth their price.
        calls_roll: Whether the next step begins with a new roll.
        calls_round: Whether the parties send their changes after this step.
        has_overflow: Whether all parties must let their `GradScaler` skip the step.
        note: A text for the party's user.
        is_skipped: Whether the step has no update, since the other parties wait in a later validation.
        version: That of the model with which it comes, and which the party is to validate; otherwise -1.
        is_past: Whether the other parties have made that validation already.
        names: The metrics of all parties, for which a validation has to be sent again.
        rows: The held-out rows of a validation, and `means` its metrics.
        absent: The number of parties that it lacks.
        problem: Why it has no result; `are_apart`: since the parties' weights differ.
        best: The best value of the run for the metric that chooses the best model.
        members: With a count or a new roll, the names of the parties that are connected.
        payers: With `privacy`, the parties of a new roll that can pay, and `further_people` the sum of theirs.
        seat: The party's number in a new roll, from 0.
        bits: Those of that roll's coded gradients, if it has any.
        is_alone: Whether each worker makes the roll's further steps whole, and sends no gradients.
    """

    kind: Literal["total"] = "total"
    sequence: Count
    parties: Count = 0
    roll: Count = 0
    step: Count = 0
    clock: Annotated[float, Field(ge=0, le=1e15)] = 0.0
    committee: Count = 0
    repeats: bool = False
    wants_counts: bool = False
    calls_roll: bool = False
    calls_round: bool = False
    has_overflow: bool = False
    note: Annotated[str, Field(max_length=LONGEST_NOTICE)] = ""
    is_skipped: bool = False
    version: Version = -1
    is_past: bool = False
    names: Annotated[tuple[Name, ...], Field(max_length=MOST_VALUES)] = ()
    rows: Count = 0
    means: Annotated[dict[Name, Mean], Field(max_length=MOST_VALUES)] = {}
    absent: Count = 0
    problem: Annotated[str, Field(max_length=LONGEST_NOTICE)] = ""
    are_apart: bool = False
    members: Annotated[tuple[Name, ...], Field(max_length=1 << 12)] = ()
    best: float | None = None
    seat: Count = 0
    payers: Count = 0
    further_people: Count = 0
    bits: Bits | None = None
    is_alone: bool = False


Header = Hello | Update | Upload | WantsModel | Farewell | Welcome | Result | Call | Question | Reply | Term | Total
HEADERS: TypeAdapter[Header] = TypeAdapter(Annotated[Header, Field(discriminator="kind")])


class Packet(NamedTuple):
    """A header and its tensors, which are read-only."""

    header: Header
    tensors: Mapping[str, Message] = MappingProxyType({})

    def count_bytes(self) -> int:
        """Return the size of the tensors."""
        return sum(map(size_in_bytes, self.tensors.values()))


class Arrival(NamedTuple):
    """A received packet.

    Args:
        time: When its last byte arrived.
        seconds: The time between its header and its last byte, from which the rate of a link is estimated.
    """

    packet: Packet
    time: float
    seconds: float = 0.0


def dump_header(header: Header) -> dict[str, object]:
    """Return a header as JSON values, without its defaults."""
    return {"kind": header.kind, **header.model_dump(mode="json", exclude_defaults=True)}


def compute_crc(tensors: Mapping[str, Tensor]) -> int:
    """Return the CRC-32 of tensors, which detects accidental differences."""
    crc = 0
    for name in sorted(tensors):
        tensor = tensors[name]
        if isinstance(tensor, FlatView):
            crc = tensor.extend_crc(crc)
            continue
        for piece in iterate_bytes(tensor):
            crc = zlib.crc32(piece, crc)
    return crc


def sample_parameters(parameters: Tensor) -> Tensor:
    """Return evenly spaced parameters, as a view if they are one tensor; reading all would slow each round."""
    stride = len(parameters) // _SAMPLED | 1  # odd, so that it does not stay in one column of a matrix
    if isinstance(parameters, FlatView):
        return parameters.sample(stride, len(parameters))
    return parameters[::stride]


def compute_checksum(parameters: Tensor) -> int:
    """Return the CRC-32 of a sample of the parameters."""
    return compute_crc({PARAMETERS: sample_parameters(parameters)})
