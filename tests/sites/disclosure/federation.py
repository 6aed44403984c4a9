"""A federation of sites with rules in one process, which records all that its server receives.

Admission, data gates, exit gates, homes, the agreement on columns and the server's programs are the product's own.

    federation = Federation(tmp_path, [north, south, west], min_cell=3)
    outcome = federation.run(recipe_text)
"""

import asyncio
import atexit
import csv
import functools
import os
import shutil
import tomllib
from pathlib import Path
from tempfile import mkdtemp
from typing import NamedTuple

import pytest
import tomli_w
from safetensors.torch import save_file

from quorate.core.errors import QuorateError
from quorate.core.files import _format_recipe
from quorate.federated.client import make_client
from quorate.federated.round_log import RoundLog
from quorate.federated.statistics.attempts import Attempts
from quorate.federated.statistics.messages import split_arrays
from quorate.network.identity import provisioning
from quorate.network.identity.credentials import ServerIdentity
from quorate.runs import run_folder
from quorate.runs.federation import client, common_task
from quorate.runs.federation import server as real_server
from quorate.runs.federation.evaluation_results import record_evaluation
from quorate.runs.federation.regression_results import record_regression
from quorate.runs.open_run import OpenRun, build_program
from quorate.runs.privacy_ledger import with_budget
from quorate.runs.validation.federation import FederatedFolds
from quorate.sites.home.rules import Rules
from quorate.sites.home.site import Training, now
from quorate.sites.queue.recipes import load_queued_recipe, min_clients_to_start, with_cohort
from quorate.sites.site import work
from quorate.statistics.results import Study, read_study
from quorate.tasks.data_gate import gate
from tests.sites.disclosure import shortcuts
from tests.sites.disclosure.transcript import Answered, Transcript
from tests.sites.disclosure.transport import DirectServer, Network

FILE = "table.csv"
"""The name of each site's table."""
_LAST_TURNS = 10  # of the event loop, in which the others go on after one party has ended


def without_private_defaults(text):
    """Return a recipe that has masks only if it asks for them, and that asks for results by site, which rules limit."""
    whole = tomllib.loads(text)
    privacy = whole.setdefault("privacy", {})
    privacy.setdefault("secure_aggregation", False)
    if any(privacy.values()):
        privacy.setdefault("results_by_client", True)
    return _format_recipe(whole)


class Outcome(NamedTuple):
    """How a study has ended.

    Args:
        state: "finished"; "refused" by a site's rules; "asked", if it waits for an operator; or "failed".
        why: The reasons that the server knows, with its own hint.
        study: The content of `study.json`, if there is one.
        folder: The server's run folder.
        id: The training's id at the sites.
    """

    state: str
    why: str
    study: Study | None
    transcript: Transcript
    folder: Path
    id: str


class Federation:
    """Sites that keep their homes from one study to the next. In `run`, no operator approves anything.

    Args:
        tables: Each site's table: the text of a CSV file, or a list of dictionaries in which None is a missing value.
        site_file: The text of each site's `site.toml`.
        real_masks: Whether to compute the masks of secure aggregation, which change no sum.
        private_defaults: Whether recipes get masks and keep results at the sites unless they say otherwise.
        rules: The rules that differ from the defaults.

    Attributes:
        places: The paths of each site.
        rules: The rules of each site, which may be replaced.
    """

    def __init__(self, folder, tables, *, site_file="", real_masks=False, private_defaults=False, **rules):
        self._has_private_defaults = private_defaults
        self._folder = folder
        self._real_masks = real_masks
        self._studies = 0
        self._parsed = {}
        self._identity = _provision(len(tables))
        self.rules = [Rules(**{"tasks": ("table",), "approve": "rules"} | rules)] * len(tables)
        self.places = []
        for number, table in enumerate(tables):
            bundle = self._identity.folder / "invitations" / f"site-{number}.json"
            place = work.Place(bundle, folder / f"home-{number}", folder / f"data-{number}")
            place.data.mkdir(parents=True)
            place.site.create()
            write_table(place.data / FILE, table)
            if site_file:
                (place.data / "site.toml").write_text(site_file)
            self.places.append(place)

    def run(self, text):
        """Offer a recipe to the sites as the queue does, run it if enough of them accept, and return the `Outcome`."""
        self._studies += 1
        id = f"{self._studies:016x}"
        path = self._folder / "server" / f"study-{self._studies}.toml"
        path.parent.mkdir(exist_ok=True)
        path.write_text(text if self._has_private_defaults else without_private_defaults(text))
        where = path.with_suffix("")
        transcript = Transcript()
        network = Network(transcript)
        problem = ""
        is_finished = False
        umask = os.umask(0o077)  # sites restore it in the order in which they end
        try:
            with pytest.MonkeyPatch.context() as patch:
                self._replace_transport(patch, network)
                recipe = load_queued_recipe(path, path.stem, len(self.places))
                sites = self._offer(recipe, id, transcript)
                if len(sites) >= min_clients_to_start(path, recipe):
                    is_finished = asyncio.run(self._conduct(recipe, id, sites, network, where))
        except QuorateError as error:
            problem = f"{error.problem}; {error.hint}"
        finally:
            os.umask(umask)
        if transcript.decisions:
            transcript.endings = [_close_training(place.site, id) for place in self.places]
        reasons = dict.fromkeys([*(why for _, why in transcript.endings), problem])
        why = "; ".join(filter(None, reasons))
        return Outcome(_name_state(is_finished, transcript), why, read_study(where), transcript, where, id)

    def run_with_true_values(self, text):
        """Run a recipe, and run it again if operators have had to approve its true values."""
        outcome = self.run(text)
        if "need true values" not in outcome.why:
            return outcome
        for place in self.places:
            place.site.decide(outcome.id, False, who="operator")
        return self.run(text)

    def save_homes(self):
        """Keep a copy of the sites' homes, to which `restore_homes` returns."""
        for place in self.places:
            shutil.copytree(place.home, place.home.with_suffix(".saved"))

    def restore_homes(self):
        """Undo all studies since `save_homes`."""
        for place in self.places:
            shutil.rmtree(place.home)
            shutil.copytree(place.home.with_suffix(".saved"), place.home)

    def _replace_transport(self, patch, network):
        patch.setattr(client, "FederationClient", network.connect)
        patch.setattr(common_task, "listening", network.listen)
        patch.setattr(common_task, "ask", network.ask)
        patch.setattr("quorate.runs.federation.run_rules.ask", network.ask)
        patch.setattr("quorate.runs.federation.run_rules._STARTING", 0)
        patch.setattr(gate, "_gates", _SeparateGates([None]))
        _record_queries(patch, network.transcript)
        shortcuts.skip_slow_work(patch)
        shortcuts.cache_parsing(patch, self._parsed)
        if not self._real_masks:
            shortcuts.skip_masks(patch)

    def _offer(self, recipe, id, transcript):
        """Let each site decide on a recipe, and return the numbers of those that accept it."""
        text = recipe.to_toml()
        for place, rules in zip(self.places, self.rules, strict=True):
            place.site.recipe(id).write_text(text)
            place.site.save(Training(id=id, name=recipe.name, offered=now()))
            work.decide(place, id, rules)
            training = place.site.load(id)
            transcript.decisions.append((training.state, training.why))
        return [number for number, (state, _) in enumerate(transcript.decisions) if state == "accepted"]

    async def _conduct(self, recipe, id, sites, network, where):
        """Run server and sites until one of them ends, and return whether the server has finished."""
        if len(sites) < len(self.places):
            recipe = with_cohort(recipe, len(sites))
        server = asyncio.create_task(_Server(network, self._identity, len(sites)).run(recipe, where))
        tasks = [asyncio.create_task(self._take_part(number, id)) for number in sites]
        tasks.append(server)
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for _ in range(_LAST_TURNS):
            await asyncio.sleep(0)
        for task in tasks:
            task.cancel()
        for result in await asyncio.gather(*tasks, return_exceptions=True):
            if isinstance(result, Exception):
                raise result
        return not server.cancelled()

    async def _take_part(self, number, id):
        place = self.places[number]
        training = place.site.load(id)
        training.state = "training"
        training.started = now()
        training.accounted = True
        place.site.save(training)
        await work.take_part(place, id, self.rules[number])


class _Server:
    """The steps of `quorate.runs.federation.server.run_server` that involve sites. It has no data of its own."""

    def __init__(self, network, identity, sites):
        self._network = network
        self._transcript = network.transcript
        self._log = network.transcript.log.append
        self._identity = identity
        self._sites = sites
        self._names = {number: each.name for number, each in enumerate(identity.registry.clients)}

    async def run(self, recipe, where):
        if not common_task.is_settled(recipe):
            recipe, _ = await common_task.agree_as_server(
                self._count, recipe, self._identity, "localhost:0", self._log, lambda port: None
            )
        self._transcript.features = recipe.tables["task"]["features"]
        training = real_server.load_federated_training(recipe, where.parent)
        run_folder.create(where, recipe, real_server.ENGINE, recipe.workers, None, {})
        run = OpenRun(where, recipe, recipe.workers, lambda: training, None, self._log)
        clients = make_client(recipe.program, training, recipe.exchange, recipe.workers, study=recipe.study)
        server = await self._gather(recipe, common_task.make_settled_answer(recipe), RoundLog(where))
        if clients.trains:
            self._transcript.rounds = server.rounds
        with with_budget(recipe.exchange, recipe, where) as exchange:
            result = await build_program(recipe, recipe.workers, training, exchange)(server)
        if clients.trains:
            await self._evaluate(server, run, clients, result)
        elif recipe._evaluates_model:
            record_evaluation(run, result, self._names)
        else:
            parameters = record_regression(run, result, self._names)
            await real_server.send_model(server, parameters, len(server.rounds) - 1, recipe.comparison.patience)
        server.end_run()

    async def _gather(self, recipe, answer, round_log):
        connections = await self._network.gather(self._sites, answer)
        return DirectServer(recipe.workers, connections, self._transcript, round_log)

    async def _count(self, where, recipe, identity, address, *, log, answer):
        """Run a counting run of the agreement."""
        where.mkdir()
        training = real_server.load_federated_training(recipe, where)
        server = await self._gather(recipe, answer, RoundLog())
        mean = await build_program(recipe, recipe.workers, training, recipe.exchange)(server)
        save_file({"total": mean}, where / "parameters.safetensors")
        self._transcript.counts.append((answer.task["columns"], mean.double().numpy() * self._sites))
        server.end_run()

    async def _evaluate(self, server, run, clients, parameters):
        """Run the folds, the comparison and the study that follow a training by gradients."""
        recipe = run.recipe
        if real_server.trains_folds(recipe):
            folds = FederatedFolds(recipe, run.where, self._names)
            for fold in folds.list_untrained():
                await folds.train(server, run, fold, saves_rounds=False)
        if recipe.compares_clients:
            await real_server.compare(server, clients, parameters, recipe.comparison, run.where)
        if real_server.has_study(recipe, clients, is_simulated=False):
            study = await real_server.conduct_study(server, recipe, clients, parameters, run.where, self._names)
            real_server.record_study(run.where, study)


class _SeparateGates(list):
    """The open data gates. Code without a gate of its own gets the last one, which stays None for the server."""

    def append(self, opened):
        self.insert(0, opened)


def format_recipe(task, program, **tables):
    """Return the text of a recipe with secure aggregation for the sites' tables."""
    task = {"name": "table", "file": FILE, **task}
    return tomli_w.dumps({"task": task, "program": program, "privacy": {"secure_aggregation": True}, **tables})


def write_table(path, table):
    """Write a CSV file from its text, or from a list of dictionaries."""
    if isinstance(table, str):
        path.write_text(table)
        return
    with path.open("w", newline="") as file:
        writer = csv.DictWriter(file, list(table[0]))
        writer.writeheader()
        writer.writerows(table)


@functools.cache
def _provision(size):
    """Return the identity of a server with invited sites, which all federations of this size share."""
    folder = Path(mkdtemp(prefix="quorate-")) / "net"
    atexit.register(shutil.rmtree, folder.parent, ignore_errors=True)
    provisioning.init(folder, hosts=["localhost"])
    for number in range(size):
        provisioning.invite(folder, f"site-{number}")
    return ServerIdentity.load(folder)


def _record_queries(patch, transcript):
    """Record each sum of a statistic where the server has removed its masks."""
    run = Attempts.run

    async def run_and_record(self, format, arguments, *others, **named):
        total, own = await run(self, format, arguments, *others, **named)
        statistic = format.statistic
        by_site = {site: split_arrays(each, statistic.own_shapes) for site, each in own.items()}
        summed = split_arrays(total, statistic.summed_shapes)
        transcript.queries.append(Answered(statistic, format.unpack_arguments(arguments), summed, by_site))
        return total, own

    patch.setattr(Attempts, "run", run_and_record)


def _close_training(site, id):
    """Return a site's last (state, reason), and close the training as `attend` does when its offer is withdrawn."""
    training = site.load(id)
    reported = (training.state, training.why)
    closed = {"training": "ended", "accepted": "cancelled", "asked": "cancelled"}
    if training.state in closed:
        training.state = closed[training.state]
        site.save(training)
    return reported


def _name_state(is_finished, transcript):
    if is_finished:
        return "finished"
    states = {state for state, _ in transcript.endings}
    return next((each for each in ("refused", "asked") if each in states), "failed")
