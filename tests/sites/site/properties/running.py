"""Runs a site through the trainings of a case, in this process, with seeded randomness."""

import asyncio
import builtins
import io
import os
import random
import shutil
import sys
import traceback
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import grpc
import pytest
import tomli_w
import torch
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from quorate.core import keys
from quorate.engines.grpc import client
from quorate.network.identity import provisioning
from quorate.sites.home.rules import load as load_rules
from quorate.sites.home.site import Training, now
from quorate.sites.site import work
from tests.sites.site.properties import pretrained
from tests.sites.site.properties.cases import Offer
from tests.sites.site.properties.observer import Observer, before_each_call
from tests.sites.site.properties.server import Server
from tests.sites.site.properties.task_settings import MODELS

_TIGHTENED = ("min_people", "epsilon_total", "epsilon_year")


@dataclass
class Outcome:
    """What has happened in a training.

    Args:
        messages: all that the site has sent, as (kind, content).
        replies: see `Server`.
        columns: see `Server`.
        read_early: the files of data and models that were opened before a person has approved.
        crashes: tracebacks of exceptions that have ended the site's work.
        why: of its refusal or failure.
    """

    offer: Offer
    messages: list
    replies: list
    columns: list | None
    read_early: list
    crashes: list
    why: str


class Bench:
    """A folder in which cases run one after another, with one certificate and one set of models for all."""

    def __init__(self, folder):
        self._folder = folder
        provisioning.init(folder / "federation")
        bundle = provisioning.invite(folder / "federation", "site").bundle
        self._place = work.Place(bundle, folder / "home", folder / "data")

    def run(self, case, variant):
        """Return the outcomes of a case's trainings at a new site; both variants have the same paths."""
        place = self._place
        for folder in (place.home, place.data):
            shutil.rmtree(folder, ignore_errors=True)
        case.folder.write(place.data, variant)
        place.home.mkdir(mode=0o700)
        place.site.create()
        for model in {each.recipe["task"].get("model") for each in case.offers} & {*MODELS.values()}:
            pretrained.provide(self._folder / model)
        with pytest.MonkeyPatch.context() as patch, torch.random.fork_rng(devices=[]):
            torch.manual_seed(case.seed)  # dropout in DP-SGD draws from it
            patch.chdir(self._folder)
            patch.setattr(os, "fsync", lambda file: None)
            patch.setattr(work, "log_to_stderr", lambda text: None)
            _seed_system_randomness(patch, case.seed)
            observer = Observer(case.folder.task, patch)
            return [self._train(case, number, observer) for number in range(len(case.offers))]

    def _load(self, rules):
        path = self._folder / "rules.toml"
        path.write_text(tomli_w.dumps(rules))
        return load_rules(path)

    def _train(self, case, number, observer):
        """Do what a site that attends does with an offer."""
        offer, place, site, id = case.offers[number], self._place, self._place.site, f"{number + 1:032x}"
        server, rules = Server(offer, number, observer), self._load(case.rules)
        lax = {key: each for key, each in case.rules.items() if key not in _TIGHTENED}
        earlier = self._load(lax) if offer.tightened else rules
        site.recipe(id).write_text(tomli_w.dumps(offer.recipe))
        site.save(Training(id=id, name=f"training-{number}", offered=now()))

        def report():
            training = site.load(id)
            server.messages.append(("decision", {"state": training.state, "why": training.why}))
            return training

        def in_process(work):
            """Go on after an exception, as a site does whose process has ended without a result."""
            try:
                work()
            except Exception as error:
                crashes.append("".join(traceback.format_exception(error, limit=-2)))

        crashes = []
        with _opened_files(place.data, self._folder / "models") as opened:
            in_process(lambda: work.decide(place, id, earlier))
        if report().state == "asked":
            site.decide(id, refuse=False, who="a person")
            if site.load(id).state == "offered":
                in_process(lambda: work.decide(place, id, earlier))
        if (training := report()).state == "accepted":
            training.state, training.started = "training", now()
            site.save(training)
            with _connected(server):
                in_process(lambda: asyncio.run(work.take_part(place, id, rules)))
            if server.error is not None:
                raise server.error
        training, read_early = report(), sorted(opened) if rules.approve == "ask" else []
        return Outcome(offer, server.messages, server.replies, server.columns, read_early, crashes, training.why)


def _seed_system_randomness(patch, seed):
    """Make noise, masks and keys repeat. Other libraries keep the system's, as they draw when they are imported."""
    seeded, system = random.Random(seed).randbytes, os.urandom

    def draw(count):
        callers = (frame.f_globals["__name__"] for frame, _ in traceback.walk_stack(sys._getframe(1)))
        caller = next(each for each in callers if each not in ("random", "secrets"))
        return seeded(count) if caller.startswith("quorate.") else system(count)

    patch.setattr(os, "urandom", draw)
    patch.setattr(random, "_urandom", draw)  # of `secrets`
    load = X25519PrivateKey.from_private_bytes
    patch.setattr(keys, "X25519PrivateKey", SimpleNamespace(generate=lambda: load(seeded(32)), from_private_bytes=load))


@contextmanager
def _connected(server):
    """Let the connections of clients lead to a scripted server."""

    def note_runtime(self, identity, runtime, *others, **named):
        server.runtime = runtime

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(grpc.aio, "secure_channel", server.open_channel)
        before_each_call(patch, client.FederationClient, "__init__", note_runtime)
        yield


@contextmanager
def _opened_files(*folders):
    """Yield the set of files in some folders that are opened while the context lasts."""
    found = set()

    def note(file, *others, **named):
        if isinstance(file, str | Path) and any(Path(file).absolute().is_relative_to(each) for each in folders):
            found.add(str(file))

    with pytest.MonkeyPatch.context() as patch:
        for module in (io, builtins, os):
            before_each_call(patch, module, "open", note)
        yield found
