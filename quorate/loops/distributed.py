"""Runs a script's own training loop on several processes, through one `with` statement around the loop."""

from __future__ import annotations

import inspect
import os
import re
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial, wraps
from numbers import Real
from pathlib import Path
from typing import Any, Literal
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.hooks import RemovableHandle

from quorate.core.doubts import read_accepted
from quorate.core.errors import QuorateError, RecipeError
from quorate.core.extras import require
from quorate.core.log import print_event
from quorate.engines.processes.same_on_all import require_same
from quorate.exchange.aggregators import Aggregator
from quorate.exchange.codecs import Codec
from quorate.exchange.collectives import Collective
from quorate.exchange.sparse_collectives import SparseCollective
from quorate.loops.division_settings import NAMES, DivisionSettings, read_division
from quorate.loops.findings import FINDINGS, Finding
from quorate.loops.group.joining import _TIMEOUT, is_distributed, join_processes
from quorate.loops.group.machine_mesh import list_machines
from quorate.loops.group.split_batches import ACTIVE
from quorate.loops.group.training_loop import DistributedLoop
from quorate.loops.loop import Loop
from quorate.loops.node.replicas import Replicas
from quorate.loops.node.team import Team
from quorate.loops.parties.metrics import pool_within
from quorate.loops.parties.party import read_own_data
from quorate.loops.privacy.guarantee import DifferentialPrivacy
from quorate.loops.protection_hints import suggest_protection
from quorate.loops.rehearsal.recording import find_recording
from quorate.loops.script.facts import ScriptFacts
from quorate.loops.script.meshes import find_mesh, require_fully_sharded
from quorate.loops.script.script_objects import ScriptObjects
from quorate.loops.script.wrappers import unwrap_model, unwrap_optimizers, wrap_saving
from quorate.loops.settings import LoopSettings, _count_processes
from quorate.loops.summary import find_summary_path, write_summary
from quorate.loops.work.prepared_schedules import follow_without_clock
from quorate.loops.work.work import Work
from quorate.training.outer_optimizers import OuterOptimizer
from quorate.training.sync_periods import Period

_UNSET: Any = ...
"""The default of a setting that is passed on only if it is given. None is a value, as in `max_gain=None`."""
_UNENTERED: WeakKeyDictionary[torch.optim.Optimizer, RemovableHandle] = WeakKeyDictionary()


def _refuse_step(*_: object) -> None:
    raise QuorateError(
        "the optimizer makes a step, but `quorate.distributed(...)` was called without `with`, so each process would"
        " train alone",
        "write `with quorate.distributed(...):` around the loop, or call `quorate.start(...)` in its place",
    )


def _list_optimizers(given: Any) -> list[torch.optim.Optimizer]:
    try:
        return unwrap_optimizers(given)
    except QuorateError:  # which a single process ignores, and a loop raises later
        return []


def _require_with[**P, C](function: Callable[P, C]) -> Callable[P, C]:
    """Make the optimizers of a call refuse their steps until its context is entered."""

    @wraps(function)
    def create(*args: P.args, **kwargs: P.kwargs) -> C:
        context = function(*args, **kwargs)
        for each in _list_optimizers(args[1] if len(args) > 1 else kwargs["optimizer"]):
            if each not in _UNENTERED:
                _UNENTERED[each] = each.register_step_pre_hook(_refuse_step)
        return context

    return create


def _read_settings(program: Any, codec: Any, federation: object, settings: Mapping[str, Any]) -> Any:
    """Return the settings of a loop in a process group or in a federation, or raise if one is wrong."""
    read_accepted(settings.get("accept", ()), FINDINGS)
    # A framework passes these two arguments on among the settings.
    settings = {name: each for name, each in settings.items() if name not in ("summary", "accept")}
    if federation is None:
        for name in settings if isinstance(program, str) and ":" not in program else ():  # a user's own takes any
            if hint := suggest_protection(name):
                raise RecipeError(f"a loop without a federation has no setting `{name}`", hint)
        return LoopSettings(program, codec, settings)
    if not isinstance(federation, str | os.PathLike):
        raise QuorateError(f"`federation` must be a path, got {federation!r}", 'federation="invitation.json"')
    require("federations over a network", "grpc", "cryptography")
    from quorate.loops.federation.setup import Settings

    common = dict(settings)
    # Each worker decides these for itself.
    offload = common.pop("offload", None)
    run = common.pop("run", None)
    if offload not in (None, False, True):
        raise QuorateError(f"`offload` must be True or False, got {offload!r}", "offload=True")
    if run is not None and not (isinstance(run, str) and re.fullmatch("[^/]{1,255}", run)):
        raise QuorateError(f"`run` must be the last part of the server's --out, got {run!r}", 'run="run"')
    chosen = Settings.from_arguments(program, codec, {name: each for name, each in common.items() if name not in NAMES})
    _read_division(chosen, settings)
    return chosen


def _read_division(chosen: Any, settings: Mapping[str, Any]) -> DivisionSettings:
    """Return the settings of a division, which each worker of a federation has for itself."""
    if isinstance(chosen, LoopSettings):
        return chosen.division
    return read_division(settings, chosen.may_share and not chosen.always_shares, chosen.always_shares, chosen.own_data)


@_require_with
@contextmanager
def distributed(
    model: nn.Module,
    optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer],
    program: str | Mapping[str, Any] | Callable[..., Any] = "synchronous_sgd",
    *,
    codec: str | Mapping[str, Any] | Codec | Sequence[str | Mapping[str, Any]] | None = None,
    device: str | None = None,
    timeout: float | None = None,
    accelerator: Any = None,
    federation: str | os.PathLike[str] | None = None,
    scheduler: Any = None,
    sampler: Any = None,
    scaler: Any = None,
    audited: Any = None,
    summary: str | os.PathLike[str] | None = None,
    accumulation: int | None = None,
    reuse_outputs: bool | None = None,
    data: Literal["same", "split"] | None = None,
    epochs: int | None = None,
    accept: Collection[Finding] = (),
    steps: int | None = _UNSET,
    max_gain: float | None = _UNSET,
    divide: bool | None = _UNSET,
    cut_batches: bool = _UNSET,
    already_divided: bool = _UNSET,
    bits: int | None = _UNSET,
    samples: int | None = _UNSET,
    weighting: Literal["samples", "equal"] = _UNSET,
    seed: int = _UNSET,
    period: int | str | Mapping[str, Any] | Period = _UNSET,
    overlap: int | None = _UNSET,
    fragments: int = _UNSET,
    interval: int = _UNSET,
    lookahead: float = _UNSET,
    adaptive_rate: bool = _UNSET,
    scatter: bool = _UNSET,
    outer_optimizer: str | Mapping[str, Any] | OuterOptimizer = _UNSET,
    merge: Literal["blend", "keep_progress"] = _UNSET,
    keep: float = _UNSET,
    finish_rounds: bool = _UNSET,
    load_balancing: bool = _UNSET,
    offload: bool | None = _UNSET,
    aggregator: str | Mapping[str, Any] | Aggregator = _UNSET,
    pre_aggregator: str | Mapping[str, Any] | Sequence[str | Mapping[str, Any]] = _UNSET,
    collective: str | Mapping[str, Any] | Collective = _UNSET,
    sparse_collective: str | Mapping[str, Any] | SparseCollective = _UNSET,
    workers: int = _UNSET,
    run: str | None = _UNSET,
    downlink: str | Mapping[str, Any] | Sequence[str | Mapping[str, Any]] | None = _UNSET,
    outlier_ratio: float | None = _UNSET,
    secure_aggregation: bool = _UNSET,
    members: Sequence[str] | None = _UNSET,
    privacy: DifferentialPrivacy | None = _UNSET,
    audits: float = _UNSET,
    auditor: Mapping[str, Any] | None = _UNSET,
    tolerance: float = _UNSET,
    **settings: Any,
) -> Iterator[Loop | None]:
    """Distribute the enclosed training loop over all processes that torchrun or a framework has started.

    A process group that exists is used and stays alive. Otherwise one is made for the context, and processes with equal
    seeds draw different random numbers within it, so that each shuffles the data in an order of its own. See
    `DistributedLoop`, also named `quorate.Driven`, for what a loop may do, and for checkpoints.

    An argument with the default `...` is a setting. If you leave it out, it has the value in the program's table, or
    else the default that is given below. A program refuses the settings that it does not have. A component, such as an
    aggregator, is given by its name or table as in recipes, or, in a process group, as an object.

    Args:
        model: The model, which may be wrapped in `DistributedDataParallel`, compiled, or sharded by FSDP2 in each node.
        optimizer: The optimizer, or a list of optimizers. Each may be wrapped by a framework.
        program: A program's name as in recipes, its table, or a program function. "auto" chooses how often and in which
            form workers synchronise, and prints its choice.
        codec: A codec, its name or table as in recipes, or a list of these to apply in sequence. A single name or table
            of a codec with a considerable error is wrapped in `error_feedback`. None: no compression.
        device: "cpu" (gloo) or "cuda" (NCCL), for a new process group; None: the model's device. The model stays
            where it is; NCCL needs it on a different GPU in each process.
        timeout: The seconds after which a collective call fails if some process has not joined it. None: the timeout
            of an existing process group, or else 300.
        accelerator: An `accelerate.Accelerator`, whose `save_state` and `save_model` then run within
            `DistributedLoop.checkpoint`, or within `DistributedLoop.common` if not all processes call them.
        federation: The path of an invitation or a shared secret from `quorate federation invite`, or "env:NAME" for
            an environment variable with its text. This script, with all processes of its process group, is then one
            worker, which connects only to the federation's server, and may join or leave at any time. The program
            must be "auto", "synchronous_sgd", "streaming_sgd", "local_sgd" or "diloco". All but the second one then
            compress by default, and `timeout` also limits the wait for a server.
        scheduler: The loop's learning rate scheduler, or a list of them, which a federation keeps at the run's place.
            It may be of any class. None searches for those of `torch.optim.lr_scheduler`.
        sampler: The loop's sampler, loader, or generator of torch, NumPy or `random`, or a list of them, which get new
            seeds if another worker in a federation has the same. None searches for samplers.
        scaler: The loop's `GradScaler`, or a list of them, whose skipped steps a federation counts. None searches.
        audited: For a federation with `audits`, the `quorate.proofs.Loop` whose steps `loop.train()` makes.
        summary: A file to which the first process writes the run's plan and figures as JSON when the loop has ended.
            Pass its "plan" as `program` to repeat the run without any measuring. None: the file that the environment
            variable QUORATE_SUMMARY names, if any.
        accumulation: The iterations of `split_work` from one step to the next. None counts them in the first steps,
            and again when they change.
        reuse_outputs: Whether an iteration whose work another worker does may repeat a batch, and take the model's
            output from memory. With False, it runs its own forward pass. None checks by value whether a divided step
            gives the same gradient with these repeats.
        data: Whether the processes of a group give `split_work` the "same" data, or have "split" them already. None
            compares their samples.
        epochs: With `samples`, the number of passes of `split_work`, on which the noise of `privacy` depends unless
            `steps` is given. None reads it from the `range` around the loop.
        accept: The names of findings that would stop the script, but are intended, such as `["same batches"]`. The
            error of such a finding gives its name. The workers of a federation need not agree on this argument.
        steps: The length of the loop, in one machine's steps. The workers average after that step, so the script's
            last validation and save see the final model. A federation's run ends there. Default: unknown.
        max_gain: The most steps of one machine that a step with `split_work` counts for. It limits how far the
            learning rate rises; a lower limit takes longer, and may give a better model. Default: no limit, but
            no gain at all if several optimizers have little momentum, as in a GAN.
        divide: Whether the workers divide the micro-batches of a step with `split_work`. By default, "auto" does so,
            unless the link is too slow. With "synchronous_sgd", True gives one machine's model.
        cut_batches: Whether the workers may also cut the batches of a loop that does not accumulate. Default: False.
        already_divided: Whether the script has divided its batch by the number of processes, as for DDP.
            Default: False.
        bits: For "synchronous_sgd", the approximate bits for each weight of coded gradients: 2, 4, 8 or 32.
            Default: the gradients are not coded.
        samples: The number of this worker's rows, if its data are its own. An epoch of `split_work` is then one over
            all workers' data. With "auto", the workers share their gradients until they have found their data alike;
            `codec="identity"` leaves these unrounded. A batch then counts by its loss's denominator; see
            `quorate.set_denominator`.
        weighting: What counts equally in an average: each row ("samples", the default), or each worker ("equal"). In
            a process group, it needs `samples`.
        seed: The seed of Quorate's own random numbers, such as those of a codec. Default: 0.
        period: For "local_sgd" and "diloco", the steps between two synchronisations. A process group needs it, and
            also takes a component, such as an adaptive period. Default in a federation: 50.
        overlap: For "local_sgd", "diloco" and "streaming_sgd", the steps between sending an update and merging the
            result. Default: 0, or 1 for "streaming_sgd"; in a federation, a result is merged when it arrives.
        fragments: The number of parts of the model that are sent in turn. Default: 4 for "streaming_sgd", and 1 for
            "diloco".
        interval: For "streaming_sgd", the steps between two rounds. Default: 1.
        lookahead: For "streaming_sgd", the steps by which gradients are computed ahead of the model. 1 suits Adam, and
            the default, 0, an optimizer without momentum.
        adaptive_rate: Whether "streaming_sgd" raises the learning rate by a factor that it measures. Default: False.
        scatter: Whether each worker of "streaming_sgd" in a process group averages one shard of a fragment. That sends
            less with three or more workers. Default: False.
        outer_optimizer: For "diloco", the component that applies the averaged update, such as
            `{"name": "momentum", "lr": 0.5}`. Default: "momentum".
        merge: For "diloco", how much of a worker's progress during the overlap stays: the fraction `keep` ("blend"),
            or all of it ("keep_progress"). Default: "blend"; in a federation, "keep_progress".
        keep: With `merge="blend"`, the fraction of its own parameters that a worker keeps. Default: 0.5.
        finish_rounds: Whether "diloco" applies the updates in transit at the loop's end, instead of averaging the
            models. It needs "keep_progress". Default: False; a federation always does.
        load_balancing: Whether `quorate.split_batches` gives faster processes larger slices, as it always does with
            "auto". Only for a process group. Default: False.
        offload: Whether local steps keep their copies of the model in host memory, and not on the GPU. By default, a
            process group keeps them on the GPU, and a federation's worker decides by its free memory.
        aggregator: The component that combines the workers' updates, such as "median". Default: "mean".
        pre_aggregator: The name or table of a component that changes the updates before the aggregator, such as
            "bucketing", or a list of them. Default: none.
        collective: The component for the all-reduce of a process group. Default: "backend", that of PyTorch.
        sparse_collective: The component that sums the sparse messages of a process group. Default: "gather".
        workers: The number of workers for which a federation waits before it begins. With `samples`, give the number of
            parties. Default: 1, or 3 with `secure_aggregation=True`.
        run: The name of the only run that this worker of a federation may join: the last part of the server's --out.
        downlink: The codec of the changes that a federation's server sends. Default: the same as `codec`.
        outlier_ratio: The factor above the usual size at which a federation takes an update for that of a broken
            machine, and leaves it out. That also hits the large gradients of rare rows. Default: None, which leaves out
            only updates that are not finite, or too large to compute with.
        secure_aggregation: Whether masks let a federation's server read only sums of at least three workers.
            Default: True with `privacy`, and for three or more `workers` with `samples`; otherwise False.
        members: With `secure_aggregation`, the public keys of all workers, so that the server can't add fake ones.
        privacy: The guarantee with which the parties of a federation run DP-SGD on their pooled rows, such as
            `quorate.DifferentialPrivacy(epsilon=3, delta=1e-5)`. It needs `samples`.
        audits: The probability that a federation's auditor replays an update. It needs `auditor` and `audited`.
            Default: 0.
        auditor: The auditor's name and public key, as in `{"name": "lab", "key": KEY}`.
        tolerance: The fraction by which an update may differ from its replay, for machines that round differently.
            Default: 0.
        settings: The settings of your own program function, and those of other built-in programs, as in recipes: for
            example, the `topology` of "gossip".

    Yields:
        The `Loop`; None in a single process without a process group or a federation, where the loop runs as it is.
        That also holds for a single node over whose processes FSDP2 shards the model.

    Raises:
        QuorateError: If a setting is wrong, also in a single process; see `DistributedLoop` for other causes.

    Example:
        >>> # in a script that `torchrun --nproc-per-node 2` starts
        >>> model = nn.Linear(1, 1)
        >>> optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        >>> with quorate.distributed(model, optimizer, "local_sgd", period=8):
        ...     for step in range(24):
        ...         optimizer.zero_grad()
        ...         (model(torch.ones(1)) - 3).square().backward()
        ...         optimizer.step()
        >>> round(model(torch.ones(1)).item(), 2)
        3.0
    """
    passed = locals()
    settings |= {name: passed[name] for name in _NAMED_SETTINGS if passed[name] is not _UNSET}
    for each in _list_optimizers(optimizer):
        if each in _UNENTERED:
            _UNENTERED.pop(each).remove()
    if audited is not None:
        if federation is None:
            raise QuorateError("`audited` needs a server that draws the audits", 'federation="invitation.json"')
        settings.setdefault("steps", getattr(audited, "steps", None))
    if settings.get("privacy", ...) is None:
        del settings["privacy"]
    chosen = _read_settings(program, codec, federation, settings | {"accept": accept})
    if device not in (None, "cpu", "cuda", "auto"):
        raise QuorateError(
            f'`device` must be "cpu" or "cuda", got {device!r}', "leave it out to use the model's device"
        )
    if timeout is not None and not isinstance(timeout, Real):
        raise QuorateError(f"`timeout` must be a number of seconds, got {timeout!r}", "timeout=300")
    if accelerator is not None and not hasattr(accelerator, "save_state"):
        raise QuorateError(f"`accelerator` must be an `accelerate.Accelerator`, got {accelerator!r}", "leave it out")
    facts = ScriptFacts(accumulation, reuse_outputs, data, epochs)
    facts.require_valid()
    summary_path = find_summary_path(summary)
    objects = ScriptObjects(scheduler, sampler, scaler, accelerator)
    rehearsal = find_recording(chosen)
    if federation is None and (not is_distributed() or _is_one_sharded_node(model, timeout)):
        recording = nullcontext() if rehearsal is None else rehearsal.record_plain(model, optimizer)
        with follow_without_clock(accelerator, optimizer), recording:
            yield None
        return
    knows_torchrun = federation is None and dist.is_initialized()
    with ExitStack() as stack:
        loop: Loop
        at_end = stack.enter_context(ExitStack())  # whose calls follow the end of the loop
        if rehearsal is not None:
            worker = at_end.enter_context(rehearsal.record_worker())
            summary_path = rehearsal.summary_path
            device = "cpu"  # NCCL would need a GPU for each process
        if federation is None:
            loop = stack.enter_context(_run_in_group(model, optimizer, chosen, device, timeout, accept, facts))
        else:
            from quorate.loops.federation.worker.loop import FederatedLoop

            team, inner = stack.enter_context(_form_team(model, optimizer, device, timeout, accept))
            own = read_own_data(settings.get("samples"), chosen.weighting)
            named = {*settings, *(program if isinstance(program, Mapping) else ())}
            if own is not None and named.isdisjoint(("secure_aggregation", "privacy")):
                own = own._replace(has_default_masks=True)
            arguments = (federation, team, timeout or _TIMEOUT, objects, settings.get("offload"), audited)
            of_worker = (settings.get("run"), own, inner, settings.get("privacy"))
            loop = stack.enter_context(FederatedLoop(model, optimizer, chosen, *arguments, *of_worker, accept=accept))
        step = loop._step
        step.script.given = step.script.facts = facts
        _read_division(chosen, settings).apply(step.script.division)
        if step.script.division.is_given and federation is None:  # whose loader needs no `split_work`
            step.begin_clock()
        step.script.may_repeat_data = step.transport.party.own is None
        stack.enter_context(pool_within(step.transport.party, step.script.has_own_model))
        work = Work(loop, step, objects, chosen.steps, knows_torchrun)
        stack.enter_context(work.open())
        if rehearsal is not None:
            stack.enter_context(worker.watch(work))
        if summary_path is not None and (not dist.is_initialized() or dist.get_rank() == 0):
            given = {"name": program, **settings} if isinstance(program, str) else None
            at_end.push(partial(_summarize, summary_path, work, chosen.plan if federation is None else given))
        if accelerator is not None:
            stack.enter_context(_wrap_saving(accelerator, loop))
        try:
            yield loop
        except SystemExit as error:
            if type(error) is SystemExit and not error.code:  # the script ends as planned, as if by `break`
                stack.close()
            raise


_NAMED_SETTINGS = [name for name, each in inspect.signature(distributed).parameters.items() if each.default is _UNSET]


def _summarize(path: Path, work: Work, plan: Mapping[str, Any] | None, error_type: object, *_: object) -> None:
    """Write the summary of a loop that has ended without an error."""
    if error_type is not None:
        return
    loop = work.loop
    if plan is not None and isinstance(loop, DistributedLoop) and (chosen := loop._find_chosen_plan()):
        is_divided = "divide" in chosen and not plan.get("already_divided")
        dropped = {"batch", "as_loop", "divide"} | (set() if is_divided else {"cut_batches"})
        plan = {name: each for name, each in {**plan, **chosen}.items() if name not in dropped}
        if is_divided:
            plan["divide"] = True
    figures: dict[str, Any] = {"steps": work.processes.get_step(), "seconds": work.processes.now()}
    if work.passes is not None:
        figures |= work.passes.report.figures
        figures["script"] = {name: each for name, each in work.script.facts._asdict().items() if each is not None}
    write_summary(path, plan, work.processes.workers, figures)


def _find_device(model: nn.Module) -> torch.device:
    return next((each.device for each in unwrap_model(model).parameters()), torch.device("cpu"))


def _is_one_sharded_node(model: nn.Module, timeout: float | None) -> bool:
    """Return whether FSDP2 keeps all processes together, and no link between machines is there to be spared."""
    mesh = find_mesh(unwrap_model(model))
    if mesh is None or mesh.ndim > 1 or mesh.size() < dist.get_world_size():
        return False
    is_alone = len(list_machines(_find_device(model), timeout)) == 1
    if is_alone and dist.get_rank() == 0:
        print_event(
            f"the model is sharded over all {mesh.size()} processes of a single node, so the loop runs as it is"
        )
    return is_alone


@contextmanager
def _form_team(
    model: nn.Module, optimizer: Any, device: str | None, timeout: float | None, accept: Collection[Finding]
) -> Iterator[tuple[Team, Loop | None]]:
    """Yield the script's processes, which are one worker of a federation, and the loop of their gradients."""
    found = _find_device(model)
    if shards := require_fully_sharded(unwrap_model(model)):
        if shards != list(range(dist.get_world_size())):
            raise QuorateError(
                "the processes of one process group are one worker, but the model is sharded over only some of them",
                "start each node by itself, with `torchrun --standalone`, and call `fully_shard` without a mesh",
            )
        with join_processes(found, device or found.type, timeout) as node:
            yield Team(Replicas(node, node.device), is_sharded=True), None
    elif _count_processes() > 1:
        chosen = LoopSettings("synchronous_sgd", None, {})
        with _run_in_group(model, optimizer, chosen, device, timeout, accept) as group:
            yield Team(group._group.model.everyone, group._group), group
    else:
        yield Team(), None


def _wrap_saving(accelerator: Any, loop: Loop) -> AbstractContextManager[None]:
    return wrap_saving(accelerator, loop._save_on_any, for_model=partial(loop._save_on_any, with_state=False))


@contextmanager
def _run_in_group(
    model: nn.Module,
    optimizer: Any,
    chosen: LoopSettings,
    device: str | None,
    timeout: float | None,
    accept: Collection[Finding],
    facts: Any = None,
) -> Iterator[DistributedLoop]:
    """Run a program on the processes of the script's process group."""
    found = _find_device(model)
    began = time.monotonic()
    with ExitStack() as stack:
        node = stack.enter_context(join_processes(found, device or found.type, timeout))
        arguments = chosen.describe() | {"a fact about the script": repr(facts)}
        require_same(arguments, "call `quorate.distributed` with the same arguments on all workers", node=node)
        chosen.require_runnable(node.size)
        settings: dict[str, Any] = {"exchange": chosen.exchange, "seed": chosen.seed, "steps": chosen.steps}
        settings["bits"] = chosen.bits or None
        settings["accept"] = accept
        if chosen.own is not None:
            settings |= {"samples": chosen.own.rows, "weighting": "samples" if chosen.own.counts_rows else "equal"}
        loop = DistributedLoop(model, optimizer, chosen.program, node, max_gain=chosen.max_gain, **settings)
        loop._group.party.wants_exact = chosen.wants_exact
        loop._group.processes.count_from(began)
        stack.enter_context(loop)
        stack.callback(ACTIVE.reset, ACTIVE.set((*ACTIVE.get(), (node, loop))))
        yield loop
