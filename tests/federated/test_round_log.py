from __future__ import annotations

from quorate.federated.round_log import RoundLog, read_rounds


def test_a_round_has_a_line_and_a_resumed_run_removes_later_ones(tmp_path):
    rounds = RoundLog(tmp_path)
    rounds.record_request([4, 2], 10)
    rounds.record_reply_bytes(7)
    rounds.record_accepted(4)
    rounds.record_failure(2, "it vanished")
    rounds.finish_round(1, 2.5)
    rounds.record_request([1, 3], 10)
    rounds.record_reply_bytes(7)
    rounds.record_refused(3, "NaN", malicious=True)
    rounds.record_stragglers([1])
    rounds.finish_round(2, 4.0)
    first, second = read_rounds(tmp_path)
    assert first == {
        "round": 1,
        "clock_seconds": 2.5,
        "asked": [2, 4],
        "accepted": [4],
        "refused": [],
        "gone": [{"client": 2, "why": "it vanished", "hostile": False}],
        "late": [],
        "bytes_up": 7,
        "bytes_down": 20,
    }
    assert second["refused"] == [{"client": 3, "why": "NaN", "hostile": True}]
    assert second["late"] == [1]
    RoundLog(tmp_path, after=1).finish_round(2, 9.0)
    assert [each["clock_seconds"] for each in read_rounds(tmp_path)] == [2.5, 9.0]


def test_without_a_folder_nothing_is_written(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    RoundLog().finish_round(1, 0.0)
    assert list(tmp_path.iterdir()) == []


def test_replies_to_a_round_that_has_begun_anew_are_not_listed_as_accepted(tmp_path):
    rounds = RoundLog(tmp_path)
    for accepted in ([1, 2], [1, 3]):
        rounds.record_restart()
        for client in accepted:
            rounds.record_accepted(client)
    rounds.finish_round(1, 2.5)
    assert read_rounds(tmp_path)[0]["accepted"] == [1, 3]
