"""The validations of a history's scripts, and what plain PyTorch and a curious server make of them."""

from __future__ import annotations

import itertools
import math
import re
import shutil
from collections import defaultdict
from fractions import Fraction
from pathlib import Path
from typing import NamedTuple

import pytest
import torch

import quorate
from quorate.loops.federation.masks.unmasking import Opened, Unmasking
from quorate.loops.federation.masks.words import decode_numbers
from quorate.loops.federation.parties.adder import Adder
from quorate.loops.federation.server.validations import Validations
from quorate.programs.rounds.messages import Term
from tests.loops.federation.parties.scripts import make_rows
from tests.loops.federation.virtual import World

# No two groups of parties have the same number of held-out rows, so a total names its parties.
HELD_OUT = (211, 487, 1013, 2203)
MARKERS = (0.7312895, 0.1873542, 0.4529671, 0.9146283)


class FolderWorld(World):
    """Its server records validations in a real folder, which a crash may lose."""

    def __init__(self, monkeypatch, store_every=1):
        super().__init__(monkeypatch, store_every)
        self.folder = Path("run")
        self.open_folder()

    def open_folder(self):
        (self.folder / "federation").mkdir(parents=True, exist_ok=True)
        self._store = Validations(self.folder)
        self.keeps_model = self._store.keeps_model
        self.load_model = self._store.load_model

    def crash(self, seconds, keeps_folder=True):
        super().crash(seconds, keeps_folder)
        if not keeps_folder:
            shutil.rmtree(self.folder)
        self.open_folder()

    def note_validation(self, validation, kept):
        self.validations.append((validation, kept))
        return self._store.add(validation, kept, self.setup)

    def list_validations(self):
        return self._store.recorded


class Call(NamedTuple):
    """A call of `pool_metrics`, with the weights that the script held after it, and the line that it printed."""

    party: int
    epoch: int
    weight: torch.Tensor
    result: dict[str, float]
    line: str


class Validating:
    """Validates the parties' models, and keeps each party's best one in a file.

    Args:
        lacking: The parties whose `recall` is NaN, by epoch; `omits`: they leave it out instead.
        scale: That of the metric `squares`.
        without_rows: A party that has no held-out rows.
    """

    def __init__(self, world, count, spread=1.0, lacking=None, omits=False, scale=1.0, without_rows=None):
        self._world = world
        self._lacking = defaultdict(tuple, lacking or {})
        self._omits = omits
        self._scale = scale
        self.rows = {party: HELD_OUT[party] for party in range(count) if party != without_rows}
        self._data = {party: make_rows(party, rows, spread) for party, rows in self.rows.items()}
        self._best = {}
        self.calls = []
        self.files = defaultdict(list)
        """The loss in each party's file, after each of its validations."""

    def _compute(self, weight, parties, epoch):
        """Return the means over the joined rows of some parties; only `recall` may lack some of them."""
        x, y = (torch.cat([self._data[each][column] for each in parties]).double() for column in (0, 1))
        errors = x @ weight.double().T - y
        markers = torch.cat([torch.full((self.rows[each],), MARKERS[each], dtype=torch.float64) for each in parties])
        has_recall = torch.cat([torch.full((self.rows[each],), each not in self._lacking[epoch]) for each in parties])
        return {
            "loss": errors.square().mean().item(),
            "squares": errors.abs().mean().item() * self._scale,
            "marker": markers.mean().item(),
            "recall": errors[has_recall].sigmoid().mean().item(),
        }

    def validate(self, machine, model, epoch):
        party = machine.number
        own = dict.fromkeys(("loss", "squares", "marker", "recall"), math.nan)
        if party in self.rows:
            own = self._compute(model.weight.detach(), [party], epoch)
        if self._omits and math.isnan(own["recall"]):
            del own["recall"]
        result = quorate.pool_metrics(own, samples=self.rows.get(party, 0))
        self.calls.append(Call(party, epoch, model.weight.detach().clone(), result, machine.lines[-1]))
        if result["loss"] < self._best.get(machine, math.inf):
            self._best[machine] = result["loss"]
            torch.save({"loss": result["loss"], **model.state_dict()}, f"best{party}.pt")
        self._world.after(0, self.look_at_files)
        return result

    def look_at_files(self):
        for path in Path().glob("best*.pt"):
            self.files[path.name].append(torch.load(path)["loss"])

    def _find_parties(self, rows):
        sizes = range(1, len(self.rows) + 1)
        groups = itertools.chain.from_iterable(itertools.combinations(self.rows, size) for size in sizes)
        (parties,) = [each for each in groups if sum(map(self.rows.get, each)) == rows]
        return parties

    def check_numbers(self):
        """Each number is that of the script's weights on the rows that its line names, or the line says it has none."""
        for call in self.calls:
            found = re.search(r"on the ([\d,]+) held-out rows", call.line)
            if found is None:
                assert "has no pooled result" in call.line
                assert all(map(math.isnan, call.result.values()))
                continue
            expected = self._compute(call.weight, self._find_parties(int(found[1].replace(",", ""))), call.epoch)
            for name, value in call.result.items():
                if math.isnan(value):
                    assert name == "recall"
                    assert "recall not pooled" in call.line or math.isnan(expected[name]), call
                else:
                    assert value == pytest.approx(expected[name], rel=1e-4), (name, call)

    def check_agreement(self):
        """All processes that get a result of an epoch get the same one."""
        results = defaultdict(set)
        for call in self.calls:
            if not math.isnan(call.result["loss"]):
                results[call.epoch].add((call.result["loss"], call.result["squares"]))
        assert all(len(each) == 1 for each in results.values()), results

    def check_files(self):
        """No file has ever been replaced by a worse one."""
        self.look_at_files()
        for losses in self.files.values():
            assert losses == sorted(losses, reverse=True)

    def list_secrets(self):
        """Return the numbers from which one party's size or metric follows."""
        secrets = []
        for party, rows in self.rows.items():
            secrets += [rows, MARKERS[party], rows * MARKERS[party]]
        return secrets


class CuriousServer:
    """Keeps all that a masked run's servers can read of counts, steps and validations, whether it is valid or not."""

    def __init__(self, monkeypatch):
        self.numbers = set()
        self.counted = set()
        """The number of parties in each count."""
        self.steps = []
        """For each sum of gradients, its number of terms, and the numbers that depend on the parties' weights."""
        add, open_sum = Adder.add, Unmasking.open_sum
        topics = {}

        def note_topic(adder, received, needs_all=False):
            for each in received.values():
                if "masked" in each.tensors:
                    topics[id(each.tensors["masked"])] = (each.term.topic, each)
            return add(adder, received, needs_all)

        def open_and_keep(unmasking, uploads, *arguments):
            opened = yield from open_sum(unmasking, uploads, *arguments)
            topic, received = topics.get(id(next(iter(uploads.values()), None)), (None, None))
            if isinstance(opened, Opened) and topic == "count":
                self.counted.add(len(opened.workers))
                self.numbers.update(decode_numbers(opened.words[0]).tolist())
            if isinstance(opened, Opened) and topic == "step" and received.term.entries:
                self.steps.append((len(opened.workers), decode_numbers(opened.words[0])[:3].tolist()))
            if isinstance(opened, Opened) and topic == "tally":
                self._read_words(opened.words[0].tolist())
            return opened

        monkeypatch.setattr(Adder, "add", note_topic)
        monkeypatch.setattr(Unmasking, "open_sum", open_and_keep)

    def _read_words(self, words):
        def join(part):
            return sum(word << (21 * place) for place, word in enumerate(part))

        self.numbers.add(join(words[:2]))
        for start in range(2, len(words), 106):
            rows = join(words[start + 2 : start + 4])
            total = Fraction(join(words[start + 4 : start + 106]), 1 << 1074)
            self.numbers.add(rows)
            if abs(total) < 1e300 and rows:
                self.numbers |= {float(total), float(total / rows)}

    def check(self, world, secrets):
        """No secret is among these numbers or those of the terms' headers, or is the difference of two."""
        for _, packet in world.heard:
            if isinstance(packet.header, Term):
                assert packet.tensors.keys() <= {"masked"}
                self.numbers |= {packet.header.best or 0.0, *packet.header.fingerprint}
        held = torch.tensor([0.0, *(float(each) for each in self.numbers if abs(each) < 1e6)], dtype=torch.float64)
        differences = held[:, None] - held
        assert not [each for each in secrets if (differences - each).abs().min() < 1e-9]
        assert len(self.counted) <= 1

    def check_steps(self, sizes):
        """No sum of a step shows a party's share of the rows, neither with that party nor without it."""
        weights = [len(sizes) * each / sum(sizes) for each in sizes]
        secrets = [each for weight in weights if weight % 1 for each in (weight, len(sizes) - weight)]
        for terms, numbers in self.steps:
            assert terms >= 3
            assert numbers[0] == terms
            assert not [each for each in secrets for number in numbers if abs(number - each) < 1e-7]
