"""The forecast length of a run, and the record of a recovered model."""

from __future__ import annotations

from quorate.programs.rounds.messages import Schedule, Upload
from quorate.programs.rounds.record import Record
from quorate.programs.rounds.recovery import Recovered
from quorate.programs.rounds.scripts import Scripts
from tests.programs.rounds.parts import WHOLE, vary

RECORD = Record(
    training=1, version=5, step=20, pace=vary(WHOLE, boost=3.0), scripts=Scripts(schedule=Schedule(clock=60))
)


def test_the_rest_of_a_clock_passes_at_the_present_boost():
    assert [RECORD.forecast_steps(each) for each in (100, 50, None)] == [20 + 14, 20, None]
    assert vary(RECORD, pace=vary(WHOLE, boost=0.5)).forecast_steps(100) == 20 + 40
    assert vary(RECORD, is_over=True).forecast_steps(100) == 20
    assert vary(RECORD, scripts=Scripts()).forecast_steps(100) == 100


def test_a_newer_model_keeps_what_is_known_of_the_workers():
    stored = vary(RECORD, workers=[1, 2], suspects=[2], excluded=[3], returned_to=4)
    updated = Recovered(Upload(version=7, step=28), {}, [1]).update_record(stored)
    assert updated == vary(stored, version=7, step=28, pace=vary(stored.pace, number=1))


def test_only_new_runs_warm_up_their_newcomers():
    assert not RECORD.warms_up
    assert Recovered(Upload(), {}, [1]).make_record(1, WHOLE).warms_up
