"""Records a run: metrics, evaluations and checkpoints, from the steps that the ranks commit.

Keys:
    step: number of steps done, or of rounds of a federation.
    clock_seconds: time on the run's clock, which is virtual in a simulation.
    wall_seconds: real time.
    bytes: the total bytes that all workers have sent so far.
    train_loss: mean over all workers and the steps since the previous line.
    test_loss: loss on the test data, in lines with an evaluation; these also have the task's metrics, such as
        `accuracy`.
    validation_loss: with early stopping on validation data, the monitored metric on these; or `validation_accuracy`,
        and so on.
    ranks: on real processes, the number of workers that were still present.
    tokens_per_second: for text tasks, the tokens that all workers have trained on so far, per second of wall time.

Programs add metrics of their own, such as the `period` between synchronisations.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from math import isnan
from pathlib import Path
from typing import TYPE_CHECKING, Any

from torch import Tensor

from quorate.core import checkpoint, state_names, stop_signals
from quorate.core.checkpoint import Checkpoint
from quorate.core.errors import QuorateError
from quorate.core.jsonl import Metrics, read_lines, write_lines
from quorate.core.layout import Layout, PartOfModel
from quorate.core.settings import RecordSettings
from quorate.core.trees import Tree, leaves, map_tree
from quorate.core.warning_kinds import Expense, issue_warning
from quorate.engines import NullRecorder
from quorate.engines.trace import Trace
from quorate.exchange import outlier_scores
from quorate.runs import run_folder
from quorate.runs.costs.energy import energy, is_known
from quorate.runs.costs.machine_costs import machine_costs
from quorate.runs.early_stopping import BestModel, TrainingEnded
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.update_histogram import Histograms
from quorate.training.prepared import PreparedTask

if TYPE_CHECKING:
    from quorate.core.shared_state import Fingerprint
    from quorate.runs.costs.energy_counters import EnergyCounters
    from quorate.runs.initial_parameters import InitialParameters
    from quorate.runs.stop_checkpoint import StopCheckpoint

Progress = Callable[[int, dict[str, float]], None]
ModelAtStep = Callable[[int, Tree, Mapping[int, Tree]], Any]
"""(step, shared state, own state of each rank) -> the parameters (d,) that the run would return if it ended there."""
_FINGERPRINTS = "shared_fingerprints"
"""The key of a checkpoint's facts that holds each rank's fingerprint of its shared state, for a user's program."""


@dataclass
class _Step:
    """The commits of a step that not all ranks have done yet."""

    losses: dict[int, float] = field(default_factory=dict)
    now: float = 0.0
    bytes: int = 0
    parameters: Tensor | None = None
    metrics: Mapping[str, float] = field(default_factory=dict)
    shared: Tree = field(default_factory=dict)
    own: dict[int, Tree] = field(default_factory=dict)
    fingerprints: dict[str, Fingerprint] = field(default_factory=dict)


class RunRecorder:
    """Records the ranks that one process runs: all of a simulation, or one real worker.

    Evaluations are of the model that the run would return if it ended there; see `quorate.runs.returned_model`. A real
    worker other than rank 0 writes its losses and bytes to a file of its own; `merge` joins them when the run has
    ended.

    Args:
        folder: the run folder.
        ranks: the ranks that commit in this process.
        size: the run's total number of ranks.
        trace: the trace that counts the bytes.
        resumed: the checkpoint to resume from.
        progress: callback that receives the completed steps and the last evaluation.
        more: function that returns additional metrics of parameters (d,) at each evaluation during the run.
        best: the tracker of the best parameters; None: the last parameters are the result.
        reported: function that returns the metrics that another machine computed for the first rank's parameters at a
            step; None: they are evaluated here.
        counters: the counters of the energy that this machine uses for the run; None: it is not measured.
        model: function that returns a step's model from the state of all ranks; None: the first rank commits it.
        last: the last step, which also gets a checkpoint, because the work after training may take long.
        write: function that writes checkpoints, as `quorate.core.checkpoint.write` does.
        stop: the handler that adds a checkpoint when a signal stops the run.
        initial: the offloaded initial parameters, from which `restore` makes a writable state; None: the state is
            read-only.
    """

    def __init__(
        self,
        folder: Path,
        ranks: Sequence[int],
        size: int,
        settings: RecordSettings,
        training: PreparedTask,
        trace: Trace,
        resumed: Checkpoint | None = None,
        progress: Progress | None = None,
        more: Callable[[Tensor], Mapping[str, float]] | None = None,
        best: BestModel | None = None,
        reported: Callable[[int], dict[str, float]] | None = None,
        counters: EnergyCounters | None = None,
        last: int | None = None,
        write: Callable[..., None] = checkpoint.write,
        model: ModelAtStep | None = None,
        stop: StopCheckpoint | None = None,
        initial: InitialParameters | None = None,
        _checks_program: bool = False,
    ) -> None:
        self._checks_program = _checks_program
        self._checks_shared = _checks_program and size > 1
        self._initial = initial
        self._writable: Tree | None = None
        self.restores_writable = initial is not None
        """Whether the ranks may write to the state that `restore` returns."""
        self._write = write
        self._model = model
        self._stop = stop
        self._more = more
        self._best = best
        self._reported = reported
        self._counters = counters
        self._folder = folder
        self._ranks = ranks
        self._settings = settings
        self._training = training
        self._trace = trace
        self._resumed = resumed
        self._progress = progress
        if len(ranks) == size:
            self._writer = 0
            self._writers = 1
        else:
            self._writer = ranks[0]
            self._writers = size
        self._began = time.perf_counter()
        self._ended = 0.0
        self._last_step = last
        self._wall_before = 0.0
        self._interval: list[float] = []
        self._joint: dict[str, float] | None = None
        self.steps = 0
        """Steps that all of these ranks have done."""
        if resumed is not None:
            self._load_facts(resumed)
        events = folder / "tensorboard" if self._writer == 0 else None
        self._metrics = Metrics(metrics_path(folder, self._writer), events, self.steps)
        histogram_file = None
        if settings.histogram and self._writer == 0:
            histogram_file = Metrics(folder / "histogram.jsonl", None, self.steps)
        self._histograms = Histograms(histogram_file, settings.histogram)
        self.watch = self._histograms.watch
        """A callback that receives each update before it is encoded."""
        self._suspects = outlier_scores.OutlierLog(folder, self._writer, settings.metrics, self.steps)
        self.judge = self._suspects.add
        """A callback that receives the outlier scores of the workers."""
        self._steps: dict[int, _Step] = {}
        self._present = len(ranks)
        self._left = set[int]()
        self._evaluated: dict[str, float] = {}
        self._last_metrics: dict[str, float] = {}
        self.not_measured: dict[str, str] = {}
        """The metrics that the last evaluation could not compute, each with the reason."""
        self.has_selected = False
        """Whether early stopping has selected the result; known after `best`."""
        self.callbacks = {"on_update": self.watch, "on_scores": self.judge}
        """The callbacks to set on the run's exchange."""

    def _load_facts(self, resumed: Checkpoint) -> None:
        """Continue from the metadata of a checkpoint; see `facts`."""
        facts = resumed.facts[-1]
        best = self._best
        try:
            self._wall_before = float(facts["wall_seconds"])
            self._interval = list(facts["interval"])
            self._trace.load(facts["trace"])
            if self._counters is not None:
                self._counters.resume(facts.get("measured_joules"))
            if best is not None and best.parameters is None and "best" in facts:
                best.load(self._folder / "checkpoints", facts["best"])
                if best.parameters is not None:
                    best.parameters = best.parameters.to(self._training.initial().device)
        except (LookupError, TypeError, ValueError) as error:
            problem = f"the checkpoint of step {resumed.step} does not belong to a run: it lacks {error}"
            raise QuorateError(problem) from error
        self._joint = facts.get("joint")
        self.steps = resumed.step

    @property
    def wall_seconds(self) -> float:
        """The wall time of training until `finish`, including the time before the run was resumed."""
        return self._wall_before + (self._ended or time.perf_counter()) - self._began

    def facts(self) -> dict[str, Any]:
        """Return the metadata that a checkpoint stores besides the state: trace, wall time, losses and energy."""
        facts: dict[str, Any] = {
            "trace": self._trace.state(),
            "wall_seconds": self.wall_seconds,
            "interval": self._interval,
        }
        if self._joint is not None:
            facts["joint"] = self._joint
        if self._counters is not None:
            joules = self._counters.joules()
            if joules is not None:
                facts["measured_joules"] = joules
        return facts

    def restore(self, rank: int, shared: Tree, own: Tree) -> tuple[int, Tree, Tree]:
        """Return a rank's state: the given one, or the checkpoint's.

        Raises:
            QuorateError: if the checkpoint does not fit the recipe's model or codecs.
        """
        if self._resumed is not None:
            return restore_rank_state(self._resumed, rank, shared, own, self._training.layout)
        if self._initial is not None:  # simulated ranks share one copy
            if not self._writable:
                self._writable = self._initial.make_writable(shared)
            shared = self._writable
        return 0, shared, own

    def should_checkpoint(self, step: int) -> bool:
        """Return whether a checkpoint is taken at a step."""
        if self._stop is not None and self._stop.is_due(step):
            return True
        every = self._settings.checkpoint
        return is_due(every, step) or (every > 0 and step == self._last_step)

    def evaluates(self, step: int) -> bool:
        """Return whether the model is evaluated at a step."""
        return is_due(self._settings.evaluate, step)

    def commit(
        self,
        rank: int,
        step: int,
        now: float,
        loss: float,
        shared: Tree,
        own: Tree,
        metrics: Mapping[str, float] | None = None,
    ) -> None:
        """Record a step of a rank; when all ranks have done it, write what is due.

        Metrics and parameters are those of the moment when the first rank did the step: workers may run ahead.
        """
        if self._counters is not None:
            self._counters.update()
        commits = self._steps.setdefault(step, _Step())
        commits.losses[rank] = loss
        if self._training.ranks_overlap:
            commits.bytes += self._trace.sent_bytes[rank] + self._trace.ring[0]
        elif rank == self._ranks[0]:
            commits.bytes = self._trace.bytes
        if rank == self._ranks[0]:
            commits.now = now
            commits.metrics = metrics or {}
            commits.parameters = committed_parameters(shared, own)
            commits.shared = shared
            self._histograms.flush()
        if self.should_checkpoint(step) or (self._model is not None and self.evaluates(step)):
            if len(self._ranks) > 1:
                own = state_names.copy_codec_state(own)
            commits.own[rank] = own
        if self._checks_shared and self.should_checkpoint(step):
            from quorate.core.shared_state import compute_fingerprint

            commits.fingerprints[str(rank)] = compute_fingerprint(shared)
        committed_and_left = sum(other in commits.losses for other in self._left)
        if len(commits.losses) == self._present + committed_and_left:
            self._complete_step(step, self._steps.pop(step))

    def leave(self, rank: int, now: float) -> None:
        """Record that a rank has left, and complete the steps that were waiting only for that rank."""
        self._left.add(rank)
        self._present -= 1
        for step in sorted(self._steps):
            awaited = set(self._ranks) - self._left - self._steps[step].losses.keys()
            if not awaited:
                self._complete_step(step, self._steps.pop(step))

    def _complete_step(self, step: int, commits: _Step) -> None:
        """Handle a step that all ranks have committed.

        This evaluates, writes metrics and a checkpoint if they are due, and reports progress.
        """
        self.steps = step
        self._writable = None
        self._suspects.done(step)
        losses = [loss for loss in commits.losses.values() if not isnan(loss)]
        if losses:
            self._interval.append(sum(losses) / len(losses))
        evaluated = self._evaluate_step(step, commits)
        self._last_metrics = {**self._last_metrics, **commits.metrics}
        is_joined = self._writer != 0 and self.evaluates(step)  # `merge` adds this line to rank 0's
        if evaluated or is_joined or is_due(self._settings.metrics, step):
            self._write_metrics_line(step, commits.now, commits.bytes, {**self._last_metrics, **evaluated})
        if evaluated and self._best is not None and commits.parameters is not None:
            self._require_stopping_metric(evaluated)
            try:
                self._best.evaluated(step, commits.parameters, evaluated)
            except TrainingEnded:
                self._report_progress(step)
                raise
        if self.should_checkpoint(step):
            if self._stop is None:
                self._write_checkpoint(step, commits)
            else:
                with self._stop.writing(step):
                    self._write_checkpoint(step, commits)
        self._report_progress(step)

    def _evaluate_step(self, step: int, commits: _Step) -> dict[str, float]:
        """Return the metrics of a step's model; {} if no evaluation is due, or another process evaluates."""
        if self._model is not None and self.evaluates(step):  # on real processes, all ranks have to take part
            commits.parameters = self._model(step, commits.shared, commits.own)
        evaluation_is_due = is_due(self._settings.evaluate, step)
        if self._training.measured_jointly and commits.parameters is None:
            if commits.metrics:
                self._joint = dict(commits.metrics)
            if not evaluation_is_due:
                return {}
            self._evaluated = dict(commits.metrics)
            return self._evaluated
        if self._writer != 0 or not evaluation_is_due:
            return {}
        if self._reported is not None:
            evaluated = self._reported(step)
        elif commits.parameters is None:
            raise QuorateError(f"rank {self._ranks[0]} committed no parameters to evaluate in step {step}")
        else:
            evaluated = self._evaluate_parameters(commits.parameters)
            if self._best is not None:
                evaluated = evaluated | self._best.measure(commits.parameters)
        self._evaluated = evaluated | self._token_throughput(self._own_samples)
        if self._more is not None and commits.parameters is not None:
            evaluated = evaluated | dict(self._more(commits.parameters))
        return evaluated

    def _write_checkpoint(self, step: int, commits: _Step) -> None:
        layout = self._training.layout
        own = commits.own
        folder = self._folder / "checkpoints"
        facts = self.facts()
        if isinstance(layout, Layout):
            own = {rank: state_names.split(tree, layout) for rank, tree in own.items()}
        if self._best is not None and self._best.parameters is not None:
            facts["best"] = self._best.save(folder)
        if commits.fingerprints:
            from quorate.core.shared_state import warn_if_different

            facts[_FINGERPRINTS] = commits.fingerprints
            warn_if_different(commits.fingerprints)
        self._write(folder, step, self._writer, self._writers, commits.shared, own, facts)

    def _report_progress(self, step: int) -> None:
        """Pass the step and the last evaluation to the progress callback; ignore `OSError` while stopping."""
        if self._progress is None:
            return
        try:
            self._progress(step, self._evaluated)
        except OSError:
            if not stop_signals.is_requested():  # after SIGHUP, the terminal is gone
                raise

    def _write_metrics_line(self, step: int, now: float, count: int, measured: Mapping[str, float]) -> None:
        """Write a line to the metrics file, with `count` bytes sent and the mean training loss since the last line."""
        loss = _mean(self._interval)
        self._interval = []
        line = {"step": step, "clock_seconds": now, "wall_seconds": self.wall_seconds, "bytes": count}
        self._metrics.write(line | {"train_loss": loss, **measured, **self._token_throughput(self._own_samples)})
        self._last_metrics = {}

    @property
    def _own_samples(self) -> float:
        """The estimated number of samples of all workers, assuming that other processes are as fast as this one."""
        return self._writers * sum(self._trace.samples[rank] for rank in self._ranks)

    def _token_throughput(self, samples: float) -> dict[str, float]:
        """Return the metric `tokens_per_second` for a number of trained samples; {} for tasks without tokens."""
        tokens = getattr(self._training.task, "tokens", 0)
        if not tokens or not samples:
            return {}
        return {"tokens_per_second": tokens * samples / self.wall_seconds}

    def _evaluate_parameters(self, parameters: Any) -> dict[str, float]:
        """Evaluate parameters on the test data; a metric that fails is left out and noted in `not_measured`."""
        if self._joint is not None:
            return self._joint
        values, self.not_measured = self._training.measure(parameters)
        return values

    def _require_stopping_metric(self, measures: Mapping[str, float]) -> None:
        """Raise the cause of a failed evaluation if early stopping needs its result."""
        if self._best is None or self._best.validate is not None or not self.not_measured:
            return
        metric = self._best.settings.metric
        if metric not in measures and f"test_{metric}" not in measures:
            causes = "; ".join(self.not_measured.values())
            raise QuorateError(f"[early_stopping] needs `{metric}`, but the evaluation failed: {causes}")

    def best(self, parameters: Any) -> Any:
        """Return the parameters that are the run's result: the best evaluated ones with early stopping, else the given.

        Args:
            parameters: what the program has returned; None if early stopping has ended it.
        """
        if self._best is None or self._writer != 0:
            return parameters
        if parameters is not None:
            measures = self._best.measure(parameters) or self._evaluate_parameters(parameters)
            self._require_stopping_metric(measures)
            self._best.evaluated(self.steps, parameters, measures, last=True)
        self.has_selected = self._best.parameters is not None
        if self.has_selected:
            return self._best.parameters
        return parameters

    def finish(self, parameters: Any, evaluates: bool = True) -> dict[str, float]:
        """Save the program's result, evaluate it unless the program has done so, and write the last line."""
        if self._writer == 0 and not isinstance(parameters, PartOfModel):
            if parameters is None:
                raise QuorateError("the program has returned nothing", "end it with `return parameters`")
            if self._checks_program and not self.steps:
                text = (
                    "no step was committed by all workers, so the run has no training loss and no checkpoint. Call"
                    " `node.commit` on every worker after each step"
                )
                issue_warning(Expense(text), stacklevel=2)
            untrained = self._training.untrained_state(parameters)
            run_folder.save_parameters(self._folder, parameters, self._training.layout, untrained)
        evaluated: dict[str, float] = {}
        if self._writer == 0 and evaluates:
            evaluated = self._evaluate_parameters(parameters)
        self.end(evaluated)
        return evaluated

    def end(self, measured: Mapping[str, float]) -> None:
        """Write the last metrics line, with the metrics of the result, and stop the wall clock."""
        self._write_metrics_line(self.steps, self._trace.seconds, self._trace.bytes, measured)
        self._ended = time.perf_counter()
        if self._counters is not None:
            self._trace.measured_joules[self._ranks[0]] = self._counters.joules()

    def measure_again(self, parameters: Any, measures: dict[str, float]) -> None:
        """Evaluate the joined result of all ranks, and replace rank 0's final metrics with it.

        Call this after `close` and `merge`.
        """
        joint = self._evaluate_parameters(parameters)
        if joint != measures:
            measures |= joint
            with closing(Metrics(metrics_path(self._folder, 0), self._folder / "tensorboard", self.steps)) as lines:
                lines.write({"step": self.steps, **joint})

    def write_result(
        self, recipe: Recipe, parameters: Any, measures: Mapping[str, float], trace: Mapping[str, Any]
    ) -> dict[str, Any]:
        """Write the result and the report of the whole run, after `finish`; see `run_folder.finish`.

        Args:
            parameters: the parameters of the whole model, or their SHA-256 if they are already written.
            trace: the summary of all ranks.
        """
        samples = sum(worker["samples"] or 0 for worker in trace["workers"])
        speed = self._token_throughput(samples)
        if speed:
            run_folder.update(self._folder, speed)
        costs = machine_costs(recipe, self._training, trace)
        used_energy = None
        if is_known(trace):
            used_energy = energy(recipe.cluster, trace)
        done = (measures, self.steps, trace, self.wall_seconds, self.not_measured, costs, used_energy)
        if isinstance(parameters, str):
            return run_folder.write_result(self._folder, parameters, *done)
        return run_folder.finish(self._folder, parameters, self._training.layout, *done)

    def recorded_names(self) -> set[str]:
        """Return the names of all metrics that were recorded, also before the run was resumed."""
        lines = read_lines(metrics_path(self._folder, self._writer))
        return {name for line in (*lines, self._last_metrics) for name in line}

    def add(self, measured: Mapping[str, float]) -> None:
        """Add metrics to the line of the last step."""
        self._metrics.write({"step": self.steps, **measured})

    def close(self) -> None:
        """Close the files."""
        self._metrics.close()
        self._histograms.close()
        self._suspects.close()


class IntervalRecorder(NullRecorder):
    """Records nothing, but reports checkpoints and evaluations as due as a run does, since programs may wait there."""

    def __init__(self, settings: RecordSettings) -> None:
        self._settings = settings

    def should_checkpoint(self, step: int) -> bool:
        return is_due(self._settings.checkpoint, step)

    def evaluates(self, step: int) -> bool:
        """Return whether an evaluation is due at this step."""
        return is_due(self._settings.evaluate, step)


def restore_rank_state(saved: Checkpoint, rank: int, shared: Tree, own: Tree, layout: object) -> tuple[int, Tree, Tree]:
    """Return (step, shared state, own state) of a rank from a checkpoint, after checking that it fits the recipe.

    Args:
        layout: the model's parameter layout.
    """
    saved_shared = saved.shared
    saved_own = saved.own.get(rank, {})
    if isinstance(layout, Layout):
        saved_own = state_names.join_codec_state(saved_own, layout)
        saved_shared = state_names.add_frozen(shared, saved_shared, layout)
        saved_own = state_names.add_frozen(own, saved_own, layout)
    else:
        saved_own = state_names.copy_codec_state(saved_own)
    for expected, found in ((shared, saved_shared), (own, saved_own)):
        mismatch = state_names.find_state_mismatch(expected, found)
        if mismatch is not None:
            problem, hint = mismatch
            raise QuorateError(f"the checkpoint of step {saved.step} does not fit the recipe: {problem}", hint)
    for facts in saved.facts:
        if _FINGERPRINTS in facts:
            from quorate.core.shared_state import require_same

            require_same([facts[_FINGERPRINTS].get(str(rank))], saved.shared, saved.step)
    gpus = [tensor.device for tree in (shared, own) for _, tensor in leaves(tree) if tensor.is_cuda]
    if gpus:
        saved_shared = map_tree(lambda tensor: tensor.to(gpus[0]), saved_shared)
        saved_own = map_tree(lambda tensor: tensor.to(gpus[0]), saved_own)
    return saved.step, _add_empty_branches(shared, saved_shared), _add_empty_branches(own, saved_own)


def _add_empty_branches(initial: Tree, saved: Tree) -> Tree:
    """Return a saved state with the initial state's branches that have no tensors, which a checkpoint does not hold."""
    empty = {name: each for name, each in initial.items() if isinstance(each, Mapping) and not list(leaves(each))}
    return {**empty, **saved}


def committed_parameters(shared: Tree, own: Tree) -> Tensor | None:
    """Return the model parameters in a rank's committed state: the center variable, else its own; None if absent."""
    found = [tree[name] for name in ("centre", "parameters") for tree in (shared, own) if name in tree]
    if found and isinstance(found[0], Tensor):
        return found[0]
    return None


def is_due(interval: int, step: int) -> bool:
    """Return whether `step` is a multiple of `interval`; an interval of 0 means never."""
    return bool(interval) and step % interval == 0


def metrics_path(folder: Path, writer: int) -> Path:
    """Return the path of the metrics file that a rank writes."""
    if writer == 0:
        return folder / "metrics.jsonl"
    return folder / f"metrics-{writer:05d}.jsonl"


def merge(folder: Path, size: int) -> None:
    """Merge the metrics files of all real workers into `metrics.jsonl`, with mean losses and summed bytes.

    Their files of outlier scores are merged, too.
    """
    outlier_scores.merge(folder)
    own = [read_lines(metrics_path(folder, rank)) for rank in range(1, size)]
    lines = read_lines(metrics_path(folder, 0))
    if any(own) or size == 1:
        lines = [join_line(line, own) for line in lines]
    write_lines(metrics_path(folder, 0), lines)
    for rank in range(1, size):
        metrics_path(folder, rank).unlink(missing_ok=True)


def join_line(line: dict[str, Any], others: Sequence[Sequence[dict[str, Any]]]) -> dict[str, Any]:
    """Return a line of rank 0 with the mean loss and the summed bytes of all real workers.

    Args:
        others: The lines of each other worker.
    """
    if "ranks" in line:  # joined already, before a crash
        return line
    latest = [line]
    for worker_lines in others:
        so_far = [each for each in worker_lines if each["step"] <= line["step"]]
        if so_far:
            latest.append(so_far[-1])
    present = [each for each in latest if each["step"] == line["step"]]  # the others have left
    losses = [each["train_loss"] for each in present if each["train_loss"] is not None]
    sent = sum(each["bytes"] for each in latest)
    return line | {"ranks": len(present), "bytes": sent, "train_loss": _mean(losses)}


def _mean(losses: Sequence[float]) -> float | None:
    """Return the mean of some losses; None if there are none."""
    if not losses:
        return None
    return sum(losses) / len(losses)
