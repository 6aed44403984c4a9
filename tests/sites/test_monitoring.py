"""What programs that watch a server or a site read."""

from __future__ import annotations

import json
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

from quorate.network.identity import provisioning
from quorate.network.identity.credentials import ClientIdentity
from quorate.sites import monitoring
from quorate.sites.home.site import Site, Training, now
from quorate.sites.queue.entries import Queue
from tests.network.conftest import healthy  # noqa: F401

prometheus = pytest.importorskip("prometheus_client.parser")


def read(watched, path="/metrics"):
    with monitoring.serve_monitoring("0", watched, lambda text: None) as address, urlopen(address + path) as answer:
        return answer.read().decode()


def values(text):
    families = prometheus.text_string_to_metric_families(text)
    return {(each.name, *each.labels.values()): each.value for family in families for each in family.samples}


@pytest.fixture
def site(tmp_path):
    held = Site(tmp_path / "home")
    held.create()
    held.save(Training(id="0" * 16, name='a"b\n', state="ended", started=now(), epsilon=2.5))
    held.note_sent("0" * 16, bytes=700, kind="train", round=0)
    held.note_sent("0" * 16, bytes=50, kind="train", round=1)
    return held


@pytest.fixture
def identity(tmp_path):
    provisioning.init(tmp_path / "net")
    return ClientIdentity.load(provisioning.invite(tmp_path / "net", "north").bundle)


def test_a_site_says_what_was_sent_and_spent(site, identity):
    found = values(read(monitoring.watch_site(site, identity, lambda: True), "/metrics?x=1"))
    assert found["quorate_sent_bytes",] == 750
    assert 2.5 <= found["quorate_epsilon", "all"] == found["quorate_epsilon", "365 days"] < 2.5 + 1e-9
    assert found["quorate_trainings", "ended"] == 1


@pytest.mark.integration
def test_health_is_503_without_a_server_connection(site, identity):
    assert json.loads(read(monitoring.watch_site(site, identity, lambda: True), "/health")) == {
        "ok": True,
        "problem": "",
    }
    with pytest.raises(HTTPError) as error:
        read(monitoring.watch_site(site, identity, lambda: False), "/health")
    assert error.value.code == 503
    with error.value as reply:
        assert json.loads(reply.read())["problem"] == "the server can't be reached"


def test_queue_metrics_show_connected_sites_and_waiting_trainings(tmp_path):
    queue = Queue(tmp_path)
    (tmp_path / "first.toml").write_text("")
    queue.refresh()
    queue.save_sites([{"name": "north", "state": "connected", "expires": "2027-01-01T00:00:00+00:00"}])
    found = values(read(monitoring.watch_queue(queue)))
    assert found["quorate_trainings", "waiting"] == found["quorate_site_connected", "north"] == 1
    assert found["quorate_certificate_ends_seconds", "north"] == 1798761600
