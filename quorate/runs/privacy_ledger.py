"""Opens the ledger that is charged for the clients' privacy loss: that of the recipe, federation or run folder."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from secrets import token_hex
from tempfile import TemporaryDirectory
from typing import Final

from quorate.core.prng import Rand
from quorate.core.run_facts import is_simulated
from quorate.exchange.exchange import Exchange
from quorate.federated.private_updates import find_privacy, hides_losses
from quorate.privacy import Privacy
from quorate.privacy.differential.budget import Budget
from quorate.privacy.differential.ledger import Charge, Ledger
from quorate.privacy.differential.randomness import Randomness, keyed_stream
from quorate.runs import run_folder
from quorate.runs.recipe.recipe import Recipe

LEDGER = "privacy.jsonl"
_RUN: Final = "privacy_run"  # in `run.json`: the run's name in the ledger
_LIMIT = run_folder.SPENT_BUDGET  # in `run.json`: the limit that has ended the run
Charged = Callable[[Sequence[Charge]], None]


@dataclass(kw_only=True)
class _ReportingBudget(Budget):
    """A privacy budget that reports each accepted charge to a callback."""

    charged: Charged

    def charge(self, round: int, draw: int, charges: Sequence[Charge]) -> None:
        """Charge the privacy budget, then pass the accepted charges to the `charged` callback."""
        super().charge(round, draw, charges)
        self.charged(charges)


def with_simulated_noise(exchange: Exchange, rand: Rand) -> Exchange:
    """Return the exchange with privacy noise that is derived from the seed: reproducible, and so not private."""
    privacy = find_privacy(exchange)
    if privacy is None:
        return exchange
    key = rand.fold("privacy").seed.to_bytes(32, "big")

    def randomness(*names: str | int) -> Randomness:
        """Return a reproducible random stream, derived from the seed's key and the given names."""
        return keyed_stream(key, *names)

    return replace(exchange, privacy=replace(privacy, randomness=randomness))


@contextmanager
def with_budget(exchange: Exchange, recipe: Recipe, where: Path, shared: Path | None = None) -> Iterator[Exchange]:
    """Open the server's privacy ledger, and yield the exchange with a budget; without noise, yield it unchanged.

    Args:
        where: the run's folder.
        shared: a folder that several runs of the same clients share; None: each run has its own ledger, or the `ledger`
            that the recipe names. With real clients to protect, noise can't be repeated.

    Raises:
        DataError: if the ledger is damaged, or another run uses it.
    """
    privacy = find_privacy(exchange)
    if privacy is None or not _is_noisy(privacy):
        yield exchange
        return
    facts = run_folder.read(where)
    run = facts.get(_RUN) or token_hex(8)
    run_folder.update(where, {_RUN: run})
    with Ledger(ledger_path(recipe, shared or where)) as ledger:
        clients = [str(client) for client in range(recipe.workers)]
        budget = _make_budget(recipe, ledger, run, clients, repeatable=is_simulated(facts))
        yield replace(exchange, privacy=replace(privacy, budget=budget))


@contextmanager
def open_ledger_copy(recipe: Recipe) -> Iterator[Ledger]:
    """Open a temporary copy of the `ledger` that a recipe names, for a forecast; an empty one if there is none yet.

    Raises:
        DataError: if it is damaged, or can't be where the recipe says.
    """
    with TemporaryDirectory() as folder:
        copy, named = Path(folder, LEDGER), ledger_path(recipe, Path(folder))
        if not named.parent.is_dir():
            Ledger(named).close()  # which says why
        if named != copy and named.is_file():
            copy.write_bytes(named.read_bytes())
        with Ledger(copy) as ledger:
            yield ledger


@contextmanager
def with_trial_budget(exchange: Exchange, recipe: Recipe) -> Iterator[tuple[Exchange, Budget]]:
    """Yield an exchange with a budget that a forecast may charge, and this budget."""
    privacy, clients = find_privacy(exchange), [str(client) for client in range(recipe.workers)]
    assert privacy is not None
    with open_ledger_copy(recipe) as ledger:
        budget = _make_budget(recipe, ledger, "forecast", clients, repeatable=True)
        yield replace(exchange, privacy=replace(privacy, budget=budget)), budget


@contextmanager
def with_own_budget(
    exchange: Exchange, recipe: Recipe, number: int, home: Path, charged: Charged = lambda charges: None
) -> Iterator[Exchange]:
    """Yield the exchange with a real client's own ledger if the client adds noise, so it need not trust the server's.

    Args:
        number: the client's number.
        home: the client's folder.
        charged: callback that receives each charge that the ledger has accepted.
    """
    privacy = find_privacy(exchange)
    if privacy is None or not (hides_losses(privacy) or privacy.settings.example_noise_multiplier):
        yield exchange
        return
    home.mkdir(parents=True, exist_ok=True)
    with Ledger(home / LEDGER) as ledger:
        settings, rounds = recipe.privacy, int(recipe.program.keywords["rounds"])
        budget = _ReportingBudget(
            ledger, "client", [str(number)], rounds, settings.delta, settings.max_epsilon, False, charged=charged
        )
        yield replace(exchange, privacy=replace(privacy, own_budget=budget))


def charge_before(recipe: Recipe, path: Path, clients: Sequence[str], charges: Sequence[Charge]) -> None:
    """Charge the clients' privacy ledger for information that is released before a run starts.

    Args:
        path: the path of the ledger.

    Raises:
        BudgetSpent: if a client's epsilon would exceed `max_epsilon`.
    """
    if charges:
        path.parent.mkdir(parents=True, exist_ok=True)
        with Ledger(path) as ledger:
            _make_budget(recipe, ledger, token_hex(8), list(clients), repeatable=False).charge(0, 0, charges)


def epsilons(exchange: Exchange) -> Mapping[str, float]:
    """Return the metrics `epsilon` and `example_epsilon`, if noise is used.

    Each is the maximum over all clients so far.
    """
    privacy = find_privacy(exchange)
    if privacy is None or privacy.budget is None:
        return {}
    found = {}
    if privacy.settings.noise_multiplier:
        found["epsilon"] = privacy.budget.epsilon()
    if privacy.settings.example_noise_multiplier:
        found["example_epsilon"] = privacy.budget.epsilon("example")
    return found


def record_end(exchange: Exchange, where: Path, rounds: int) -> None:
    """If the privacy budget has ended the run, record that in `run.json`.

    Args:
        where: the run's folder.
        rounds: the number of completed rounds.

    Raises:
        BudgetSpent: if no round was completed, so that there is no trained model.
    """
    privacy = find_privacy(exchange)
    spent = None if privacy is None or privacy.budget is None else privacy.budget.refused
    if spent is not None and not rounds:
        raise spent
    if spent is not None and privacy is not None:
        run_folder.update(where, {run_folder.ENDED_EARLY: spent.problem, _LIMIT: privacy.settings.max_epsilon})
    elif _LIMIT in run_folder.read(where):  # it has been resumed since
        run_folder.update(where, {run_folder.ENDED_EARLY: None, _LIMIT: None})


def _is_noisy(privacy: Privacy) -> bool:
    """Return whether either of the two noise multipliers is positive."""
    return privacy.settings.noise_multiplier > 0 or privacy.settings.example_noise_multiplier > 0


def ledger_path(recipe: Recipe, folder: Path) -> Path:
    """Return the path of the privacy ledger: the file that the recipe names, or else the default file in `folder`."""
    return folder / LEDGER if recipe.privacy.ledger is None else recipe.folder / recipe.privacy.ledger


def _make_budget(recipe: Recipe, ledger: Ledger, run: str, clients: list[str], repeatable: bool) -> Budget:
    """Build the clients' privacy budget from the recipe's rounds, `delta` and `max_epsilon`."""
    settings, rounds = recipe.privacy, int(recipe.program.keywords["rounds"])
    return Budget(ledger, run, clients, rounds, settings.delta, settings.max_epsilon, repeatable)
