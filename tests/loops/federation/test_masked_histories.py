"""All that the server gets in random histories of failures; QUORATE_ALL_CASES=1 runs 200."""

from __future__ import annotations

import itertools
import random
from collections import defaultdict
from functools import partial
from pathlib import Path

import pytest
import torch

from quorate.loops.federation.masks import packer
from quorate.loops.federation.masks.holder import Holder
from quorate.loops.federation.masks.unmasking import Unmasking
from quorate.programs.rounds.messages import PARAMETERS, Reply, Update, Upload
from tests.loops.federation import histories
from tests.loops.federation.virtual import World
from tests.loops.federation.virtual_fleet import SECONDS, Fleet

pytestmark = pytest.mark.filterwarnings("ignore::quorate.core.errors.QuorateWarning")
STEPS = 40
PROGRAMS = (*histories.PROGRAMS, {"program": "local_sgd", "period": 4, "overlap": 0})


def to_bytes(tensor):
    return tensor.numpy().tobytes()


class Witness:
    """Knows each upload's plain words by its envelope, and each set for which a holder has replied."""

    def __init__(self, monkeypatch, world):
        self.words, self.senders, self.changes, self.sets = {}, {}, {}, {}
        self.models = {to_bytes(histories.create().weight.detach())}
        self.opened = 0
        made = defaultdict(lambda: torch.zeros(histories.create().weight.numel()))
        add_masks, pack, reply = packer.add_masks, packer.MaskingPacker.pack, Holder.reply
        recover, note_model = Unmasking._recover, world.note_model

        def watch_masks(words, subject, holders, own):
            plain = [each.clone() for each in words]
            message = add_masks(words, subject, holders, own)
            self.words[to_bytes(message[-1])] = plain
            self.senders[to_bytes(message[-1])] = own.number
            return message

        def watch_change(own, fragment, change, extras, update):
            tensors = pack(own, fragment, change, extras, update)
            if tensors:
                ((bucket, message, at),) = change.iterate()
                assert (made[own][bucket.place] < update.made).all(), "the same progress is masked twice"
                made[own][bucket.place] = update.made
                self.changes[to_bytes(tensors[str(fragment)][-1])] = (str(bucket.place), bucket.decode(message, at))
            return tensors

        def watch_reply(own, kind, request):
            found = reply(own, kind, request)
            if kind == "sum":
                self.sets[frozenset(map(to_bytes, request["uploads"][0]))] = None
            return found

        def check_sum(own, uploads, *arguments):
            total = yield from recover(own, uploads, *arguments)
            plain = [self.words[to_bytes(each[-1])] for each in uploads.values()]
            for part, terms in zip(total, zip(*plain, strict=True), strict=True):
                assert part.tolist() == sum(each.long() for each in terms).tolist()
            self.opened += 1
            return total

        def watch_model(record, state, summary):
            self.models.add(to_bytes(state["model"][PARAMETERS]))
            note_model(record, state, summary)

        monkeypatch.setattr(packer, "add_masks", watch_masks)
        monkeypatch.setattr(packer.MaskingPacker, "pack", watch_change)
        monkeypatch.setattr(Holder, "reply", watch_reply)
        monkeypatch.setattr(Unmasking, "_recover", check_sum)
        world.note_model = lambda record, state, summary: (watch_model if summary else note_model)(
            record, state, summary
        )

    def require_masked(self, header, tensors):
        if isinstance(header, Upload):
            assert to_bytes(tensors[PARAMETERS][0]) in self.models
        elif isinstance(header, Update):
            assert not header.first_batch
            assert header.report is None or not header.report.values
            for _, *masked, envelope in tensors.values():
                pairs = zip(masked, self.words[to_bytes(envelope)], strict=True)
                assert not any(sent.equal(plain) for sent, plain in pairs if sent.nbytes >= 4)
        else:
            assert tensors.keys() <= ({"masks", "invalid"} if isinstance(header, Reply) else set())

    def require_no_single_update(self):
        assert all(len({self.senders[each] for each in summed}) >= 3 for summed in self.sets)
        assert sum(map(len, self.sets)) == len(frozenset().union(*self.sets))
        by_place = defaultdict(list)
        for summed in self.sets:
            if min(summed) in self.changes:
                by_place[self.changes[min(summed)][0]].append(torch.stack([self.changes[each][1] for each in summed]))
        for found in by_place.values():
            assert all(each.any(1).all() for each in found)
            if found[0].shape[1] < 16:  # so few words may cancel by chance
                continue
            for first, second in itertools.product(found, [*found, 0 * found[0]]):
                errors = (first.sum(0) - second.sum(0) - first).norm(dim=1)
                assert (errors > 0.01 * first.norm(dim=1)).all()


def list_seeds():
    slow = range(2, 200 if histories.ALL_CASES else 12)
    return [0, 1, *(pytest.param(each, marks=pytest.mark.integration) for each in slow)]


@pytest.mark.slow
@pytest.mark.parametrize("seed", list_seeds())
def test_the_server_gets_exact_sums_and_no_single_update(seed, monkeypatch, tmp_path):
    draws = random.Random(seed)
    workers = draws.choice([3, 4, 5])
    settings = PROGRAMS[-1 - seed % 5] | {"secure_aggregation": True, "steps": STEPS, "workers": workers}
    monkeypatch.chdir(tmp_path)
    world = World(monkeypatch, store_every=[1, 7, 1000][seed % 3])
    world.heard = []
    witness = Witness(monkeypatch, world)
    histories.record_rounds(monkeypatch, Path("rounds"))
    fleet = Fleet(world, settings, seed)
    for event in histories.draw_history(seed)[1]:
        time = SECONDS * event.time * STEPS / histories.STEPS
        world.at(time, partial(fleet.cause, event._replace(worker=draws.randrange(workers))))
    weights = [each for each in world.run() if each is not None]

    assert all(each.equal(weights[0]) for each in weights)
    assert all("holds another run" in each or "reloaded" in each for each in fleet.errors), fleet.errors
    assert histories.count_steps_of_last_model(Path("rounds")) > STEPS
    assert histories.compute_loss(weights[0]) < 0.6 * histories.compute_loss(histories.create().weight.detach())
    assert witness.opened > 5
    for _, packet in world.heard:
        witness.require_masked(*packet)
    witness.require_no_single_update()
