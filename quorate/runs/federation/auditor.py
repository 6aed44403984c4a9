"""Runs an auditor of a federated recipe: it holds copies of the clients' data and connects to the server."""

from __future__ import annotations

import json
import tomllib
from collections.abc import Mapping, Sequence
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

import torch
from pydantic import BaseModel, ConfigDict, Field, ValidationError

from quorate.core.errors import DataError, Forbidden, RecipeError
from quorate.core.files import parse_toml, quote_path, read_text
from quorate.core.keys import Unsealer
from quorate.core.log import Problem
from quorate.core.prng import Rand
from quorate.engines.grpc.auditor_client import AuditorClient, AuditorRuntime
from quorate.engines.grpc.auditor_protocol import AuditorHello
from quorate.engines.grpc.protocol import RULES, format_rules, make_hello
from quorate.federated import Reply, Request
from quorate.federated.auditing.upload_auditor import UploadAuditor
from quorate.federated.client import make_client
from quorate.network.identity.credentials import ClientIdentity
from quorate.runs.federation.agreement import (
    _identify_untrained_weights,
    base_model_fingerprints,
    fingerprints,
)
from quorate.runs.federation.auditor_keys import address_openings, has_auditors, list_auditors, load_auditor_key
from quorate.runs.federation.client import parse_part
from quorate.runs.federation.common_task import agreed_task_settings, is_settled
from quorate.runs.federation.handshake import (
    Log,
    load_federated_training,
    log_to_stderr,
    reply_limits,
    request_limits,
    require_federated,
)
from quorate.runs.federation.run_rules import follow_run_rules
from quorate.runs.federation.server_weights import receive_weights
from quorate.runs.recipe.recipe import Recipe
from quorate.training.training import Training

_EXAMPLE = 'for each client: [[client]], with number = 0, key = "its public key" and data = "its folder"'


class AuditedClient(BaseModel):
    """One entry of an auditor's client list: a client's number, public key and copy of its data.

    Args:
        number: The client's number in the federation.
        key: The client's public key, as `quorate federation key` prints it.
        data: The folder with the copy of its data; None for a task that needs none.
        part: For trials, the part I/N of the data that the client trains on.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    number: int = Field(ge=0, strict=True)
    key: str = Field(pattern="^[0-9a-f]{64}$")
    data: Path | None = None
    part: str | None = None


def read_clients(path: Path) -> list[AuditedClient]:
    """Read an auditor's list of clients; folders are relative to that of the file.

    Raises:
        QuorateError: if the file is missing or invalid.
    """
    try:
        whole = parse_toml(read_text(path))
    except FileNotFoundError as error:
        raise DataError(f"there is no file `{path}`", f"write {_EXAMPLE}") from error
    except tomllib.TOMLDecodeError as error:
        raise DataError(f"`{path}` is not valid TOML: {error}") from error
    if whole.keys() != {"client"} or not isinstance(whole["client"], list):
        raise DataError(f"`{path}` must contain only [[client]] tables", f"write {_EXAMPLE}")
    clients = []
    for place, table in enumerate(whole["client"], 1):
        try:
            client = AuditedClient.model_validate(table)
        except ValidationError as error:
            first = error.errors()[0]
            key = ".".join(map(str, first["loc"]))
            raise DataError(f"`{path}`, [[client]] {place}, `{key}`: {first['msg']}", f"write {_EXAMPLE}") from error
        parse_part(client.part)
        folder = None if client.data is None else path.parent / client.data
        if folder is not None and not folder.is_dir():
            raise DataError(f"`{path}`: the data path of client {client.number}, `{folder}`, is not a folder")
        clients.append(client.model_copy(update={"data": folder}))
    return clients


async def run_auditor(
    identity: ClientIdentity,
    recipe: Recipe,
    home: Path,
    clients: Sequence[AuditedClient],
    *,
    give_up: float | None = None,
    log: Log = log_to_stderr,
) -> None:
    """Run an auditor until the federation's run is finished.

    Args:
        identity: The auditor's certificate.
        home: The folder with the auditor's private key.
        clients: The clients that the recipe assigns to this auditor.
        give_up: The seconds without contact with the server after which to stop; None: never.
        log: A callback that receives each event as a line of text; only this log says why an upload is not confirmed.

    Raises:
        QuorateError: if the recipe does not fit the auditor or its clients, or the server rejects the auditor.
    """
    require_federated(recipe)
    torch.set_num_threads(1)
    key = load_auditor_key(home)
    _require_listed_auditor(recipe, identity.name, key, home, clients)
    recipe = await receive_weights(recipe, identity, home, give_up, log)
    audit = partial(_audit, identity, key, clients, give_up, log)
    await follow_run_rules(audit, recipe, identity, clients[0].data, give_up, log)


async def _audit(
    identity: ClientIdentity,
    key: Unsealer,
    clients: Sequence[AuditedClient],
    give_up: float | None,
    log: Log,
    recipe: Recipe,
) -> None:
    """Load the clients' data, and audit their uploads until the run is finished."""

    @lru_cache(maxsize=1)
    def load_with(settled: str) -> AuditorRuntime:
        """Load the runtime with the task settings that the server sent as JSON.

        Settings that the server may not change are rejected.
        """
        whole = recipe.with_task(json.loads(settled))
        if others := sorted(
            json.loads(settled).keys() - agreed_task_settings(whole).keys()
        ):  # such as other files, or code
            raise Forbidden(f"the server has changed `{others[0][:40]}` of [task]")
        return _load_runtime(whole, key, clients, log)

    def load(settled: Mapping[str, Any]) -> AuditorRuntime:
        """Return the auditor's runtime for the task settings that the server has agreed with the clients."""
        return load_with("{}" if is_settled(recipe) else json.dumps(settled))

    if is_settled(recipe):
        load({})  # so that an error in the data shows before the server is there
    await AuditorClient(identity, load, recipe.federation, log).run(give_up)


def _require_listed_auditor(
    recipe: Recipe, name: str, key: Unsealer, home: Path, clients: Sequence[AuditedClient]
) -> None:
    """Reject a recipe that does not list this auditor with its public key and exactly its clients."""
    if not has_auditors(recipe):
        raise RecipeError(
            "the recipe does not enable audits of masked updates",
            "`audits = 1` in [program], and `secure_aggregation` and `auditors` in [privacy]",
        )
    own = {client: each for client, each in enumerate(list_auditors(recipe)) if each.name.casefold() == name.casefold()}
    entry = f'{{name = "{name}", key = "{key.public.hex()}"}}'
    if not own:
        raise RecipeError(f"`auditors` in [privacy] does not name `{name}`", f"add {entry}, with its `clients`")
    if any(each.key != key.public.hex() for each in own.values()):
        raise RecipeError(
            f"the key of `{name}` in `auditors` in [privacy] differs from the key in {quote_path(home)}",
            f"name the right folder with --home, or write {entry} in everybody's recipe",
        )
    if (listed := sorted(each.number for each in clients)) != list(own):
        raise RecipeError(
            f"the recipe assigns the clients {list(own)} to `{name}`, but the auditor's client list has {listed}",
            f"write {_EXAMPLE}",
        )


def _load_runtime(recipe: Recipe, key: Unsealer, clients: Sequence[AuditedClient], log: Log) -> AuditorRuntime:
    """Load the task with each audited client's data, and build the runtime that checks their uploads."""
    trainings: dict[tuple[Path | None, int | None], Training] = {}
    auditors = {}
    for client in clients:
        part, parts = parse_part(client.part) or (0, None)
        if (client.data, parts) not in trainings:
            trainings[client.data, parts] = _load_training(recipe, client.data, parts)
        training = trainings[client.data, parts]
        function = make_client(recipe.program, training, recipe.exchange, recipe.workers)
        function = address_openings(function, recipe, client.number)
        auditors[client.number] = UploadAuditor(function, training.shards[part], bytes.fromhex(client.key), key)

    def confirm(reply: Reply, request: Request, transcript: bytes) -> bool:
        """Recompute a client's upload, log the verdict, and return whether the upload is genuine."""
        forgery = auditors[reply.client].find_forgery(reply, request, transcript)
        subject = f"round {reply.round + 1}, client {reply.client}"
        log(f"{subject}: confirmed" if forgery is None else Problem(f"{subject}: not confirmed: {forgery}"))
        return forgery is None

    facts = fingerprints(recipe) | base_model_fingerprints(training.base_model)
    facts |= _identify_untrained_weights(training)
    return AuditorRuntime(
        make_hello(facts, {RULES: format_rules(recipe.rules)}),
        AuditorHello(
            tolerance=recipe.program.keywords.get("tolerance", 0.0),
            identities={client.number: client.key for client in clients},
        ),
        request_limits(function)("train"),
        reply_limits(function)("train"),
        confirm,
    )


def _load_training(recipe: Recipe, data: Path | None, parts: int | None) -> Training:
    """Load the task as a client does: with all of a folder's data, or partitioned by the recipe."""
    if parts is not None:
        return Training(recipe.task(data), recipe.partition, parts, Rand(recipe.seed))
    training = load_federated_training(recipe.at_one_site(), data)
    training.task.train.require_all()
    return training
