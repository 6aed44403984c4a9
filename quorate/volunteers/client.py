"""A volunteer's machine: it joins with HOST:PORT/CODE, downloads what it lacks, and trains until the run ends.

It opens two connections, each a separate client, that share one copy of the task. While one of them receives or sends,
the other computes, so that the processor never waits for the link.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import torch

from quorate.core import locks, units
from quorate.core.errors import DataError, RecipeError, RunError
from quorate.core.files import private_folder, write_atomically
from quorate.core.log import Problem
from quorate.core.version import VERSION
from quorate.engines.grpc.connection import ClientRejected, OtherRules
from quorate.engines.grpc.protocol import PROTOCOL as TRAINING_PROTOCOL
from quorate.network.addresses import format_address
from quorate.network.identity import x509
from quorate.network.identity.credentials import ClientIdentity
from quorate.network.signals import run_until_signal
from quorate.runs.federation.client import check_client, partitioned_training, run_with_task
from quorate.runs.federation.handshake import Log, log_to_stderr, require_federated
from quorate.runs.federation.run_rules import RELOADING
from quorate.runs.recipe import recipe as recipes
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.recipe.untrusted_recipe import require_harmless
from quorate.training.training import Training
from quorate.volunteers import messages, shared_files
from quorate.volunteers.address import JoinAddress
from quorate.volunteers.enrolment_client import EnrolmentClient

_REPORT_SECONDS = 30.0  # between two lines on the contribution, and on a download


@dataclass(frozen=True)
class VolunteerSettings:
    """The settings that a volunteer chooses.

    Args:
        home: folder for keys, data and state; the next `join` with it continues as the same volunteer.
        name: the volunteer's name in the public table; "" lets the server choose one.
        recipe: the volunteer's own copy of the recipe, which may name code; None: the server's, which may not.
        data: the volunteer's own copy of the data; None: it is downloaded.
        disk: maximum bytes of data that may be downloaded.
        threads: number of threads for computing.
        connections: 1 or 2; one needs less memory, and waits while it receives and sends.
    """

    home: Path
    name: str = ""
    recipe: Path | None = None
    data: Path | None = None
    disk: int = 2 * 10**9
    threads: int = 1
    connections: int = messages.MAX_CONNECTIONS


@dataclass
class Contribution:
    """The samples and updates that the server has accepted from a volunteer, and the time that it spent computing.

    Args:
        samples: accepted samples since the volunteer first joined.
        updates: accepted updates since this process started.
        computed: seconds spent computing since this process started.
        began: when it began to compute, in seconds of `time.monotonic`; None before that.
        ended: when it last ended computing.
    """

    samples: float = 0.0
    updates: int = 0
    computed: float = 0.0
    began: float | None = None
    ended: float = 0.0

    @contextmanager
    def computing(self) -> Iterator[None]:
        """Count the time spent in this context as computing time."""
        start = time.monotonic()
        self.began = start if self.began is None else self.began
        try:
            yield
        finally:
            self.ended = time.monotonic()
            self.computed += self.ended - start

    def __str__(self) -> str:
        """Describe the number of contributed samples and, if known, the fraction of time spent computing."""
        samples = f"{self.samples:,.0f} samples"
        if self.began is None or not self.updates:
            return samples
        return f"{samples}, computing {self.computed / (self.ended - self.began):.0%} of the time"


def join(
    address: JoinAddress, settings: VolunteerSettings, contribution: Contribution, log: Log = log_to_stderr
) -> dict[str, float | None]:
    """Join a federation as a volunteer, train until the run is finished, and return the final model's metrics.

    Args:
        contribution: record that is updated with each accepted update, so that it is known after an interruption too.
        log: callback that receives each event as a line of text.

    Raises:
        QuorateError: if the server can't be reached or is another one, its recipe or data are not acceptable, or it has
            no place.
        KeyboardInterrupt: after a signal.
    """
    enrolment = EnrolmentClient(address)
    offer = enrolment.get("/offer.json", messages.Offer)
    _require_version(offer)
    home = settings.home / x509.fingerprint(enrolment.authority)[:16]
    try:
        home.mkdir(parents=True, exist_ok=True, mode=0o700)
    except OSError as error:
        raise DataError(f"can't write to `{home}`: {error.strerror}", "another --home FOLDER") from error
    with _lock_home(home), private_folder(home):
        recipe = _load_recipe(offer, settings, home)
        log(
            f"joining `{offer.name}` at {address.host}: task `{recipe.tables['task']['name']}`,"
            f" {_describe_threads(settings)}"
        )
        log("only model updates are sent; Ctrl-C leaves, and the same command continues")
        data = _prepare_data(enrolment, offer, settings, home, log)
        torch.set_num_threads(settings.threads)
        training = partitioned_training(recipe, data, recipe.workers)
        check_client(recipe, training, 0, log)
        server = format_address(address.host, offer.port)
        rejected = 0  # times in a row, without an accepted update
        while True:
            identities = _load_or_enrol_identities(enrolment, settings, home, server, contribution, log)
            before = contribution.updates
            try:
                training_run = _train(identities, recipe, training, home, settings.threads, contribution, log)
                return run_until_signal(training_run)
            except OtherRules as error:
                if recipe.run_rules is not None:
                    raise
                log(RELOADING)
                recipe = replace(recipe, run_rules=error.rules)
                training = partitioned_training(recipe, data, recipe.workers)
            except ClientRejected:
                rejected = 1 if contribution.updates > before else rejected + 1
                if rejected > 1 or all(_query_certificate(enrolment, identity.cert).valid for identity in identities):
                    raise  # otherwise its client numbers were reassigned while it was away, so it enrols again


def _require_version(offer: messages.Offer) -> None:
    """Raise `RunError` unless the server's enrolment and training protocol versions equal this client's."""
    if (offer.protocol, offer.training_protocol) != (messages.PROTOCOL, TRAINING_PROTOCOL):
        raise RunError(
            f"the server uses a different protocol: it runs quorate {offer.quorate[:40]}, and this is {VERSION}",
            f"in a clone of quorate {offer.quorate[:40]}, type: pip install '.[federation]'",
        )


@contextmanager
def _lock_home(home: Path) -> Iterator[None]:
    """Lock a volunteer's folder within this context; raise if another process is using it."""
    with ExitStack() as held:
        try:
            held.enter_context(locks.lock_file(home / "lock", wait=False))
        except BlockingIOError as error:
            raise RunError(
                "this volunteer is training already, in another process", "another --home FOLDER for a second volunteer"
            ) from error
        yield


def _load_recipe(offer: messages.Offer, settings: VolunteerSettings, home: Path) -> Recipe:
    """Return the volunteer's own recipe if it has one; otherwise the server's, after checking that it is harmless."""
    if settings.recipe is not None:
        recipe = recipes.load(settings.recipe)
    else:
        require_harmless(offer.recipe)
        beside = home / "recipe"  # an empty folder: the recipe comes without files
        beside.mkdir(exist_ok=True)
        try:
            recipe = recipes.parse(offer.recipe, offer.name, beside)
        except RecipeError as error:
            if offer.quorate == VERSION:
                raise
            raise RunError(
                f"quorate {VERSION} can't read the recipe of the server's {offer.quorate[:40]}: {error.problem}",
                f"in a clone of quorate {offer.quorate[:40]}, type: pip install '.[federation]'",
            ) from error
    require_federated(recipe)
    return recipe


def _prepare_data(
    enrolment: EnrolmentClient, offer: messages.Offer, settings: VolunteerSettings, home: Path, log: Log
) -> Path | None:
    """Return the folder with the task's data, after verifying a local copy or downloading the missing files."""
    for file in offer.files:
        shared_files.require_inside(file)
    if settings.data is not None:
        shared_files.require_equal(settings.data, offer.files)
        return settings.data
    if not offer.files:
        return None
    if not offer.shared:
        names = ", ".join(f"`{file.path}`" for file in offer.files)
        raise RunError(f"the server does not send the data of this run: {names}", "--data FOLDER with these files")
    data = home / "data"
    data.mkdir(exist_ok=True)
    lacking = shared_files.missing(data, offer.files)
    shared_files.require_space(data, lacking, settings.disk)
    if lacking:
        log(f"downloading {units.size(sum(file.bytes for file in lacking))} of data to {data}")
    for file in lacking:
        shared_files.download(data, file, partial(enrolment.read_file, progress=_make_progress_logger(file, log)))
    return data


def _make_progress_logger(file: messages.DataFile, log: Log) -> Callable[[int], None]:
    """Return a function that logs the progress of a download from time to time."""
    last = time.monotonic()

    def report(there: int) -> None:
        """Log the number of bytes downloaded so far, unless the last report was too recent."""
        nonlocal last
        if time.monotonic() - last >= _REPORT_SECONDS:
            last = time.monotonic()
            log(f"`{file.path}`: {units.size(there)} of {units.size(file.bytes)}")

    return report


def _load_or_enrol_identities(
    enrolment: EnrolmentClient,
    settings: VolunteerSettings,
    home: Path,
    server: str,
    contribution: Contribution,
    log: Log,
) -> list[ClientIdentity]:
    """Return one identity per connection; enrol first if the volunteer is new, or has lost its client numbers.

    Args:
        server: HOST:PORT for training.
    """
    valid, lost = dict[Path, ClientIdentity](), dict[Path, ClientIdentity]()
    contribution.samples = 0.0
    bundles = [home / f"connection-{number}.json" for number in range(settings.connections)]
    for bundle in filter(Path.exists, bundles):
        with suppress(DataError):  # damaged or expired: another one is made
            identity = ClientIdentity.load(bundle)
            known = _query_certificate(enrolment, identity.cert)
            contribution.samples += known.samples
            (valid if known.valid else lost)[bundle] = replace(identity, addresses=(server,), bundle=None)
    if valid:
        log(f"welcome back, `{_saved_name(home)}`: {contribution} so far")
    if valid and not lost:
        return list(valid.values())
    lacking = [bundle for bundle in bundles if bundle not in valid]
    pairs = [x509.request(lost[bundle].key if bundle in lost else None) for bundle in lacking]
    wanted = messages.Enrolment(
        name=settings.name or _saved_name(home),
        requests=[pair.certificate.decode() for pair in pairs],
        certificates=[identity.cert.decode() for identity in (valid | lost).values()],
    )
    try:
        enrolled = enrolment.post("/enrol", wanted, messages.Enrolled)
    except RunError:
        if valid:  # one connection is enough
            return list(valid.values())
        raise
    contribution.samples = max(contribution.samples, enrolled.samples)
    write_atomically(home / "name", enrolled.name.encode())
    for bundle, pair, own in zip(lacking, pairs, enrolled.certificates, strict=False):
        certificate, authority = own.certificate.encode(), enrolment.authority
        identity = ClientIdentity(
            pair.key, certificate, authority, own.name, own.number, (server,), enrolled.federation
        )
        write_atomically(bundle, identity.to_json(), private=True)
        valid[bundle] = replace(ClientIdentity.load(bundle), bundle=None)
    log(f"enrolled as `{_saved_name(home)}`, with {len(valid)} connection{'s' if len(valid) > 1 else ''}")
    return list(valid.values())


def _query_certificate(enrolment: EnrolmentClient, certificate: bytes) -> messages.Known:
    """Ask the server whether a certificate is still valid, and how many samples were contributed with it."""
    return enrolment.get(f"/clients/{x509.fingerprint(certificate)}", messages.Known)


def _saved_name(home: Path) -> str:
    """Return the volunteer's name, as the server has accepted it; "" before it is enrolled."""
    try:
        text = (home / "name").read_text(encoding="utf-8")
    except (OSError, UnicodeDecodeError):
        return ""
    return "".join(sign for sign in text[: messages.MAX_NAME + 10] if sign.isprintable())


def _describe_threads(settings: VolunteerSettings) -> str:
    """Return the configured number of threads as text, such as "one thread" or "4 threads"."""
    return "one thread" if settings.threads == 1 else f"{settings.threads} threads"


async def _train(
    identities: Sequence[ClientIdentity],
    recipe: Recipe,
    training: Training,
    home: Path,
    threads: int,
    contribution: Contribution,
    log: Log,
) -> dict[str, float | None]:
    """Run all connections until the run is finished, or one of them fails."""
    turn, accepted, merged = threading.Lock(), _make_update_counter(contribution, log), _deduplicate_log(log)

    @contextmanager
    def compute_exclusively() -> Iterator[None]:
        """Let only one connection compute at a time within this context, and count the time as computing."""
        with turn, contribution.computing():
            torch.set_num_threads(threads)
            yield

    clients = [
        asyncio.create_task(
            run_with_task(
                identity,
                recipe,
                home / f"client-{identity.number}",
                training,
                identity.number,
                log=merged if place == 0 else lambda text: merged(text) if isinstance(text, Problem) else None,
                computing=compute_exclusively,
                accepted=accepted,
            )
        )
        for place, identity in enumerate(identities)
    ]
    try:
        return (await asyncio.gather(*clients))[0]
    finally:
        for client in clients:
            client.cancel()
        await asyncio.gather(*clients, return_exceptions=True)


def _deduplicate_log(log: Log) -> Log:
    """Wrap a log so that it skips a line that repeats the previous one, as both connections may write it."""
    last = ""

    def add(text: str) -> None:
        """Log a line unless it equals the previous line."""
        nonlocal last
        if text != last:
            log(text)
        last = text

    return add


def _make_update_counter(contribution: Contribution, log: Log) -> Callable[[Mapping[str, float]], None]:
    """Return a callback that counts accepted updates, and periodically logs the total."""
    last = -_REPORT_SECONDS

    def count_update(numbers: Mapping[str, float]) -> None:
        """Add an accepted update and its samples to the contribution, and periodically log the total."""
        nonlocal last
        contribution.samples += numbers.get("samples", 0.0)
        contribution.updates += 1
        if time.monotonic() - last >= _REPORT_SECONDS:
            last = time.monotonic()
            log(f"contributed: {contribution}")

    return count_update
