"""The roles in serving a language model: alone, or as a leader that holds the texts and workers that hold blocks."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from quorate.core.errors import DataError, RecipeError
from quorate.runs import run_folder
from quorate.serving.endpoint.roles import Running
from quorate.serving.generation.batches import Batches
from quorate.serving.language import model
from quorate.serving.language.completions import Completions
from quorate.serving.placement import plan
from quorate.serving.placement.plan import Placement
from quorate.serving.tiers.latencies import Latencies
from quorate.tasks.language.generation import Computer, OneMachine
from quorate.tasks.language.model import LanguageModel
from quorate.tasks.language.rows import Held

if TYPE_CHECKING:
    from quorate.serving.generation.chain import Stage  # beside modules that need gRPC
    from quorate.serving.start import Asked


@contextmanager
def running(asked: Asked) -> Iterator[Running]:
    """Serve a language model in the requested role (alone, leader or worker) while the context lasts."""
    if asked.role is None:
        whole = model.load(asked.run, asked.client)
        digest = run_folder.sha256(*whole.state_dict().values())
        whole.set_precision(asked.precision).to(asked.device)
        with _open_completions(asked, whole, OneMachine(whole)) as completions:
            yield _build_running(asked, "server", digest, completions)
    elif asked.role == "leader":
        with _serve_as_leader(asked) as found:
            yield found
    elif asked.role == "worker":
        with _serve_as_worker(asked) as found:
            yield found
    else:
        raise RecipeError(
            f"--as {asked.role} is not for language models", "--as leader, and --as worker on the other machines"
        )


@contextmanager
def _open_completions(asked: Asked, whole: LanguageModel, computer: Computer) -> Iterator[Completions]:
    """Yield a `Completions` service with its own batcher, which is closed when the context exits."""
    for note in whole.generation_notes:
        asked.log(note)
    batches = Batches(whole, computer, asked.settings.samples)
    try:
        yield Completions(whole, asked.run.resolve().name, asked.settings.queue, batches)
    finally:
        batches.close()


def _build_running(asked: Asked, role: str, digest: str, completions: Completions, **more: Any) -> Running:
    """Build the `Running` state of a language model server from its `Completions`."""
    from quorate.serving.language.endpoint import completions_api  # imports the HTTP server

    api = completions_api(completions)
    return Running(role, asked.run, digest, completions.latencies, completions.waiting, api=api, **more)


@contextmanager
def _serve_as_leader(asked: Asked) -> Iterator[Running]:
    """Serve as the leader, which answers requests and has workers compute blocks as `placement.json` says."""
    from quorate.network.addresses import format_address, parse_address
    from quorate.network.identity.credentials import ServerIdentity
    from quorate.serving.generation.chain import Chain
    from quorate.serving.generation.port import LeaderPort

    assert asked.identity is not None
    own = ServerIdentity.load(asked.identity)
    host, given_port = parse_address(asked.listen or f"0.0.0.0:{own.registry.port}", own.registry.port, min_port=0)
    placement = plan.read(asked.run)
    name, held = placement.tiers[0].name, blocks_by_machine(placement)
    part = model.load_part(asked.run, Held(frozenset(held[name]), ends=True))
    model.require_divisible(asked.run, part)
    if part.blocks != len(placement.units):
        raise DataError(
            f"`{asked.run / plan.FILE}` lists different units than the model has", "make it again: quorate place"
        )
    part.set_precision(asked.precision).to(asked.device)
    chain, digest = Chain(part, name, build_stages(placement), asked.timeout, asked.log), model.digest(asked.run)
    port = LeaderPort(chain, held, digest, part.width, own, asked.timeout)
    with (
        port.listening(format_address(host, given_port)) as taken,
        _open_completions(asked, part, chain) as completions,
    ):
        more: dict[str, Any] = {"address": format_address(host, taken), "machines": chain.state}
        try:
            yield _build_running(asked, "leader", digest, completions, **more)
        finally:
            chain.close()


@contextmanager
def _serve_as_worker(asked: Asked) -> Iterator[Running]:
    """Compute blocks for a leader, until it is stopped."""
    from quorate.network.identity.credentials import ClientIdentity
    from quorate.serving.generation.worker import Worker

    assert asked.invitation is not None
    digest = model.digest(asked.run)

    def load(held: Held) -> LanguageModel:
        """Load the blocks that the leader assigns."""
        return model.load_part(asked.run, held).set_precision(asked.precision).to(asked.device)

    worker = Worker(ClientIdentity.load(asked.invitation), digest, load, asked.log)
    try:
        yield Running("worker", asked.run, digest, Latencies(), lambda: 0, wait=worker.run)
    finally:
        worker.close()


def blocks_by_machine(placement: Placement) -> Mapping[str, list[int]]:
    """Return the numbers of the blocks that each machine holds, as the primary or as a spare."""
    numbers = {unit: number for number, unit in enumerate(placement.units)}
    return {tier.name: sorted(numbers[unit] for unit in (*tier.units, *tier.spares)) for tier in placement.tiers}


def build_stages(placement: Placement) -> list[Stage]:
    """Return a placement's stages in the model's order, each with its primary machine and its spares."""
    from quorate.serving.generation.chain import Stage

    found, begin = list[Stage](), 0
    for tier in placement.tiers:
        if tier.units:
            spares = [each.name for each in placement.tiers if set(tier.units) <= set(each.spares)]
            found.append(Stage(begin, begin + len(tier.units), [tier.name, *spares]))
            begin += len(tier.units)
    return found
