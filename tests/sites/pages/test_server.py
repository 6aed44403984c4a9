"""Who may see a page, and change something."""

from __future__ import annotations

import re
from http.client import HTTPConnection
from urllib.parse import urlencode, urlsplit

import pytest
from markupsafe import Markup

from quorate.core.errors import QuorateError, RecipeError
from quorate.core.log import Problem
from quorate.sites.pages import markup, server
from quorate.sites.pages.server import Page, serve_page


class Browser:
    """Sends requests to a page, as a browser that has opened its address."""

    def __init__(self, url):
        self.at = urlsplit(url)
        self.secret = self.at.query.partition("=")[2]
        self.own = {"Host": self.at.netloc, "Origin": f"http://{self.at.netloc}"}
        self.cookie = {}

    def ask(self, method="GET", path="/", fields=None, **headers):
        """Return status, headers and body."""
        connection = HTTPConnection(self.at.hostname, self.at.port, timeout=60)
        sent = {**(self.own if method == "POST" else {}), **self.cookie, **headers}
        connection.request(method, path, None if fields is None else urlencode(fields), sent)
        answer = connection.getresponse()
        text = answer.read().decode()
        connection.close()
        return answer.status, answer.headers, text

    def open(self):
        """Open the whole address, and keep the cookie."""
        status, headers, text = self.ask(path=f"/?{self.at.query}")
        assert status == 200
        self.cookie = {"Cookie": f"other=1; {headers['Set-Cookie'].partition(';')[0]}"}
        return headers, text


@pytest.fixture
def done():
    return []


@pytest.fixture
def browser(done, tmp_path):
    def act(form):
        if form.get("do") != "it":
            raise RecipeError("this can't be done", "do it")
        done.append(form)
        return "It <i>is</i> done."

    (tmp_path / "report.html").write_text("<script>draw()</script>")
    page = Page(lambda: ("title", Markup("<h1>all</h1>")), act, {"a b": tmp_path / "report.html"}.get)
    with serve_page("0", page, lambda text: None) as url:
        yield Browser(url)


def test_a_page_opens_with_its_secret_only_and_a_cookie_keeps_it(browser):
    assert browser.ask()[0] == 403
    assert browser.ask(path="/?token=guessed")[0] == 403
    assert browser.ask(Cookie="quorate-00000000=guessed")[0] == 403
    headers, _ = browser.open()
    assert headers["Set-Cookie"].endswith("; Path=/; HttpOnly; SameSite=Strict")
    status, _, text = browser.ask()
    assert status == 200
    assert "<h1>all</h1>" in text
    assert browser.secret not in text


def test_form_post_redirects_and_shows_its_message_once(browser, done):
    browser.open()
    status, headers, _ = browser.ask("POST", fields={"do": "it", "why": "é & <b>"})
    assert (status, headers["Location"], done) == (303, "/", [{"do": "it", "why": "é & <b>"}])
    assert "is</i>" not in browser.ask(path="/?live")[2]
    assert browser.ask("HEAD")[0] == 200
    assert "It &lt;i&gt;is&lt;/i&gt; done." in browser.ask()[2]
    assert "done." not in browser.ask()[2]


def test_a_refused_form_shows_the_page_and_the_reason(browser, done):
    browser.open()
    status, _, text = browser.ask("POST", fields={"do": "else"})
    assert (status, done) == (409, [])
    assert "<h1>all</h1>" in text
    assert "Nothing was changed: this can&#39;t be done (do it)" in text


@pytest.mark.parametrize(
    "headers",
    [
        {"Origin": "http://elsewhere.example"},
        {"Origin": "null"},
        {"Origin": ""},
        {"Origin": "http://127.0.0.1:1"},
        {"Cookie": ""},
        {"Host": "rebound.example"},
        {"Host": "rebound.example", "Origin": "http://rebound.example"},
    ],
)
def test_other_pages_of_the_browser_can_change_nothing(browser, done, headers):
    browser.open()
    assert browser.ask("POST", fields={"do": "it"}, **headers)[0] in (403, 421)
    assert done == []


def test_dns_rebinding_host_is_refused(browser):
    browser.open()
    assert browser.ask(Host="rebound.example:80")[0] == 421
    assert browser.ask(path=f"/?{browser.at.query}", Host="127.0.0.1.rebound.example")[0] == 421


def test_a_tunnel_may_have_another_port(browser, done):
    browser.open()
    own = {"Host": "localhost:9000", "Origin": "http://localhost:9000"}
    assert browser.ask("POST", fields={"do": "it"}, **own)[0] == 303


@pytest.mark.parametrize("host", ["page.example", "page.example:443", "127.0.0.1:8080"])
def test_a_named_proxy_may_keep_or_replace_the_host(host):
    log, page = [], Page(lambda: ("", Markup("")), lambda form: "")
    with serve_page("0", page, log.append, ["Page.Example"]) as url:
        browser = Browser(url)
        assert log[-1].endswith(f" https://page.example/?token={browser.secret}")
        assert browser.ask(path=f"/?{browser.at.query}", Host=host)[0] == 200
        browser.open()
        assert browser.ask("POST", fields={}, Host=host, Origin="https://page.example")[0] == 303
        for other in ("https://page.example:8443", "https://a.page.example", "https://page.example.org"):
            assert browser.ask("POST", fields={}, Host=host, Origin=other)[0] == 403


def test_a_proxy_that_is_not_named_has_to_forward_its_name_or_is_told_the_option(browser):
    browser.open()
    form = {"method": "POST", "fields": {"do": "it"}, "Origin": "https://page.example:8443"}
    assert browser.ask(**form, **{"X-Forwarded-Host": "page.example:8443"})[0] == 303
    assert browser.ask(**form, **{"X-Forwarded-Host": "page.example:8443", "Cookie": ""})[0] == 403
    for status, headers in ((403, {}), (421, {"Host": "page.example:8443"})):
        found, _, text = browser.ask(**form, **headers)
        assert found == status
        assert "--allow-host page.example:8443" in text


def test_large_forms_are_not_read(browser):
    browser.open()
    assert browser.ask("POST", **{"Content-Length": "99999999"})[0] == 413


def test_only_the_script_of_the_page_runs_and_reports_are_kept_apart(browser):
    headers, text = browser.open()
    policy = headers["Content-Security-Policy"]
    assert "unsafe" not in policy
    for tag, name in (("script", "script-src"), ("style", "style-src")):
        (inside,) = re.findall(f"<{tag}>(.*?)</{tag}>", text, re.DOTALL)
        assert f"{name} {markup.hash_source(inside)};" in policy
    assert not re.findall(r"\b(src|href)=[\"']?(http|//)", text)
    status, headers, text = browser.ask(path="/report/a%20b")
    assert (status, text) == (200, "<script>draw()</script>")
    assert headers["Content-Security-Policy"].startswith("sandbox allow-scripts")
    assert browser.ask(path="/report/..%2Fa")[0] == 404


def test_an_error_is_shown_and_the_server_continues():
    def fails():
        raise ValueError("<b>damaged</b>")

    with serve_page("0", Page(fails, lambda form: ""), lambda text: None) as url:
        browser = Browser(url)
        for _ in range(2):
            status, _, text = browser.ask(path=f"/?{browser.at.query}")
            assert status == 500
            assert "&lt;b&gt;damaged&lt;/b&gt;" in text


@pytest.mark.integration
def test_a_page_for_other_machines_says_what_that_means(monkeypatch):
    page, log = Page(lambda: ("", Markup("")), lambda form: ""), []
    with serve_page("127.0.0.2:0", page, log.append):
        assert not [line for line in log if isinstance(line, Problem)]
    monkeypatch.setattr(server, "is_loopback", lambda host: False)
    with serve_page("127.0.0.1:0", page, log.append):
        (warning,) = [line for line in log if isinstance(line, Problem)]
    assert "can be reached from other machines" in warning
    assert "not encrypted" in warning
    assert "--allow-host NAME" in warning
    for wrong in ("page", "127.0.0.1:99999"):
        with pytest.raises(QuorateError), serve_page(wrong, page, log.append):
            pass
