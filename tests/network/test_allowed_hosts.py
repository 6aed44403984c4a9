"""Servers without a password refuse requests that other web pages send through a browser."""

from __future__ import annotations

from contextlib import closing
from http.client import HTTPConnection
from urllib.parse import urlsplit

import pytest
from starlette.datastructures import Headers

from quorate.core.errors import RecipeError
from quorate.network.allowed_hosts import AllowedHosts, parse_names
from quorate.network.http_refusal import Refused
from quorate.serving.endpoint import http_endpoint
from quorate.serving.language import endpoint as language
from quorate.sites import monitoring

NAMES = ["proxy.example", "https://other.example:8443/"]


@pytest.fixture(scope="module", params=["predictions", "completions", "monitoring"])
def url(request):
    if request.param == "monitoring":
        served = monitoring.serve_monitoring("0", monitoring.Watched(lambda: iter(())), lambda text: None, NAMES)
    else:
        api = None if request.param == "predictions" else language.completions_api(None)
        served = http_endpoint.listening("127.0.0.1:0", http_endpoint.Endpoint(None, dict, dict), api, NAMES)
    with served as found:
        yield found


@pytest.mark.integration
def test_only_own_and_named_hosts_and_origins_are_answered(url):
    for status, headers in (
        (200, {}),
        (200, {"Host": "LOCALHOST:9000", "Origin": "http://localhost:9000"}),
        (200, {"Host": "[::1]:9000"}),
        (200, {"Host": "[::1]"}),
        (200, {"Host": "proxy.example", "Origin": "https://proxy.example"}),
        (200, {"Host": "other.example", "Origin": "https://other.example:8443"}),
        (200, {"Origin": "https://proxy.example:443"}),
        (421, {"Host": "rebound.example", "Origin": "http://rebound.example"}),
        (421, {"Host": "127.0.0.1.rebound.example"}),
        (421, {"Host": "rebound.example@127.0.0.1"}),
        (421, {"Host": "["}),
        (421, {"Host": "localhost:" + "9" * 5000}),
        (403, {"Origin": "http://rebound.example"}),
        (403, {"Origin": "http://rebound.example", "X-Forwarded-Host": "rebound.example"}),
        (403, {"Origin": "http://127.0.0.1:1"}),
        (403, {"Origin": "https://other.example"}),
        (403, {"Origin": "null"}),
    ):
        with closing(HTTPConnection(urlsplit(url).netloc, timeout=20)) as connection:
            connection.request("GET", "/metrics", headers=headers)
            answer = connection.getresponse()
            text = answer.read().decode()
        assert answer.status == status, headers
        if headers.get("Origin") == "http://rebound.example":
            assert "--allow-host rebound.example" in text


def test_a_server_for_the_network_accepts_every_host_until_one_is_named():
    headers = Headers({"Host": "model:8000"})
    AllowedHosts.for_programs("0.0.0.0", "0.0.0.0", ()).require_host(headers)
    for host, bound, names in (("0.0.0.0", "0.0.0.0", NAMES), ("laptop", "127.0.1.1", []), ("::1", "::1", [])):
        with pytest.raises(Refused, match="does not answer under the name 'model:8000'"):
            AllowedHosts.for_programs(host, bound, parse_names(names)).require_host(headers)


@pytest.mark.parametrize("name", ["", "*", "*.example.org", "example.org/page", "a,b", "example.org:99999"])
def test_invalid_host_name_is_refused(name):
    with pytest.raises(RecipeError, match="--allow-host takes NAME or NAME:PORT"):
        parse_names([name])
