"""Audits of a federation's server, from its published commitments.

The commitments must form a chain, and the weight of every reply must follow from the recipe. Each client's records must
match the replies in the commitments. If replies are archived, all steps of the server are recomputed from the initial
model on.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from quorate.core.digests import tensor_digest
from quorate.core.errors import DataError, QuorateError, RunError
from quorate.core.prng import Rand
from quorate.core.trees import Tree, leaf, map_tree
from quorate.exchange.exchange import Exchange
from quorate.federated import InMemoryReply
from quorate.federated.algorithms import Algorithm
from quorate.federated.client import uplink_context
from quorate.federated.running_statistics import adapt_to_model
from quorate.federated.server_model import ServerModel
from quorate.proofs.commitments import (
    CLIENT_FILE,
    EMPTY_DIGEST,
    FILE,
    AcceptedReply,
    CommittedRound,
    accepted_reply,
    equal_weights,
    read,
)
from quorate.proofs.merkle import Merkle
from quorate.runs import run_folder
from quorate.runs.federation.round_archive import FOLDER, read_round
from quorate.runs.final_model import flat_parameters
from quorate.runs.recipe.recipe import Recipe
from quorate.tasks.partitions.iid import iid
from quorate.training.training import Training

PARAMETERS = "parameters.safetensors"
_MAX_SINE = 0.01  # of the angle between two changes of the model that count as parallel


@dataclass(frozen=True)
class Finding:
    """A deviation of the server from the protocol.

    Args:
        round: the round, counted from 1.
        client: the client whose reply is affected; None: the whole round.
        problem: the description of the deviation.
    """

    round: int
    client: int | None
    problem: str

    def __str__(self) -> str:
        client = "" if self.client is None else f", client {self.client}"
        return f"round {self.round}{client}: {self.problem}"


@dataclass(frozen=True)
class AuditReport:
    """The result of an audit.

    Args:
        rounds: number of committed rounds.
        replies: number of replies in them.
        client_records: number of replies that were compared with their client's record.
        steps: number of recomputed server steps.
        findings: all deviations.
    """

    rounds: int
    replies: int
    client_records: int
    steps: int
    findings: tuple[Finding, ...]

    def to_json(self) -> dict[str, Any]:
        """Return the report as `quorate proof audit-server --json` prints it.

        Keys:
            rounds: number of committed rounds.
            replies: number of replies in them.
            said: number of replies that were compared with their client's record.
            steps: number of recomputed server steps.
            findings: all deviations: `round`, `client`, null for the whole round, and `what` is wrong.
        """
        findings = [{"round": each.round, "client": each.client, "what": each.problem} for each in self.findings]
        return {
            "rounds": self.rounds,
            "replies": self.replies,
            "said": self.client_records,
            "steps": self.steps,
            "findings": findings,
        }


@dataclass(frozen=True)
class WeightRules:
    """The rules by which a recipe weights the clients' replies.

    Args:
        power: the weight of a reply with staleness s has the factor (1 + s)^-power.
        late: largest staleness of a reply, in rounds.
        rounds: the total number of rounds of the run.
    """

    algorithm: Algorithm
    power: float
    late: int
    rounds: int

    @classmethod
    def from_recipe(cls, recipe: Recipe) -> WeightRules:
        """Return the weighting rules of a recipe.

        Raises:
            RunError: if its program is not supported.
        """
        late = recipe.plan(recipe.workers).max_staleness
        if late is None:
            name = recipe.tables["program"]["name"]
            raise RunError(f"the program `{name}` can't be audited", "supported are federated and fed_buff")
        settings = recipe.program.keywords
        return cls(settings["algorithm"], settings["staleness_power"], late, settings["rounds"])

    def discount(self, staleness: int) -> float:
        """Return the factor by which a reply's weight is reduced for a staleness of that many rounds."""
        return float((1 + max(0, staleness)) ** -self.power)

    def weight(self, numbers: Mapping[str, float], staleness: int) -> float | None:
        """Return the weight of a reply; None if its `numbers` lack a value that the algorithm needs."""
        try:
            return self.algorithm.weights([numbers])[0] * self.discount(staleness)
        except KeyError:
            return None


def audit(
    run: Path, client_records: Sequence[Path] = (), data: Path | None = None, tolerance: float = 0.0
) -> AuditReport:
    """Audit the server of a run.

    Args:
        run: the run folder, or a copy with `run.json`, `recipe.toml` and `commitments.jsonl`.
        client_records: files `said.jsonl`, or folders that contain them; none: the run's folder.
        data: the folder of data sets, if it has moved; needed only for archived replies and the final model.
        tolerance: largest relative error of a server step; 0: bit-identical, as on machines of the same kind.

    Raises:
        QuorateError: if there is nothing to audit, or a file is invalid.
    """
    facts, recipe = run_folder.read(run), run_folder.read_run_recipe(run)
    if not (run / FILE).exists():
        raise RunError(f"`{run}` has no commitments of a server", 'commitments = "digests" in [record] of its recipe')
    rules, rounds = WeightRules.from_recipe(recipe), read(run / FILE, CommittedRound)
    records = _read_records(client_records or [run], facts.get("id"))
    unknown = next((reply for each in rounds for reply in each.replies if reply.client >= int(facts["workers"])), None)
    if unknown is not None:
        raise DataError(
            f"`{run / FILE}` has a reply of client {unknown.client}, but there are {facts['workers']} clients"
        )
    findings = [*_check_chain(rounds), *_check_weights(rounds, rules), *_check_records(rounds, rules, records)]
    replay = ServerReplay(run, recipe, facts, data) if rounds and has_replies(run) else None
    if replay is not None:
        for each in rounds:
            discounts = [rules.discount(each.round - reply.round) for reply in each.replies]
            findings += [
                Finding(each.round, client, problem) for client, problem in replay.check(each, discounts, tolerance)
            ]
    if rounds and (run / PARAMETERS).exists():
        final = tensor_digest(final_parameters(run, recipe, facts, data)).hex()
        if final != rounds[-1].after:
            findings.append(Finding(rounds[-1].round, None, "its model is not the final model of the run"))
    ordered = sorted(
        set(findings), key=lambda each: (each.round, -1 if each.client is None else each.client, each.problem)
    )
    replies = sum(len(each.replies) for each in rounds)
    return AuditReport(len(rounds), replies, len(records), 0 if replay is None else len(rounds), tuple(ordered))


def _read_records(places: Sequence[Path], id: str | None) -> list[AcceptedReply]:
    """Read clients' records; a reply that was recorded twice, before and after a crash, counts once.

    Args:
        id: the run's id. Real clients have a folder of this name for each run; records of other runs are ignored.
    """
    records: dict[tuple[int, int], AcceptedReply] = {}
    for place in places:
        if not place.exists():
            raise RunError(f"`{place}` does not exist", f"name a client's folder, or its {CLIENT_FILE}")
        for path in sorted(place.resolve().rglob(CLIENT_FILE)) if place.is_dir() else [place]:
            if path == place or id is None or id in path.parts:
                records |= {(each.client, each.round): each for each in read(path, AcceptedReply)}
    return list(records.values())


def _check_chain(rounds: Sequence[CommittedRound]) -> Iterator[Finding]:
    """Yield findings for rounds whose commitment does not match its replies or the previous round."""
    previous, model, counted_in = EMPTY_DIGEST, None, dict[tuple[int, int], int]()
    for number, each in enumerate(rounds, 1):
        if each.round != number:
            yield Finding(number, None, f"it is missing; the next line is round {each.round}")
            return
        if each.previous != previous:
            yield Finding(number, None, "it does not continue the round before, which was altered afterwards")
        if model is not None and each.before != model:
            yield Finding(number, None, "it starts from a model other than the result of the previous round")
        total = sum(reply.weight for reply in each.replies)
        if each.count != len(each.replies) or Merkle([reply.leaf for reply in each.replies]).root.hex() != each.root:
            yield Finding(number, None, "its replies do not match its Merkle root")
        if not equal_weights(each.total, total):
            yield Finding(number, None, f"the weights of its replies sum to {total:g}, not to {each.total:g}")
        for reply in each.replies:
            key = reply.client, reply.round
            if key in counted_in:
                yield Finding(
                    number,
                    reply.client,
                    f"its reply to round {reply.round} was already used in round {counted_in[key]}",
                )
            counted_in[key] = number
        previous, model = each.head.digest, each.after


def _check_weights(rounds: Sequence[CommittedRound], rules: WeightRules) -> Iterator[Finding]:
    """Yield findings for replies that are too stale, or whose weight does not follow from the recipe."""
    for each in rounds:
        for reply in each.replies:
            staleness = each.round - reply.round
            weight = rules.weight(reply.numbers, staleness)
            if not 0 <= staleness <= rules.late:
                yield Finding(each.round, reply.client, f"its reply belongs to round {reply.round}")
            elif weight is None:
                yield Finding(each.round, reply.client, "its reply lacks numbers that the recipe's algorithm needs")
            elif not equal_weights(reply.weight, weight):
                yield Finding(each.round, reply.client, f"its reply has the weight {reply.weight:g}, not {weight:g}")


def _check_records(
    rounds: Sequence[CommittedRound], rules: WeightRules, records: Sequence[AcceptedReply]
) -> Iterator[Finding]:
    """Yield findings for replies that clients recorded as accepted, but that the commitments omit or alter."""
    for record in records:
        last = min(record.round + rules.late, rules.rounds)
        for each in rounds[record.round - 1 : last]:
            opening = each.opening(record.client, record.round)
            if opening is not None:
                weight = rules.weight(record.numbers, each.round - record.round)
                error = opening.verify(record, opening.reply.weight if weight is None else weight)
                if error is not None:
                    yield Finding(each.round, record.client, f"its reply {error}")
                break
        else:
            if len(rounds) >= last:
                yield Finding(record.round, record.client, "its reply was accepted, but is in no model")


def has_replies(run: Path) -> bool:
    """Return whether a run's folder has archived replies."""
    return (run / FOLDER).is_dir()


def final_parameters(run: Path, recipe: Recipe, facts: Mapping[str, Any], data: Path | None) -> Tensor:
    """Return the final parameters (d,) of a run; see `ServerReplay`."""
    return flat_parameters(run / PARAMETERS, _load_training(recipe, facts, data))


def _load_training(recipe: Recipe, facts: Mapping[str, Any], data: Path | None) -> Training:
    """Load the recipe's task as a `Training` with one shard, from the given or the recorded data folder."""
    folder = data or (Path(facts["data"]) if facts["data"] else None)
    return Training(recipe.at_one_site().task(folder), iid, 1, Rand(recipe.seed))


class ServerReplay:
    """Recomputes the server's steps, round by round, with one torch thread.

    Args:
        facts: the content of `run.json`.
        data: the folder of data sets, if it has moved.
    """

    def __init__(self, run: Path, recipe: Recipe, facts: Mapping[str, Any], data: Path | None) -> None:
        """Rebuild the server's model and codecs from a run's recipe, and limit torch to one thread."""
        torch.set_num_threads(1)
        self._run = run
        self._size = int(facts["workers"])
        settings = recipe.program.keywords
        self._training = _load_training(recipe, facts, data)
        self._uplink = recipe.attacked(recipe.exchange, self._size)
        downlink = Exchange(settings["downlink"])
        algorithm = settings["algorithm"]
        algorithm, self._uplink, downlink = adapt_to_model(self._training, algorithm, self._uplink, downlink)
        max_staleness = recipe.plan(self._size).max_staleness or 0
        self._model = ServerModel(
            self._training,
            self._uplink,
            downlink,
            algorithm,
            settings["outer_optimizer"],
            self._size,
            max_staleness=max_staleness,
        )
        self._updates = algorithm.says(self._training.initial(), self._training.layout)
        self._likes = {name: self._uplink.emits(like) for name, like in self._updates.items()}
        self._damped = recipe.plan(self._size).damps_stale_replies

    def check(
        self, committed: CommittedRound, discounts: Sequence[float], tolerance: float
    ) -> Iterator[tuple[int | None, str]]:
        """Recompute the next round; yield (client, problem) for each deviation, with None for the whole round.

        Args:
            discounts: factors of the replies' weights.
            tolerance: largest relative error of the step.

        Raises:
            RunError: if the archive of the round is missing or damaged.
        """
        model = self._model
        archived = read_round(self._run, committed, self._model.parameters, self._likes)
        if committed.round == 1 and tensor_digest(model.parameters).hex() != committed.before:
            yield None, "it does not start from the recipe's initial model"
        model.broadcast(committed.round - 1)  # late replies refer to its running statistics
        usable = True
        for reply, entry in zip(archived.replies, committed.replies, strict=True):
            if (error := model.validate(reply)) is not None:
                usable = False
                yield entry.client, f"its reply is invalid, but was not refused: {error}"
            elif accepted_reply(reply, sorted(self._likes)).digest != entry.digest:
                yield entry.client, "its archived reply is not the one in the commitment"
        before: Tree = map_tree(Tensor.clone, model.state())
        after = before
        if usable and archived.replies:
            correct = self._step(before, archived.replies, discounts)
            after = model.state()
            if tensor_digest(archived.parameters).hex() != committed.after:
                yield None, "the archived model is not the one in the commitment"
            elif tensor_digest(correct).hex() != committed.after:
                error_vector = archived.parameters.double() - correct
                length = float((correct.double() - leaf(before, "parameters")).norm())
                if float(error_vector.norm()) > tolerance * length:
                    yield self._explain(error_vector, correct, before, archived.replies, discounts)
        model.load({**after, "parameters": archived.parameters})

    def _step(self, before: Tree, replies: Sequence[InMemoryReply], discounts: Sequence[float]) -> Tensor:
        """Apply one server update to the state `before`, and return the resulting parameters (d,)."""
        self._model.load(map_tree(Tensor.clone, before))
        self._model.update(replies, discounts, self._damped)
        return self._model.parameters

    def _explain(
        self,
        error: Tensor,
        correct: Tensor,
        before: Tree,
        replies: Sequence[InMemoryReply],
        discounts: Sequence[float],
    ) -> tuple[int | None, str]:
        """Return (client, problem) for a wrong server step.

        The client is None unless one reply alone explains the error.

        Args:
            error: (d,), the server's parameters minus the correct ones.
        """
        for place, reply in enumerate(replies if len(replies) > 1 else ()):
            others = [*replies[:place], *replies[place + 1 :]]
            with suppress(QuorateError, ValueError):  # of an aggregator that needs more updates
                omission = self._step(before, others, [*discounts[:place], *discounts[place + 1 :]]).double() - correct
                if _are_parallel(error, omission):
                    share = float(error.dot(omission) / omission.dot(omission))
                    how = "is missing in" if abs(share - 1) < _MAX_SINE else "has another weight in"
                    return reply.client, f"its reply {how} the model"
            like = self._updates.get("update")
            if like is not None and like.shape == error.shape:
                context = uplink_context(self._training, self._size, "update", reply.client, reply.round)
                if _are_parallel(error, self._uplink.decode(reply.message("update"), like, context).double()):
                    return reply.client, "its reply was scaled before the aggregation"
        return None, "the model is not the result of its replies"


def _are_parallel(a: Tensor, b: Tensor) -> bool:
    """Return whether vectors (d,) are parallel or antiparallel."""
    square = float(b.dot(b))
    return square > 0 and float((a - b * (float(a.dot(b)) / square)).norm()) <= _MAX_SINE * float(a.norm())
