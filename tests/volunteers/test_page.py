from __future__ import annotations

from html.parser import HTMLParser

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.volunteers import page


class _Tags(HTMLParser):
    def __init__(self):
        super().__init__()
        self.tags, self.text = [], []

    def handle_starttag(self, tag, attrs):
        self.tags.append((tag, dict(attrs)))

    def handle_data(self, data):
        self.text.append(data)


def read(name, reason, state="running", loss=()):
    row = {"name": name, "samples": 1234567.0, "share": 1.0, "state": "excluded", "reason": reason}
    facts = {"round": 3, "rounds": 10, "seconds_left": 1158.0, "accuracy": 0.5, "samples": 1234567.0, "loss": loss}
    parser = _Tags()
    parser.feed(page.html({"name": name, "state": state, "volunteers": [row], **facts}, "quorate volunteer join x"))
    return parser


@pytest.mark.integration
@given(name=st.text(), reason=st.text())
def test_text_of_volunteers_never_becomes_markup(name, reason):
    plain, found = read("a", "b"), read(name, reason)
    assert found.tags == plain.tags


def test_the_page_shows_progress_and_credits_and_loads_nothing():
    found = read("<script>", "forged", loss=[(1, 2.0), (2, 1.0)])
    text = " ".join(found.text)
    for part in (
        "<script>",
        "1,234,567",
        "excluded: forged",
        "3 of 10",
        "50.0%",
        "quorate volunteer join x",
        "19.3 min",
    ):
        assert part in text, part
    assert {tag for tag, _ in found.tags}.isdisjoint({"script", "img", "link", "iframe"})
    assert ("meta", {"http-equiv": "refresh", "content": "10"}) in found.tags
    assert not any("http-equiv" in attributes for _, attributes in read("a", "b", state="over").tags)
