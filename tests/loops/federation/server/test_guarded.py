"""How rounds wait for audits and sums, with stand-ins for the cryptography and the verdicts."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch

from quorate.loops.federation.audits.periods import CLAIM, END
from quorate.loops.federation.server import guarded
from quorate.loops.federation.server.kinds import make_server
from quorate.programs.rounds.coding import as_messages
from quorate.programs.rounds.messages import Arrival, Farewell, Hello, Pace, Packet, Question, Reply, Update, Upload
from quorate.programs.rounds.rule import Contribution
from tests.loops.federation.server.stand_ins import AUDITED, AUDITOR, MASKED, change, make_model, make_saved, make_setup

OF_AUDITOR = Hello(process=1, auditor=AUDITOR["key"])
WORDS = (torch.ones(1),)


class Audits:
    """Asks the auditor once in each round, which may refuse with the number of a cheat."""

    def __init__(self, settings, questions, observer, count_fault):
        observer.audits = self
        self.questions = questions
        self.count_fault = count_fault
        self.auditor = None
        self.models = []
        self.uploads = {}

    def note_model(self, model, step):
        self.models.append((float(model["parameters"][0]), step))

    def add(self, worker, update, upload):
        self.uploads[worker] = set(upload)

    def check(self, round, record, terms, upload_seconds):
        self.upload_seconds = upload_seconds
        verdict = yield from self.questions.ask(self.auditor, "verdict", terms, 5)
        if isinstance(verdict, str):
            record.excluded.append(int(verdict))
        return round


class Sums:
    """Takes empty words for outdated, and leaves the model as it is."""

    def __init__(self, method, coding, cycle, unmasking, observer, bits, earlier):
        observer.sums = self
        self.coding = coding
        self.sizes = (cycle, bits)
        self.earlier = earlier
        self.keys = unmasking.keys

    def list_notices(self, is_welcome, is_ending):
        return {f"notice {is_welcome} {is_ending}": WORDS}

    def get_terms(self, fragment):
        return SimpleNamespace(write=lambda: f"of fragment {fragment}")

    def read(self, worker, process, update, fragment, tensors):
        words = tensors[str(fragment)]
        return Contribution(process, update, words, {}, {}) if words else None

    def drop_outdated(self, round):
        return round

    def open(self, round, postpone):
        self.used = {worker: each.change is not None for worker, each in round.contributions[0].items()}
        yield from ()
        return round._replace(contributions={})


class Means(guarded.Means):
    """Averages plain numbers that three workers have sent."""

    def add(self, worker, name, tensors):
        self._uploads.setdefault(name, {})[worker] = tensors[name][0]

    def open(self, is_final):
        yield from ()
        names = [name for name, each in self._uploads.items() if len(each) == 3]
        return {name: sum(self._uploads.pop(name).values()) / 3 for name in names}


@pytest.fixture(autouse=True)
def stand_ins(monkeypatch):
    for each in (Audits, Sums, Means):
        monkeypatch.setattr(guarded, each.__name__, each)


class Run:
    """A server that continues a stored state with the workers 1 to 3, and its observer."""

    name = str

    def __init__(self, settings, step=40, **record):
        self.lines = []
        self.log = self.lines.append
        self.note_waiting = print
        self.values = []
        self.note_values = self.values.append
        self.problems = []
        self.now = 100.0
        saved = make_saved(step, **record)
        self.server = make_server(make_setup(**settings), self, self.now, 1, (saved.record, saved.state))
        for worker in (1, 2, 3):
            self.server.join(worker, Hello(process=10 + worker, holder=f"0{worker}"))
        self.welcomes = self.advance()

    def note_problem(self, worker, kind, text):
        self.problems.append((worker, kind))

    def note_model(self, record, state, summary):
        if summary is not None:
            self.values.append(summary.values)

    def advance(self, seconds=0):
        """Return the last packet for each worker."""
        self.now += seconds
        return dict(self.server.advance(self.now))

    def send(self, worker, header, tensors=None, seconds=0):
        self.server.receive(worker, Arrival(Packet(header, tensors or {}), self.now, seconds))

    def update(self, worker, tensors, seconds=0, **fields):
        usual = {"sequence": 1, "version": 10, "step": 44, "made": 4, "fragments": (0,)}
        self.send(worker, Update(**usual | fields), tensors, seconds)


def test_the_auditor_needs_the_name_the_key_and_the_model_but_not_the_settings():
    def find(run=AUDITED, name="carl", hello=OF_AUDITOR, **own):
        return guarded.find_role_problem(make_setup(**run), change(make_setup(), **own), 3, name, hello)

    assert find() is None
    assert "its frozen parameters" in find(frozen=1)
    for problem in (find(run={}), find(name="ben"), find(hello=Hello(process=1, auditor="cd" * 32))):
        assert "its name and its key" in problem


def test_a_worker_under_masks_needs_the_same_setup_and_then_a_listed_key(monkeypatch):
    monkeypatch.setattr(guarded, "find_key_problem", lambda worker, hello, members: (worker, members))
    run = make_setup(**MASKED, members=["cd" * 32])
    assert guarded.find_role_problem(run, run, 2, "ben", Hello(process=1)) == (2, ("cd" * 32,))
    assert "its `workers` is 1" in guarded.find_role_problem(run, make_setup(), 2, "ben", Hello(process=1))


def begin_audit():
    run = Run(AUDITED)
    run.server.join(9, OF_AUDITOR)
    for worker, seconds in ((1, 2), (2, 7)):
        run.update(worker, {"0.0": (torch.ones(64),), CLAIM: WORDS}, seconds)
    run.update(3, {}, fragments=())
    assert run.advance() == {9: Packet(Question(number=0, topic="verdict"), {})}
    return run


def test_a_round_waits_for_its_audit_and_then_its_model_is_known_to_the_next_one():
    run = begin_audit()
    assert run.audits.uploads == {1: {"0.0", CLAIM}, 2: {"0.0", CLAIM}}
    assert run.audits.upload_seconds == 7
    assert run.advance(4) == {}
    run.audits.count_fault(2, "has not opened its period")
    run.send(9, Reply(number=0))
    assert {worker: each.header.faults for worker, each in run.advance().items()} == {1: 0, 2: 1, 3: 0}
    assert run.audits.models == [(40, 40), (pytest.approx(40 - 2 / 3), 44)]  # two of three workers have moved by 1


def test_a_question_ends_at_its_timeout():
    assert begin_audit().advance(5).keys() == {1, 2, 3}


def test_a_question_ends_when_its_receiver_leaves():
    run = begin_audit()
    run.server.leave(9)
    assert run.advance().keys() == {1, 2, 3}
    assert run.audits.auditor is None


def test_a_cheat_gets_no_result_and_cannot_return():
    run = begin_audit()
    run.send(9, Reply(number=0, refusal="2"))
    assert run.advance().keys() == {1, 3}
    run.server.join(2, Hello(process=5))
    run.server.announce(2, Update(sequence=2, version=10, step=48))
    run.update(2, {}, step=48, fragments=())
    assert run.advance() == {}
    assert run.problems == [(2, "excluded")] * 2
    assert [run.server.lacks_last_model(each) for each in (1, 2, 9)] == [True, False, False]


def test_the_auditor_hears_of_the_end_once_on_each_connection():
    run = Run(AUDITED, is_over=True)
    assert run.welcomes.keys() == {1, 2, 3}
    for _ in range(2):
        run.server.join(9, OF_AUDITOR)
        assert run.advance() == {9: Packet(Question(number=0, topic=END))}
        assert run.advance() == {}


def test_a_server_without_a_model_takes_workers_and_the_auditor():
    server = make_server(make_setup(**MASKED, **AUDITED), SimpleNamespace(note_waiting=print), 0, 1, None)
    server.join(1, Hello(process=1))
    server.join(9, OF_AUDITOR)
    assert (server.advance(0), server.list_released()) == ([], set())


def test_sums_have_the_runs_cycle_and_words_and_the_keys_of_present_workers():
    run = Run(MASKED, pace=Pace(period=4, fragments=3))
    run.server.leave(2)
    assert run.sums.sizes == (12, 32)
    assert run.sums.keys == {1: b"\1", 3: b"\3"}


def test_a_masked_round_passes_each_mean_to_its_user(monkeypatch):
    skews = []
    run = Run(MASKED)
    monkeypatch.setattr(
        run.server._rates.watch, "add_measurement", lambda *given, **named: skews.append((*given, named))
    )
    for sequence, skew in ((1, 0.125), (2, 3.0)):
        for worker in (1, 2, 3):
            numbers = {"~loss": [1.5], "skew": [skew]}
            tensors = {name: (worker * torch.tensor(each),) for name, each in numbers.items()}
            run.update(worker, {"0": WORDS, **tensors}, sequence=sequence, step=40 + 4 * sequence)
        assert "notice False False" in run.advance()[1].tensors
    assert "notice True False" in run.welcomes[1].tensors
    assert run.values == [{"loss": 3}] * 2
    assert skews == [(0.25, 3, {"independence": 0.5}), (1, 3, {"independence": 0.5})]


def test_old_and_outdated_changes_stay_out_of_a_sum():
    run = Run(MASKED)
    run.server.join(4, Hello(process=14))
    run.server.join(5, Hello(process=15))
    run.advance()
    run.update(4, {"0": WORDS}, step=4)
    run.update(5, {"0": ()})
    for worker in (1, 2, 3):
        run.update(worker, {"0": WORDS})
    run.advance()
    run.advance(5)
    assert run.sums.used == {1: True, 2: True, 3: True, 4: False}
    assert run.audits.uploads == {}


def test_an_audit_under_masks_gets_the_terms_but_no_logged_values():
    run = Run(MASKED | AUDITED)
    run.server.join(9, OF_AUDITOR)
    for worker in (1, 2, 3):
        run.update(worker, {"0": WORDS, "~loss": WORDS, CLAIM: WORDS})
    assert run.advance()[9].tensors == {"terms.0": "of fragment 0"}
    assert run.audits.uploads[1] == {"0", CLAIM}


def test_a_key_holder_may_leave_at_once_while_the_run_goes_on():
    run = Run(MASKED)
    run.send(2, Farewell())
    assert run.server.list_released() == {2}


def test_the_last_values_are_opened_when_all_scripts_have_ended():
    run = Run(MASKED, is_over=True)
    run.update(1, {"~rare": WORDS}, fragments=())
    for worker in (1, 2, 3):
        run.send(worker, Farewell(stays=True))
    for worker in (1, 2, 3):
        assert run.server.list_released() == set()
        run.update(worker, {"0": WORDS, "~val": (torch.tensor([1.5 * worker]),)}, sequence=2)
        run.send(worker, Farewell())
        run.advance()
    assert run.server.list_released() == {1, 2, 3}
    assert run.values == [{"val": 3}]
    assert run.lines == ["the last `rare` stays masked: too few workers have logged it in time"]


@pytest.mark.parametrize("sign", [Farewell(stays=True), Update(sequence=1, version=10, step=40, has_ended=True)])
def test_the_first_script_that_ends_waits_a_minute_for_one_that_validates(sign):
    run = Run(MASKED, is_over=True)
    run.send(2, sign)
    run.advance(500)
    run.send(1, Farewell())
    run.advance(500)
    run.advance(59)
    assert run.server.list_released() == set()
    run.advance(1)
    assert run.server.list_released() == {1}


def test_nobody_waits_for_the_last_values_of_a_script_that_hangs():
    run = Run(MASKED, is_over=True)
    run.send(1, Farewell())
    run.advance()
    assert run.server.list_released() == {1}


def test_without_masks_there_are_no_terms_and_nobody_waits_for_last_values():
    run = Run(AUDITED, is_over=True)
    assert run.welcomes[1].tensors.keys() == make_model().keys()
    run.send(1, Farewell())
    assert run.server.list_released() == {1}


def test_a_worker_whose_update_has_begun_to_arrive_is_not_called():
    run = Run(AUDITED)
    run.server.announce(3, Update(sequence=1, version=10, step=44))
    run.update(1, {}, fragments=())
    run.advance()
    assert {worker: each.header.kind for worker, each in run.advance(10).items()} == {2: "call"}


def test_a_newer_model_drops_the_waiting_round_and_gets_new_sums():
    run = Run(MASKED | AUDITED)
    earlier = run.sums
    run.server.join(9, OF_AUDITOR)
    for worker in (1, 2, 3):
        run.update(worker, {"0": WORDS})
    assert run.advance().keys() == {9}
    state = {"training": 7, "version": 20, "step": 80}
    run.server.join(4, Hello(process=14, **state))
    run.advance()
    run.send(4, Upload(**state), as_messages(make_model(5)))
    run.send(9, Reply(number=0))
    run.advance()
    assert run.audits.models == [(40, 40), (5, 80)]
    assert run.sums.earlier is earlier
