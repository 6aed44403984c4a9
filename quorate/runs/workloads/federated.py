"""The model of a federation, whose clients train it on data of their own."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, ClassVar

import torch
from rich.text import Text
from torch import Tensor

from quorate.core import checkpoint
from quorate.core.errors import QuorateError, RecipeError
from quorate.core.files import quote_path
from quorate.core.torchrun import under_torchrun
from quorate.engines import Recorder
from quorate.federated.client import make_client
from quorate.federated.failures import describe_errors
from quorate.runs.federation import live_table
from quorate.runs.federation.checks import description
from quorate.runs.federation.checks.overview import describe_start, lead_with_overview
from quorate.runs.federation.checks.privacy_scope import check_private_training, scope_of_result
from quorate.runs.federation.checks.stopping_measure import require_client_measure
from quorate.runs.federation.checks.zero_rate import check_zero_rate
from quorate.runs.federation.encryption_library import identify_library, require_library
from quorate.runs.progress import Write, err_console, write_line
from quorate.runs.recipe.readers import readers
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.trace_sums import Forecast
from quorate.runs.workload import Details
from quorate.runs.workloads.replicated import Replicated
from quorate.training.gradient import Batch
from quorate.training.prepared import PreparedTask
from quorate.training.training import Training


class Federated(Replicated):
    """A federation's model: the server's, and the personal models of clients that keep some layers."""

    fits_one_machine: ClassVar[bool] = False

    def engine(self, recipe: Recipe, asked: str) -> str:
        """Replace the engine `processes` with `federation`; reject `elastic` and torchrun.

        Raises:
            RecipeError: for engines with collective communication.
        """
        again = f"quorate run {quote_path(recipe.folder / f'{recipe.name}.toml')} --workers {recipe.workers}"
        if asked == "elastic":
            raise RecipeError(
                "--elastic is not for federations, whose clients can always disconnect and reconnect", again
            )
        if asked == "processes" and under_torchrun():
            raise RecipeError(
                f"torchrun can't run `{recipe.tables['program']['name']}`: its workers all run one program, but this"
                " one is for a federation's server, whose clients connect with certificates of their own",
                f"{again}, or, on several machines, `quorate federation --help`",
            )
        return "federation" if asked == "processes" else asked

    def describe_topic(self, recipe: Recipe, about: str) -> list[tuple[str, str]]:
        """Return labelled lines that describe one topic of the federation's recipe."""
        return description.describe_federation(recipe, about)

    def collect_warnings(self, recipe: Recipe, training: PreparedTask) -> list[tuple[str, str]]:
        assert isinstance(training, Training)
        on_rate = [("settings", each) for each in check_zero_rate(recipe, training)]
        return [*on_rate, *description.collect_warnings(recipe, training)]

    def describe_expected_effects(self, recipe: Recipe, training: PreparedTask) -> list[str]:
        assert isinstance(training, Training)
        return [*check_zero_rate(recipe, training), *description.describe_expected_effects(recipe, training)]

    def details(self, recipe: Recipe, data: Path | None) -> Details:
        """Return `Details` with the table of the rounds' costs, and a line on the clients' availability."""
        from quorate.federated.cost_model import rounds_table

        require_library(recipe)  # also if the task's data are not here
        absent = recipe.tables.get("availability")
        tables: list[Any] = [] if absent is None else [Text(f"availability of clients: `{absent['name']}`")]
        tables.append(rounds_table(recipe.program, recipe.exchange, recipe.cluster, recipe.workers, recipe.seed))
        return Details([], [], recipe.workers, recipe.cluster, tables)

    def require_possible(self, recipe: Recipe, training: PreparedTask) -> None:
        """Reject models that privacy noise would damage, and runs for which epsilon would not hold."""
        assert isinstance(training, Training)
        require_library(recipe)
        require_client_measure(recipe, training)
        if training.own_code is not None:
            exchange = recipe.attacked(recipe.exchange, recipe.workers)
            make_client(recipe.program, training, exchange, recipe.workers).require_plain_work()
        super().require_possible(recipe, training)
        check_private_training(recipe, training)

    def first_step(self, recipe: Recipe, size: int, training: PreparedTask) -> None:
        """Try the model on one sample and simulate one round with real training, to raise errors early."""
        from quorate.runs.federation.checks.forecast import ShortFederations
        from quorate.runs.federation.study import is_evaluated

        assert isinstance(training, Training)
        clients = make_client(recipe.program, training, recipe.attacked(recipe.exchange, size), size)
        is_evaluated(recipe, clients, is_simulated=True)  # tries the model on one sample, as a run does first
        ShortFederations(recipe, size, training, trains=True).run(1)

    def _try_later_batches(self, recipe: Recipe, training: PreparedTask) -> None:
        """Refuse a model that fails on a client's short last batch, since the run would go on without that client."""
        assert isinstance(training, Training)
        plan = recipe.plan(recipe.workers)
        if training.own_code is not None or plan.replicated_data or not plan.trains or training.task.train.absent:
            return
        if recipe.privacy.example_clip_norm is not None:  # DP-SGD computes single examples
            return
        clients = make_client(
            recipe.program, training, recipe.attacked(recipe.exchange, recipe.workers), recipe.workers
        )
        one_of_each_size = {len(shard): client for client, shard in enumerate(training.shards)}
        batches: dict[int, tuple[int, Batch]] = {}
        for client in one_of_each_size.values():
            local = clients.local(client, 0, training.shards[client], {})
            for batch in local.work(training.initial(), epochs=1).batches:
                batches.setdefault(batch.size, (client, batch))
        if len(batches) < 2:
            return
        client, short = batches[min(batches)]
        problem = _find_failure(training, short)
        if problem is None:
            return
        repeated = short.indices[torch.arange(max(batches)) % len(short.indices)]
        if _find_failure(training, short._replace(indices=repeated, size=len(repeated))) is None:
            raise RecipeError(
                f"client {client} would fail in each round, in its batch of size {short.size}: {problem}",
                "let the model and the loss take batches of any size, or choose another `batch` in [program]; to train"
                " without that client: `enabled = false` in [self_check]",
            )

    def _explain_idle_settings(self, recipe: Recipe, training: PreparedTask) -> dict[str, str]:
        """Add the settings for messages that the algorithm does not send, and those that it declares idle."""
        idle = super()._explain_idle_settings(recipe, training)
        if not recipe.comparison.clients:
            keys = [f"comparison.{key}" for key in ("times", "samples")]
            idle |= dict.fromkeys(keys, "with `clients = 0`, no baseline is trained")
        if recipe.program.keywords.get("cohort") == recipe.workers:
            idle["program.over_selection"] = "the cohort has all clients already"
        least = recipe.privacy.min_clients
        if recipe.privacy.secure_aggregation and recipe.program.keywords.get("quorum", least) < least:
            idle["program.quorum"] = f"with secure aggregation, a round needs `min_clients = {least}` updates"
        algorithm = recipe.program.keywords.get("algorithm")
        if algorithm is None:
            return idle
        assert isinstance(training, Training)
        if not algorithm.says(training.initial(), training.layout):
            of_updates = ["codec", "aggregator", "pre_aggregator", "outer_optimizer", "downlink", "record.histogram"]
            adversary = recipe.exchange.adversary
            if adversary is not None and not adversary.poisons:
                of_updates.append("attack")
            idle |= dict.fromkeys(of_updates, "the clients of this [algorithm] share no updates")
        if hasattr(algorithm, "explain_idle_settings"):
            idle |= algorithm.explain_idle_settings(recipe.program.keywords)
        return idle

    def _simulate(self, recipe: Recipe, size: int, training: PreparedTask, recorder: Recorder) -> None:
        """Simulate the server and all clients, without noise."""
        from quorate.runs.federation.checks.forecast import ShortFederations

        assert isinstance(training, Training)
        rounds = recipe.program.keywords.get("rounds", recipe.steps)
        ShortFederations(recipe, size, training, trains=True).run(rounds, recorder)

    def progress(self, recipe: Recipe, show: bool, write: Write = write_line) -> AbstractContextManager[Any]:
        """Return a context manager that shows a live table of the federation's rounds."""
        program = recipe.program.keywords
        rounds = program.get("rounds", recipe.steps or 0)
        return live_table.rounds_table(rounds, program.get("cohort", 0), err_console, show, write)

    def facts(self, recipe: Recipe, size: int) -> dict[str, Any]:
        """Return the entries that a federation adds to the run's metadata, such as `federated` and `readers`."""
        return {"federated": True, "readers": readers(recipe, size), **identify_library(recipe)}

    def outcome(self, where: Path, facts: Mapping[str, Any]) -> list[str]:
        """Return lines on how the model compares with clients that train alone, and on excluded clients."""
        from quorate.federated.validation.comparison import summary_lines

        lines = [] if facts.get("comparison") is None else summary_lines(facts["comparison"])
        if facts.get("evaluation") is not None:
            from quorate.runs.federation.study import describe_study

            lines += describe_study(where, facts)
        return lines + _describe_failures(where) + _describe_epsilons(facts)

    def _describe_start(self, recipe: Recipe, *, is_simulated: bool) -> list[str]:
        return describe_start(recipe, is_simulated=is_simulated)

    def _arrange_check(self, recipe: Recipe, lines: list[tuple[str, str]], *, details: bool) -> list[tuple[str, str]]:
        return lead_with_overview(recipe, lines, details=details)

    def _summarize(self, where: Path, facts: Mapping[str, Any], room: int) -> list[str]:
        from quorate.federated.validation.comparison import _summarize_comparison
        from quorate.runs.federation.study import _describe_study_briefly

        lines = _describe_failures(where) + _describe_epsilons(facts) + _describe_study_briefly(where, facts)
        if facts.get("comparison") is not None:
            lines += _summarize_comparison(facts["comparison"])
        return lines

    def latest_parameters(self, run: Path) -> tuple[int, Tensor] | None:
        """Return the completed rounds, and the server's model after them."""
        from quorate.engines.grpc.server_storage import newest_commit

        found = newest_commit(run / "federation") or checkpoint.latest(run / "checkpoints", 1)
        parameters = None if found is None else found.shared.get("parameters")
        return (found.step, parameters) if found is not None and isinstance(parameters, Tensor) else None

    def trained_parameters(
        self, run: Path, recipe: Recipe, training: Training, parameters: Tensor, client: int | None
    ) -> Tensor:
        """Return the global parameters, or load the personal parameters of `client` if one is given."""
        from quorate.runs.federation.personal_models import load_personal_parameters, require_trained

        own = parameters if client is None else load_personal_parameters(run, recipe, training, parameters, client)
        if own is parameters:
            require_trained(run, recipe, training, client)
        return own

    def forecast(self, recipe: Recipe, size: int, training: PreparedTask) -> Forecast:
        """Forecast the costs of a federated run by simulating a few rounds and extrapolating."""
        from quorate.runs.federation.checks.forecast import forecast_federation

        assert isinstance(training, Training)
        return forecast_federation(recipe, size, training)


def _describe_failures(where: Path) -> list[str]:
    """Return warnings of clients that were excluded or have failed."""
    from quorate.federated.round_log import excluded_clients

    lines = []
    excluded = excluded_clients(where)
    if excluded:
        named = ", ".join(f"client {each['client']} in round {each['round']}" for each in excluded)
        lines.append(f"warning: excluded after a failed check: {named}")
    errors = describe_errors(where)
    if errors is not None:
        lines.append(f"warning: {errors}")
    return lines


def _describe_epsilons(facts: Mapping[str, Any]) -> list[str]:
    return scope_of_result((facts.get("result") or {}).get("metrics") or {})


def _find_failure(training: Training, batch: Batch) -> str | None:
    """Return why the gradient of a batch can't be computed at the initial parameters; None if it can."""
    try:
        with warnings.catch_warnings(action="ignore"), training.gradient.isolate(training.initial()):
            training.gradient(training.initial(), batch)
    except QuorateError as error:
        return error.problem
    return None
