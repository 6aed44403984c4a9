from __future__ import annotations

import json
import math
from pathlib import Path

import pytest
import torch
from safetensors.torch import save

from quorate.core.errors import DataError, QuorateError, RecipeError
from quorate.core.keys import Signer, seal
from quorate.core.log import Problem
from quorate.loops.federation.audits.auditor import Auditor
from quorate.loops.federation.audits.periods import LABEL, Claim, commit, describe_case
from quorate.loops.federation.masks.holder import Holder, add_masks
from quorate.loops.federation.masks.unmasking import Committee
from quorate.loops.federation.masks.words import (
    encode_numbers,
)
from quorate.loops.federation.questions import write_bytes
from quorate.privacy.secure_aggregation.common.openings import open_masks
from quorate.privacy.secure_aggregation.key_holders import KeyHolders
from quorate.programs.rounds.messages import (
    Arrival,
    Farewell,
    InvalidMessage,
    Packet,
    Question,
    Reply,
)
from quorate.proofs.state import digest_of_state
from quorate.runs.federation.auditor import AuditedClient
from tests.loops.federation.audits.parts import KEY, SETTINGS, SIGNER, descend, make_loop, make_trainee
from tests.loops.federation.masks.parts import (
    Notes,
    make_terms,
    make_update,
)

WORKER = 2
CLIENT = AuditedClient(number=1, key=SIGNER.public.hex(), data=Path("copy"))
SIGNERS = {1: Signer(bytes([1]) * 32), WORKER: SIGNER, 3: Signer(bytes([3]) * 32)}
SALT = bytes(range(32))
CONFIRMED = "step 4: the update of client 1 is confirmed"


def make_state(first, second):
    return {"0/momentum_buffer": torch.tensor([first]).float(), "1/momentum_buffer": torch.tensor([second]).float()}


class Case:
    """A period of two steps, computed by hand: the momentum goes from (2, 0) over (4, 4) to (5, 6)."""

    def __init__(self, **settings):
        self.settings = SETTINGS.model_copy(update=settings)
        self.update = make_update()
        self.states = {
            "model": {"parameters": torch.tensor([1.0, 2.0]), "statistics": torch.tensor([50.0])},
            "before": make_state(2, 0),
            "after": make_state(5, 6),
        }
        self.upload = {"0.0": (torch.tensor([9.0, 10.0]),), "statistics": (torch.tensor([50.0]),)}
        self.root = b""
        self.terms = {}

    def mask(self, words=(45, 50), peak=20.0, length=2 * 181**0.5, carry=0):
        """Send words for a weight of 2; with a limit of 40 and 100 levels, each stands for a change of 0.2."""
        members = tuple(each.public.hex() for each in SIGNERS.values())
        self.settings = self.settings.model_copy(update={"secure_aggregation": True, "members": members})
        self.update = make_update(samples=64)
        holders = {number: Holder(number, each, self.settings.pinned, 0) for number, each in SIGNERS.items()}
        rows = Committee(5, {number: each.key for number, each in holders.items()}).announce()
        terms = make_terms([21], bits=16, capacity=327, holders=rows)
        digits = encode_numbers(torch.tensor([length, 100.0], dtype=torch.float64))
        digits[0] += carry  # a digit has 22 bits
        digits[2] -= carry * 2**22
        peaks = torch.tensor([peak / 40 / terms.peak_unit]).int()
        own, self.root = open_masks(KeyHolders(), holders[WORKER].begin_upload())
        masked = add_masks((torch.tensor(words).short(), peaks, digits), terms.compute_subject(0), rows, own)
        self.upload = {"0": (torch.tensor([terms.number]), *masked)}
        self.terms = {"terms.0": terms.write()}
        return self

    def make_question(self, worker=WORKER, signer=SIGNER, **claimed):
        claim = Claim(
            model=digest_of_state(self.states["model"]).hex(),
            steps=(1, 3),
            before=commit(self.states["before"], SALT),
            after=commit(self.states["after"], SALT),
            threads=1,
        ).model_copy(update=claimed)
        upload = self.upload | {"claim": write_bytes(claim.model_dump_json().encode())}
        signature = signer.sign(describe_case(worker, self.settings, self.update, upload))
        opening = {"secrets": write_bytes(signature + SALT + self.root)[0]}
        for prefix, state in self.states.items():
            opening |= {f"{prefix}/{name}": each for name, each in state.items()}
        facts = [worker, self.settings.model_dump(mode="json"), self.update.model_dump(mode="json")]
        tensors = {f"upload/{name}": each for name, each in upload.items()}
        tensors["facts"] = write_bytes(json.dumps(facts).encode())
        tensors["opening"] = write_bytes(seal(save(opening), KEY.public, LABEL))
        return Packet(Question(number=6, topic="verdict"), tensors | self.terms)


class Link(Notes):
    def __init__(self, packet):
        super().__init__()
        self.packets = [packet, Packet(Question(number=7, topic="end"))]
        self.sent = []
        self.send = self.sent.append

    async def receive(self, deadline):
        return Arrival(self.packets.pop(0), 0.0)


def judge(auditor, case, **changes):
    """Return the line in the auditor's log; the server must learn no reason."""
    link = Link(case.make_question(**changes))
    auditor.serve(link)
    (line,) = link.lines
    assert link.sent == [Packet(Reply(number=6, refusal="" if line == CONFIRMED else "not confirmed"))]
    assert isinstance(line, Problem) == (line != CONFIRMED)
    return line


@pytest.fixture(scope="module")
def auditor():
    return Auditor(lambda _: make_loop(), [CLIENT], KEY)


def test_an_honest_period_is_confirmed_without_a_tolerance(auditor):
    assert judge(auditor, Case()) == CONFIRMED
    assert judge(auditor, Case().mask(length=2 * 181**0.5 + 5e-5)) == CONFIRMED  # a length may round differently


def test_the_replay_has_the_workers_data_steps_and_seed():
    batches = []
    loop = make_loop(lambda *arguments: batches.append(descend(*arguments)))
    judge(Auditor({CLIENT.data: loop}.get, [CLIENT], KEY), Case())
    assert batches[-2:] == [make_trainee(make_loop()).take_step(each, WORKER, SETTINGS.seed) for each in (1, 3)]


def test_only_a_listed_workers_signed_and_valid_case_is_replayed(auditor):
    assert "list lacks that client" in judge(auditor, Case(), worker=1)
    assert "not signed" in judge(auditor, Case(), signer=SIGNERS[1])
    assert "RecipeError" in judge(auditor, Case(overlap=1))


def test_each_opened_state_must_be_the_committed_one(auditor):
    for name in ("model", "before", "after"):
        assert "other states than it has committed to" in judge(auditor, Case(), **{name: "ab"})


def test_a_period_without_a_commitment_begins_with_a_new_optimizer(auditor):
    assert "its change has a relative error of 0.12" in judge(auditor, Case(), before="")  # against (7.5, 10)


def test_errors_within_the_tolerance_are_confirmed(auditor):
    case = Case(tolerance=0.1)
    case.upload = {"0.0": (torch.tensor([9.0, 8.7]),), "statistics": (torch.tensor([45.1]),)}
    case.states["after"] = make_state(4.25, 6)  # compared with the length of all momenta, 7.8
    assert judge(auditor, case) == CONFIRMED


@pytest.mark.parametrize(
    ("upload", "after", "says"),
    [
        ({"0.0": [9, 8.5]}, {}, "its change has a relative error of 0.11"),
        ({"statistics": [55.5]}, {}, "`statistics` has a relative error of 0.11"),
        ({}, {"1/momentum_buffer": [6.83]}, "`momentum_buffer` has a relative error of 0.11"),
        ({}, {"1/momentum_buffer": [math.nan]}, "relative error of nan"),
        ({}, {"1/momentum_buffer": [[6.0]]}, "another kind of state"),
        ({}, {"1/more": [0.0]}, "another kind of state"),
    ],
)
def test_errors_beyond_the_tolerance_are_named(auditor, upload, after, says):
    case = Case(tolerance=0.1)
    case.upload |= {name: (torch.tensor(each),) for name, each in upload.items()}
    case.states["after"] |= {name: torch.tensor(each) for name, each in after.items()}
    assert judge(auditor, case).endswith(says)


def test_other_buffers_have_no_tolerance():
    loop = make_loop()
    loop.model.register_buffer("code", torch.tensor([200], dtype=torch.uint8))
    case = Case(tolerance=0.1)
    case.upload["buffers"] = (loop.model.code + 1,)
    assert "`buffers` has a relative error" in judge(Auditor(lambda _: loop, [CLIENT], KEY), case)


def test_a_large_part_of_the_optimizers_state_does_not_hide_a_small_one():
    def step(model, optimizer, x, y):
        descend(model, optimizer, x, y)
        optimizer.state[model[0]]["square"] = torch.zeros(1)

    case = Case(tolerance=0.1)
    case.states["after"]["0/square"] = torch.tensor([0.02])
    assert "`square` has a relative error of 0.02" in judge(Auditor(lambda _: make_loop(step), [CLIENT], KEY), case)


@pytest.mark.parametrize(
    ("tolerance", "sent", "says"),
    [
        (1e-6, {"words": (44, 50), "peak": 20.0002}, CONFIRMED),  # each is rounded the other way
        (0.1, {"words": (45, 43), "peak": 18.1, "length": 20}, CONFIRMED),
        (0.0, {"words": (44, 50)}, ": its change has"),
        (0.01, {"words": (43, 50)}, ": its change has a relative error of 0.015"),
        (0.1, {"peak": 22.2}, "the size of its change has a relative error of 0.11"),
        (0.0, {"words": (45, 50), "peak": 20.0002}, "the size of its change"),
        (0.0, {"length": 26.91}, "or its length"),
        (0.0, {"carry": 1}, "not encoded as agreed"),
    ],
)
def test_all_that_is_masked_is_compared(auditor, tolerance, sent, says):
    assert says in judge(auditor, Case(tolerance=tolerance).mask(**sent))


def test_the_holders_must_have_got_the_opened_masks(auditor):
    case = Case().mask()
    case.upload["0"][-1][-70] ^= 1  # in the last holder's seeds, before the signature
    assert "masks don't follow" in judge(auditor, case)


def test_a_failure_of_the_auditors_machine_accuses_nobody():
    errors = []

    def step(*_):
        if errors:
            raise errors.pop()

    auditor = Auditor(lambda _: make_loop(step), [CLIENT], KEY)
    errors.append(ValueError("a forged state"))
    assert "can't be replayed" in judge(auditor, Case())
    unreadable = DataError("a sample can't be read")
    unreadable.__cause__ = OSError()
    for error in (MemoryError(), torch.OutOfMemoryError(), unreadable):
        errors.append(error)
        with pytest.raises(type(error)):
            judge(auditor, Case())


def test_the_auditors_own_errors_are_found_at_the_start():
    with pytest.raises(DataError, match="no client"):
        Auditor(lambda _: make_loop(), [], KEY)
    with pytest.raises(RecipeError, match="returns a `NoneType`"):
        Auditor(lambda _: None, [CLIENT], KEY)
    loops = {CLIENT.data: make_loop(lambda model, *_: model[0].data.fill_(math.nan)), None: make_loop()}
    with pytest.raises(QuorateError, match="same two steps"):
        Auditor(loops.get, [CLIENT, AuditedClient(number=2, key=CLIENT.key)], KEY)


def test_a_packet_that_is_no_question_is_refused(auditor):
    with pytest.raises(InvalidMessage, match="unexpected `farewell`"):
        auditor.serve(Link(Packet(Farewell())))
