import time

from quorate.volunteers.client import Contribution


def test_a_contribution_names_the_share_of_time_between_the_first_and_the_last_computation(monkeypatch):
    clock = iter([10.0, 13.0, 14.0, 18.0])
    monkeypatch.setattr(time, "monotonic", lambda: next(clock))
    contribution = Contribution(samples=1200.0)
    assert str(contribution) == "1,200 samples"
    for _ in range(2):
        with contribution.computing():
            pass
    contribution.updates = 2
    assert str(contribution) == "1,200 samples, computing 88% of the time"
