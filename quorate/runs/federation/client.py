"""Runs a client of a federated recipe: loads its task and data, and connects to the server."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from quorate.core import locks
from quorate.core.devices import check_options, resolve_device
from quorate.core.errors import Forbidden, QuorateError, RecipeError, RunError
from quorate.core.log import Problem
from quorate.core.prng import Rand
from quorate.core.trees import Tree
from quorate.engines.grpc.client import FederationClient
from quorate.engines.grpc.client_runtime import ClientRuntime
from quorate.engines.grpc.protocol import ReplyHeader
from quorate.federated import InMemoryReply, Request
from quorate.federated.client import ClientTask, make_client
from quorate.federated.participants import IDENTITY, identity_fact
from quorate.federated.round_settings import least_samples
from quorate.federated.scoring import is_score
from quorate.federated.statistics import COUNTS_ROWS, is_query
from quorate.network.identity.credentials import ClientIdentity
from quorate.network.signals import run_until_signal
from quorate.privacy.secure_aggregation import VERDICTS
from quorate.runs.devices import move_training, require_mps_support, require_repeatable, require_tolerance
from quorate.runs.federation.agreement import (
    NOT_COMPARED,
    _identify_untrained_weights,
    base_model_fingerprints,
    column_fingerprints,
    fingerprints_and_limits,
    make_data_comparison,
    require_common_scale,
)
from quorate.runs.federation.auditor_keys import address_openings
from quorate.runs.federation.client_model import save_model
from quorate.runs.federation.common_task import agree_as_client, is_settled
from quorate.runs.federation.encryption_handshake import add_library
from quorate.runs.federation.exit_gate import OPEN_GATE, ExitGate, _choose_gate
from quorate.runs.federation.handshake import (
    Log,
    load_federated_training,
    log_to_stderr,
    request_limits,
    require_federated,
)
from quorate.runs.federation.home import choose_recipe_home, private_home
from quorate.runs.federation.own_results import keep_metric
from quorate.runs.federation.repeated_rounds import with_last_round
from quorate.runs.federation.run_rules import follow_run_rules, with_original_privacy
from quorate.runs.federation.server_weights import identify_evaluated_weights, receive_weights
from quorate.runs.federation.study_rows import require_same_rows
from quorate.runs.initial_parameters import InitialParameters
from quorate.runs.memory.shortage import warn_of_shortage
from quorate.runs.preparation import RemoteClient, prepare_party
from quorate.runs.privacy_ledger import with_own_budget
from quorate.runs.recipe.recipe import Recipe
from quorate.tasks.data import readable
from quorate.tasks.data.damaged import format_skipped, skipped_facts
from quorate.tasks.data.finite import first_not_finite
from quorate.training.gradient import Batch, TaskError
from quorate.training.training import Training

if TYPE_CHECKING:
    from quorate.privacy.secure_aggregation.common.vaults import ClientSecrets

Sends = Callable[[ReplyHeader], None]
COUNTS = "counts"
"""The kind under which `Sends` callbacks see the replies in which sites count their rows before training."""


def parse_part(text: str | None) -> tuple[int, int] | None:
    """Parse the text "I/N" as part I of N, counted from 0.

    Raises:
        RecipeError: if it has another form.
    """
    if text is None:
        return None
    match = re.fullmatch(r"([0-9]{1,9})/([0-9]{1,9})", text, re.ASCII)
    if match is None or int(match[1]) >= int(match[2]):
        raise RecipeError(f"`{text}` is not a part I/N with I from 0 to N - 1", "--part 0/5")
    return int(match[1]), int(match[2])


def join(
    bundle: Path,
    recipe: Recipe,
    data: Path | None = None,
    part: tuple[int, int] | None = None,
    home: Path | None = None,
    give_up: float | None = None,
    log: Log = log_to_stderr,
    *,
    device: str | None = None,
    threads: int | None = None,
) -> dict[str, float | None]:
    """Run a client until the federation's run is finished; see `run_client`.

    Args:
        bundle: path of the client's certificate bundle.
        home: the folder for the client's state; None: a folder next to the bundle.
        give_up: seconds without contact with the server after which to stop; None: never.
    """
    identity = ClientIdentity.load(bundle)
    folder = choose_recipe_home(bundle, home)
    run = partial(run_client, device=device, threads=threads)
    with _lock_client_home(folder), readable():
        return run_until_signal(run(identity, recipe, folder, data=data, part=part, give_up=give_up, log=log))


@contextmanager
def _lock_client_home(home: Path) -> Iterator[None]:
    """Lock a client's home folder, so that two processes can't overwrite each other's state.

    Raises:
        RunError: if another client uses it.
    """
    with ExitStack() as held:
        held.enter_context(private_home(home))
        try:
            held.enter_context(locks.lock_file(home / "lock", wait=False))
        except BlockingIOError as error:
            raise RunError(
                f"this client is running already: another process uses `{home}`", "end that process first"
            ) from error
        yield


async def run_client(
    identity: ClientIdentity,
    recipe: Recipe,
    home: Path,
    *,
    data: Path | None = None,
    part: tuple[int, int] | None = None,
    give_up: float | None = None,
    log: Log = log_to_stderr,
    saves_model: bool = True,
    sends: Sends = lambda reply: None,
    gate: ExitGate = OPEN_GATE,
    key_home: Path | None = None,
    device: str | None = None,
    threads: int | None = None,
) -> dict[str, float | None]:
    """Run a client until the federation's run is finished.

    Args:
        identity: the client's certificate, key and server address.
        home: a folder for the client's state, which survives a crash; no other client may use it.
        data: the folder of data sets.
        part: (i, n): train only on shard i of n by the recipe's partition; None: on all data.
        give_up: seconds without contact with the server after which to stop; None: never.
        log: callback that receives each event as a line of text.
        saves_model: whether to also save the trained model in `home`.
        sends: callback that receives each reply before it is sent; see `COUNTS`.
        gate: the filter that decides what may leave the client.
        key_home: the folder of the client's key for secure aggregation; None: `home`.
        device: where this client's model computes, as `--device`; None: on the CPU.
        threads: the number of PyTorch threads; None: 1, which gives results bit-identical to a simulation.

    Returns:
        The metrics of the final model.

    Raises:
        QuorateError: if the recipe or the data has an error, or the server rejects this client.
    """
    require_federated(recipe)
    check_options(device, threads)
    if device == "mps":
        require_mps_support(recipe)
    device, threads = resolve_device(device), threads or 1
    require_tolerance(recipe, device, threads)
    torch.set_num_threads(threads)
    if not is_settled(recipe):

        def sends_counts(reply: ReplyHeader) -> None:
            """Pass a reply of the row-counting runs to `sends`, relabelled from "train" to `COUNTS`."""
            sends(reply.model_copy(update={"what": COUNTS}) if reply.what == "train" else reply)

        # The recipe of a counting run has its noise in the task, so its own [privacy] may look unprotected.
        run_short = partial(run_client, sends=sends_counts, gate=_choose_gate(recipe, gate), key_home=key_home or home)
        recipe = await agree_as_client(run_short, recipe, identity, home, data, log, give_up, gate)
        torch.set_num_threads(threads)  # the counting has used one
    recipe = await receive_weights(recipe, identity, home, give_up, log)

    async def take_part(recipe: Recipe) -> dict[str, float | None]:
        """Load and check the task, and take part in the run."""
        recipe = with_original_privacy(recipe, home)
        if part is None:
            training, number = load_federated_training(recipe.at_one_site(), data), 0
            training.task.train.require_all()
        else:
            number, count = part
            if not 0 <= number < count:
                raise RunError(f"there is no part {number} of {count}", f"--part 0/{count} .. {count - 1}/{count}")
            training = partitioned_training(recipe, data, count)
        for warning in warn_of_shortage(recipe, recipe.workers, training, "client", device):
            log(warning)
        check_client(recipe, training, number, log)
        InitialParameters(training, home)  # the server sends the parameters of each round
        move_training(recipe, training, device, log)
        require_repeatable(recipe, training, training.shards[number])
        return await run_with_task(
            identity,
            recipe,
            home,
            training,
            number,
            give_up=give_up,
            log=log,
            saves_model=saves_model,
            data=data,
            compares=part is None,
            sends=sends,
            gate=gate,
            key_home=key_home,
            threads=threads,
        )

    return await follow_run_rules(take_part, recipe, identity, data, give_up, log)


def check_client(recipe: Recipe, training: Training, part: int, log: Log) -> None:
    """Check the recipe with a client's own samples; no result is sent to the server.

    Raises:
        SelfCheckError: if a local step differs from a plain loop's.
    """
    prepare_party(recipe, training, RemoteClient(training.shards[part]), log)


def partitioned_training(recipe: Recipe, data: Path | None, count: int) -> Training:
    """Load the task, and split its data among `count` clients with the recipe's partition."""
    return recipe.poisoned(Training(recipe.task(data), recipe.partition, count, Rand(recipe.seed)))


async def run_with_task(
    identity: ClientIdentity,
    recipe: Recipe,
    home: Path,
    training: Training,
    part: int,
    *,
    give_up: float | None = None,
    log: Log = log_to_stderr,
    computing: Callable[[], AbstractContextManager[object]] = nullcontext,
    accepted: Callable[[Mapping[str, float]], None] = lambda numbers: None,
    saves_model: bool = False,
    data: Path | None = None,
    compares: bool = False,
    sends: Sends = lambda reply: None,
    gate: ExitGate = OPEN_GATE,
    key_home: Path | None = None,
    threads: int = 1,
) -> dict[str, float | None]:
    """Run a client whose task is loaded, which several clients of a process may share; see `run_client`.

    Args:
        part: number of the client's shard.
        computing: the context in which requests are processed, such as a lock.
        accepted: callback that receives the scalar values of each update that the server has accepted.
        saves_model: whether to also save the trained model in `home`; see `run_client`.
        data: the folder of data sets, which is recorded in the model's folder.
        compares: whether the client compares its data with the server's before taking part, because it has its own.
        sends: callback that receives each reply before it is sent.
        gate: the filter that decides what may leave the client.
        key_home: the folder of the client's key for secure aggregation; None: `home`.
        threads: the number of PyTorch's threads with which requests are processed.
    """
    gate = _choose_gate(recipe, gate)
    require_common_scale(training.task, recipe)
    if training.own_code is not None:
        training.own_code.use_secret_randomness(log)
    shard = training.shards[part]
    secrets = load_client_secrets(recipe, key_home or home, identity, gate.pinned_keys)
    exchange = recipe.attacked(recipe.exchange, recipe.workers)
    participants = None if secrets is None else secrets.participant
    clients = make_client(recipe.program, training, exchange, recipe.workers, participants, recipe.study)
    clients = gate.admit(recipe, address_openings(clients, recipe, identity.number), identity.number, shard)

    folders = list[Path]()

    def enter(folder: Path) -> None:
        """Remember the folder of the client's state in this run, and point the secure aggregation secrets to it."""
        folders.append(folder)
        if secrets is not None:
            secrets.use_run_vault(folder)

    @with_last_round(clients.algorithm, log)
    def handle(memory: Tree, request: Request) -> tuple[Tree, InMemoryReply]:
        """Process one request of the server, and return the client's new state and its reply."""
        torch.set_num_threads(threads)  # of the thread that processes requests
        with computing():
            if is_query(request.kind) and not is_score(request.kind):
                site = clients.build_site(identity.number, shard, memory)
                require_same_rows(folders[-1], site, not clients.trains or bool(recipe.study.describe))
            next_memory, reply = gate.release_reply(ClientTask(identity.number, memory, request, shard), charged)
            if request.kind == VERDICTS:
                count = reply.numbers[VERDICTS]
                log(f"round {request.round + 1}: as the key holder, this client has answered {count:.0f} checks so far")
            if saves_model and request.kind == "evaluate":
                try:
                    where = save_model(
                        folders[-1], recipe, clients, identity.number, data, memory, request, gate._has_rules
                    )
                    log(f"the trained model is in {where}; `quorate export` and `quorate predict` take this folder")
                except (QuorateError, OSError) as error:
                    log(Problem(f"the trained model can't be saved: {error}"))
            return next_memory, keep_metric(reply, clients, log)

    if recipe.task_properties.reads_table or recipe.task_properties.reads_images:
        for note in training.task.notes:
            log(note)  # such as files or rows that were left out, the class that is the event, or ids that repeat
    for each in format_skipped(skipped_facts(training.task).get("skipped", {})):
        log(f"left out: {each}")
    samples = clients.samples(identity.number, shard)
    known, compare = make_data_comparison(training.task, shard, recipe) if compares else NOT_COMPARED
    problem = _too_few_samples_error(samples, recipe) or _non_finite_sample_error(training, shard)
    facts = {
        "samples": float(samples),
        **fingerprints_and_limits(recipe),
        **column_fingerprints(training.task),
        **known,
        **base_model_fingerprints(training.base_model),
        **_identify_untrained_weights(training),
        **identify_evaluated_weights(recipe),
    }
    if gate._counts_rows and clients.schema is not None:
        facts[COUNTS_ROWS] = 1.0
    if not clients.trains:  # minus the complete rows, it would count the few that have missing values
        del facts["samples"]
    limits = request_limits(clients)
    runtime = ClientRuntime(
        handle, limits, recipe.rules, facts, problem, enter, accepted, compare, sends, gate.release_error
    )
    if secrets is not None:
        facts[IDENTITY] = identity_fact(secrets.signer.public)
        log(f"this client's public key is {secrets.signer.public.hex()}; `members` in [privacy] may list it")
    runtime = add_library(runtime, recipe, clients, log)
    with with_own_budget(exchange, recipe, identity.number, home, gate.note_noise) as accounted:
        charged = clients if accounted is exchange else replace(clients, uplink=accounted)
        return await FederationClient(identity, runtime, home, recipe.federation, log).run(give_up)


def load_client_secrets(
    recipe: Recipe, home: Path, identity: ClientIdentity | None = None, pinned: frozenset[bytes] | None = None
) -> ClientSecrets | None:
    """Return a client's identity and vaults for secure aggregation; None if the recipe has none.

    Args:
        identity: the client's certificate, which signs its public key when that has changed.
        pinned: the only public keys that other clients may have; None: any.
    """
    if not recipe.privacy.secure_aggregation:
        return None
    from quorate.privacy.secure_aggregation.common.vaults import ClientSecrets

    return ClientSecrets(home, recipe.workers, recipe.privacy, identity, pinned)


def _too_few_samples_error(samples: int, recipe: Recipe) -> QuorateError | None:
    """Return an error if a client has too few samples to send updates safely; None if it has enough."""
    least = least_samples(recipe.program.keywords.get("require"))
    if samples >= least:
        return None
    return Forbidden(
        f"this client needs at least {least:g} samples to train on, but has {samples}: an update from fewer may reveal"
        " them",
        "lower `require = {samples = ...}` in [program] of all recipes, if that is acceptable",
    )._declare_public(
        f"this client needs at least {least:g} samples to train on, but has fewer",
        remedy="lower `require = {samples = ...}` in [program] of all recipes, if that is acceptable",
    )


def _non_finite_sample_error(training: Training, shard: Tensor) -> QuorateError | None:
    """Return the error that a sample with NaN or infinity causes; None if there is none, or the model tolerates it."""
    data = training.gradient.data
    if training.own_code is not None or not data.in_memory or first_not_finite(tuple(data._list_tensors())) is None:
        return None
    found = first_not_finite((data.x[shard], data.y[shard]))
    if found is not None:
        sample = shard[[found[0], found[0]]]  # twice: batch normalisation needs two
        try:
            with training.gradient.isolate(training.initial()):
                training.gradient(training.initial(), Batch(sample, 2, ("not finite",), training.rand))
        except TaskError as error:
            return error
    return None
