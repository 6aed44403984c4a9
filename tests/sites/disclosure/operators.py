"""Operators for the sites of `tests.sites.disclosure.federation`."""

from quorate.sites.site import work


def approve_requests(monkeypatch):
    """Let operators approve each request that waits before its data are read."""
    decide = work.decide

    def decide_and_approve(place, id, rules):
        decide(place, id, rules)
        if place.site.load(id).state == "asked":
            place.site.decide(id, refuse=False, who="operator")
            decide(place, id, rules)

    monkeypatch.setattr(work, "decide", decide_and_approve)
