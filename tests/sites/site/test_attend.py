"""What a site decides anew, without a server."""

from __future__ import annotations

import pytest

from quorate.core.errors import RecipeError
from quorate.network.identity import provisioning
from quorate.sites.home.site import Training, now
from quorate.sites.protocol import Notice, Offer
from quorate.sites.site.attend import Attendant


@pytest.fixture
def restarted(tmp_path):
    """Return a function that starts a site which knows a training, and connects it."""
    provisioning.init(tmp_path / "net", hosts=["127.0.0.1"])
    provisioning.invite(tmp_path / "net", "north")
    (tmp_path / "rules.toml").write_text('tasks = ["table"]\n')

    def start(**facts):
        bundle = tmp_path / "net" / "invitations" / "north.json"
        attendant = Attendant(bundle, tmp_path / "home", tmp_path, tmp_path / "rules.toml", log=lambda text: None)
        attendant.site.create()
        training = Training(id="0" * 16, name="first", offered=now(), **facts)
        attendant.site.save(training)
        attendant._handle_notice(Notice(revision=1, trainings=(Offer(id=training.id, name="first"),)))
        return attendant

    return start


def test_a_persons_refusal_survives_a_restart_and_changed_rules(restarted):
    attendant = restarted(state="refused", decided_by="Ada Kern", why="not now")
    attendant._reset_decisions()
    (training,) = attendant.site.trainings()
    assert (training.state, training.why) == ("refused", "not now")


@pytest.mark.parametrize(
    ("before", "after"),
    [("asked", "cancelled"), ("accepted", "cancelled"), ("training", "training"), ("ended", "ended")],
)
def test_withdrawn_offer_updates_the_state_of_the_training(restarted, before, after):
    attendant = restarted(state=before)
    attendant._handle_notice(Notice(revision=2))
    assert [each.state for each in attendant.site.trainings()] == [after]  # `_train` ends what runs here


def test_a_training_that_was_over_when_the_site_came_back_does_not_run(restarted):
    attendant = restarted(state="training", started=now())
    attendant._open = {}
    attendant._handle_notice(Notice(revision=2))
    assert [each.state for each in attendant.site.trainings()] == ["ended"]


def test_what_the_rules_refused_is_checked_again_after_a_restart(restarted):
    attendant = restarted(state="refused", decided_by="rules", why="`files` does not allow `a.csv`")
    assert [each.state for each in attendant.site.trainings()] == ["offered"]


def test_what_was_accepted_before_a_restart_is_decided_again_before_the_server_hears_of_it(restarted):
    attendant = restarted(state="accepted", decided_by="rules")
    rules = attendant._read_rules()
    assert attendant._build_report(0).decisions == {}
    assert attendant._needs_decision(attendant._next_training(rules), rules)


def test_a_persons_refusal_survives_a_damaged_record(restarted):
    attendant = restarted(state="asked")
    training = attendant.site.decide("first", refuse=True, who="Ada Kern")
    record = attendant.site.recipe(training.id).with_suffix(".json")
    record.write_text(record.read_text()[:40])
    attendant._check_home()
    assert "is damaged" in attendant.site.events()[-1]["text"]
    attendant._handle_notice(Notice(revision=2, trainings=(Offer(id=training.id, name="first", recipe="seed = 1"),)))
    assert [(each.state, each.decided_by) for each in attendant.site.trainings()] == [("refused", "Ada Kern")]


def test_refusal_is_kept_when_the_server_withdraws_the_training(restarted):
    attendant = restarted(state="refused", decided_by="rules", why="`files` does not allow `a.csv`")
    attendant._handle_notice(Notice(revision=2))
    assert [(each.state, each.why) for each in attendant.site.trainings()] == [
        ("refused", "`files` does not allow `a.csv`")
    ]


def test_a_missing_gpu_stops_the_start_unless_an_option_replaces_the_rule(restarted, tmp_path):
    (tmp_path / "rules.toml").write_text('tasks = ["table"]\ndevice = "cuda"\nthreads = 2\n')
    place = tmp_path / "net" / "invitations" / "north.json", tmp_path / "home", tmp_path, tmp_path / "rules.toml"
    with pytest.raises(RecipeError, match='`device = "cuda"` is given, but PyTorch finds no GPU'):
        Attendant(*place)._read_rules()
    rules = Attendant(*place, device="cpu")._read_rules()
    assert (rules.device, rules.threads) == ("cpu", 2)
