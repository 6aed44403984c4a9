"""The roles in serving a run's model: alone, or as one of the tiers that divide it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor

from quorate.core.precision import HALF_DTYPES, use_precision
from quorate.runs import final_model, run_folder
from quorate.runs.final_model import Final
from quorate.serving.endpoint.cut import resolve_cut
from quorate.serving.endpoint.service import Service
from quorate.serving.tiers.activation_codec import ActivationCodec
from quorate.serving.tiers.answer import Answer
from quorate.serving.tiers.batching import BatchSettings
from quorate.serving.tiers.latencies import Latencies, ServingStatistics
from quorate.serving.tiers.tier import NextTier, Tier
from quorate.tasks import logits
from quorate.training.gradient import apply
from quorate.training.metrics.joined_outputs import on_cpu
from quorate.training.splitting.inference_units import InferenceUnits

if TYPE_CHECKING:
    from quorate.serving.endpoint.http_endpoint import Api
    from quorate.serving.tiers.link import Link, LinkState  # need gRPC

Log = Callable[[str], None]
_UNDER_WAY = 4  # batches that a tier computes at a time, as it waits for the next one


class NextSettings(NamedTuple):
    """Settings for how a tier connects to the next tier, and which part of the model it hands over.

    Args:
        invitation: the bundle of `quorate federation invite`.
        cut: the first unit of the next tier; None: by the run's placement.
        codec: codec for the activations; None uses the placement's, if it has one.
        timeout: seconds after which this tier computes the rest itself.
        fastest: use the next tier only while that is faster than this one alone.
    """

    invitation: Path
    cut: str | None = None
    codec: str | None = None
    timeout: float = 1.0
    fastest: bool = False


class Running(NamedTuple):
    """A model that is being served.

    Args:
        service: the prediction service; None for a tier that takes requests from other tiers only.
        address: where it listens for other tiers; None if it does not.
        model: SHA-256 of the parameters.
        link: the connection to the next tier, if there is one.
        api: the model's HTTP routes; None: POST /predict.
        machines: returns the state of other machines that compute a part.
        wait: runs the serving loop until the end; None if other threads do the work.
    """

    role: str
    run: Path
    model: str
    latencies: Latencies
    waiting: Callable[[], int]
    service: Service | None = None
    address: str | None = None
    link: Link | None = None
    api: Api | None = None
    machines: Callable[[], Mapping[str, Any]] | None = None
    wait: Callable[[], object] | None = None

    @property
    def statistics(self) -> ServingStatistics:
        """The statistics of the requests that were answered since the start."""
        return self.latencies.statistics()

    @property
    def link_state(self) -> LinkState | None:
        """The state of the link to the next tier; None if there is none."""
        return None if self.link is None else self.link.state

    def health(self) -> Mapping[str, Any]:
        """Return the answer to GET /health."""
        state = self.link_state
        own: dict[str, Any] = {"status": "ok", "role": self.role, "run": str(self.run), "model": self.model}
        own |= {} if self.machines is None else {"machines": self.machines()}
        return own if state is None else own | {"next": state._asdict()}

    def metrics(self) -> Mapping[str, Any]:
        """Return the answer to GET /metrics."""
        state = self.link_state
        own = self.statistics.to_json() | {"waiting": self.waiting()}
        return own if state is None else own | {"next": state._asdict()}


def _model_digest(final: Final) -> str:
    """Return the SHA-256 of the model's `state_dict` values."""
    return run_folder.sha256(*final.module.state_dict().values())


@contextmanager
def serve_whole_model(
    run: Path,
    data: Path | None,
    client: int | None,
    settings: BatchSettings,
    device: str = "cpu",
    precision: str = "float32",
) -> Iterator[Running]:
    """Serve the whole model; see `final_model.load` for the arguments and errors."""
    final = final_model.load_for_inputs(run, data, client)
    digest = _model_digest(final)
    final.module.to(device)

    def compute(x: Tensor) -> Answer:
        """Run the whole model on a batch without gradients, and return the logits as the server's answer."""
        with torch.no_grad(), use_precision(precision, torch.device(device)):
            output = logits(apply(final.module, x.to(device)))
        return Answer(on_cpu(output, HALF_DTYPES.get(precision)), ("server",) * len(x))

    service = Service(final, compute, settings)
    try:
        yield Running("server", run, digest, service.latencies, service.waiting, service)
    finally:
        service.close()


@contextmanager
def _open_tier(name: str, final: Final, following: NextSettings | None, log: Log) -> Iterator[Tier]:
    """Yield a tier that is connected to the next one, if there is one."""
    units = InferenceUnits(final.module, final.task)
    if following is None:
        yield Tier(name, units)
        return
    from quorate.network.identity.credentials import ClientIdentity
    from quorate.serving.tiers.link import Link
    from quorate.serving.tiers.protocol import activation_limit

    cut = resolve_cut(final.run, units, name, following.cut, following.codec)
    codec, identity = ActivationCodec(cut.codec, _run_seed(final)), ClientIdentity.load(following.invitation)
    if cut.first == len(units.names):
        log("the placement leaves nothing to the next tier: this one computes everything")
        yield Tier(name, units, exits=cut.exits)
        return
    link = Link(identity, _model_digest(final), following.timeout, log, limit=activation_limit(units))
    try:
        link.open()
        yield Tier(name, units, NextTier(link, cut.first, codec, following.fastest), cut.exits, log)
    finally:
        link.close()


def _run_seed(final: Final) -> int:
    """Read the seed of the run that trained this model from its run folder."""
    return int(run_folder.read(final.run)["seed"])


@contextmanager
def serve_device_tier(
    run: Path, data: Path | None, following: NextSettings, settings: BatchSettings, log: Log = lambda text: None
) -> Iterator[Running]:
    """Serve a model as the device tier, which computes the first units and sends the rest to the next tier.

    Raises:
        QuorateError: if the model can't be loaded or cut, or the next tier refuses this one.
    """
    final = final_model.load_for_inputs(run, data)
    with _open_tier("device", final, following, log) as tier:
        service = Service(final, lambda x: tier.compute(x, 0, len(x)), settings._replace(workers=_UNDER_WAY))
        try:
            yield Running(
                "device",
                run,
                _model_digest(final),
                service.latencies,
                service.waiting,
                service,
                link=_next_tier_link(tier),
            )
        finally:
            service.close()


@contextmanager
def serve_upper_tier(
    run: Path,
    data: Path | None,
    role: str,
    identity: Path,
    listen: str | None,
    settings: BatchSettings,
    following: NextSettings | None = None,
    log: Log = lambda text: None,
) -> Iterator[Running]:
    """Serve as an edge or cloud tier, which computes units for earlier tiers that connect as federation clients.

    Args:
        role: "edge" or "cloud".
        identity: the folder of `quorate federation init`.
        listen: HOST:PORT; None: the federation's port, on all networks.

    Raises:
        QuorateError: if the model can't be loaded or cut, or the server can't listen.
    """
    from quorate.network.addresses import format_address, parse_address
    from quorate.network.identity.credentials import ServerIdentity
    from quorate.serving.tiers.port import TierPort

    own = ServerIdentity.load(identity)
    host, given_port = parse_address(listen or f"0.0.0.0:{own.registry.port}", own.registry.port, min_port=0)
    final, latencies = final_model.load_for_inputs(run, data), Latencies()
    with _open_tier(role, final, following, log) as tier:
        settings = settings._replace(workers=1 if tier.following is None else _UNDER_WAY)
        port = TierPort(tier, _model_digest(final), _run_seed(final), own, latencies, settings)
        with port.listening(format_address(host, given_port)) as taken:
            address = format_address(host, taken)
            waiting, link = port.batcher.waiting, _next_tier_link(tier)
            yield Running(role, run, _model_digest(final), latencies, waiting, address=address, link=link)


def _next_tier_link(tier: Tier) -> Link | None:
    return None if tier.following is None else tier.following.link
