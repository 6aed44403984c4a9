"""Start each server of the release, send it requests, and write `routes.txt`.

    cd COPY_OF_THIS_FOLDER && PYTHONPATH=CHECKOUT_OF_THE_RELEASE python record_routes.py

It is written as a user's script for version 0.3; tests call it with today's code. Lines of the file:

    SERVER METHOD PATH STATUS MEDIA_TYPE KEYS...    an HTTP route, and the keys of its answer if that is JSON
    SERVER gRPC /SERVICE/METHOD                     a method that the server implements
    message CLASS KIND FIELDS...                    a header on the wire; `=` follows fields that have a default
"""

import asyncio  # noqa: I001  ruff takes modules that have moved since 0.3 for those of another package
import http.client
import json
import socket
import ssl
from contextlib import closing, contextmanager
from importlib import import_module
from ipaddress import ip_address
from pathlib import Path
from urllib.parse import urlsplit

import grpc
from make_samples import SERVE, Command, attend, redirect_sites

from quorate.core.settings import FederationSettings
from quorate.core.tiers import Tier
from quorate.engines.grpc.identity import x509
from quorate.engines.grpc.identity.credentials import ClientIdentity
from quorate.engines.grpc.peers.credentials import HOST, port_identity
from quorate.engines.grpc.peers.port import ChunkPort
from quorate.engines.grpc.protocol import MessageHeader
from quorate.runs import run_folder
from quorate.runs.federation.attendance.site import Site, Training
from quorate.runs.language.placement import Division, placement_of
from quorate.runs.placement import plan

PROTOCOLS = ("grpc.protocol", "grpc.peers.protocol", "grpc.relay.protocol", "generation.protocol", "serving.protocol")
VOLUNTEERS = """
workers = 2
task = {name = "logistic_regression", file = "train", test_file = "train", features = 2}
program = {name = "federated", rounds = 2, cohort = 2}
optimizer = {name = "sgd", lr = 0.5}
"""


def request(url, method, path, body=None, headers=None, tls=None):
    """Send a request to the host and port of a URL, and return the response with its content."""
    address = urlsplit(url).netloc
    secure = {} if tls is None else {"context": tls}
    kind = http.client.HTTPSConnection if secure else http.client.HTTPConnection
    with closing(kind(address, timeout=200, **secure)) as connection:
        connection.request(method, path, json.dumps(body) if isinstance(body, dict) else body, headers or {})
        response = connection.getresponse()
        return response, response.read()


def ask(url, method, path, body=None, headers=None, tls=None, label=""):
    """Send a request, and describe the answer.

    Args:
        label: stands for the path in the description.
    """
    response, content = request(url, method, path, body, headers, tls)
    kind = response.headers.get_content_type() if content else "-"
    keys = sorted(json.loads(content)) if kind == "application/json" else []
    return " ".join([method, label or path, str(response.status), kind, *keys])


def call(address, identity, service, methods, authority=None, host="127.0.0.1"):
    """Send an empty message to each gRPC method, and yield those that the server implements."""
    credentials = grpc.ssl_channel_credentials(authority or identity.ca, identity.key, identity.cert)
    options = [("grpc.enable_http_proxy", 0), ("grpc.ssl_target_name_override", host)]
    with grpc.secure_channel(address, credentials, options) as channel:

        def implements(method):
            try:
                list(channel.unary_stream(f"/{service}/{method}")(b"", timeout=200, wait_for_ready=True))
            except grpc.RpcError as error:
                return error.code() != grpc.StatusCode.UNIMPLEMENTED
            return True

        assert not implements("Missing")  # so the connection works, and other errors come from the methods
        yield from (f"gRPC /{service}/{method}" for method in methods.split() if implements(method))


def client():
    """Return the identity of a site."""
    return ClientIdentity.load(Path("north.json"))


@contextmanager
def serve(options):
    """Run `quorate serve`, and yield the command and its URL."""
    with Command(f"serve {options} --http 127.0.0.1:0 --data north") as server:
        yield server, server.find(r"(http://\S+)\s")


def ask_model():
    with serve("table") as (_, url):
        width = len(run_folder.recipe_of(Path("table")).task(Path("north")).test.x[0])
        yield ask(url, "POST", "/predict", {"x": [[0.5] * width]})
        yield from (ask(url, "GET", path) for path in ("/health", "/metrics"))


def ask_cloud():
    with serve("table --as cloud --identity identities --listen 127.0.0.1:0") as (server, url):
        yield from (ask(url, "GET", path) for path in ("/health", "/metrics"))
        yield from call(server.find(r"machines at\s(\S+)\n"), client(), "quorate.Serving", "Describe Predict")


def ask_language_model():
    with serve("language_model") as (_, url):
        yield from (ask(url, "GET", path) for path in ("/v1/models", "/health", "/metrics"))
        usual = {"model": "language_model", "max_tokens": 2}
        chat = {"messages": [{"role": "user", "content": "a"}]}
        for path, body in (("/v1/completions", {"prompt": "one"}), ("/v1/chat/completions", chat)):
            yield from (ask(url, "POST", path, usual | body | {"stream": stream}) for stream in (False, True))


def ask_leader():
    tiers = [Tier(name=name, speed=1e9, uplink=1e6) for name in ("laptop", "north")]
    plan.write(Path("language_model"), placement_of(Division((1, 1), (None, None), 0.1), tiers))
    with serve("language_model --as leader --identity identities --listen 127.0.0.1:0") as (server, url):
        yield from (ask(url, "GET", path) for path in ("/v1/models", "/health", "/metrics"))
        yield from call(server.find(r"machines at\s(\S+)\n"), client(), "quorate.Generation", "Work")


def ask_page(command, form, *paths):
    """Ask the live page and the monitoring port of a command, as a browser and Prometheus do."""
    url = command.find(r"a page for people: (\S+) ")
    first = f"/?{urlsplit(url).query}"
    yield ask(url, "GET", first, label="/?token=SECRET")
    browser = {"Cookie": request(url, "GET", first)[0].headers["Set-Cookie"].partition(";")[0]}
    yield from (ask(url, "GET", path, headers=browser) for path in ("/", "/?live", *paths))
    browser |= {"Origin": f"http://{urlsplit(url).netloc}", "Content-Type": "application/x-www-form-urlencoded"}
    yield ask(url, "POST", "/", form, browser)
    monitoring = command.find(r"for monitoring: (\S+)/metrics ")
    command.wait_until(lambda: request(monitoring, "GET", "/health")[0].status != 503)
    yield from (ask(monitoring, "GET", path) for path in ("/metrics", "/health"))


def ask_queue():
    Path("queue/runs/finished/report.html").write_text("<!doctype html>")
    with Command(f"federation serve queue {SERVE} --page 0 --metrics 0") as server:
        address = redirect_sites(server)
        yield from ask_page(server, "do=priority&training=waiting&priority=1", "/report/finished")
        yield from call(address, client(), "quorate.Federation", "Attend Renew Talk")


def ask_site():
    """Ask a site that is connected to a server with an empty queue."""
    Path("empty").mkdir()
    with Command(f"federation serve empty {SERVE}") as server:
        redirect_sites(server)
        Site(Path("north-home")).save(Training(id="0" * 16, name="declined", state="refused", decided_by="Zoe"))
        with attend("north", options="--page 0 --metrics 0") as site:
            yield from ask_page(site, "do=refuse&training=declined&who=Zoe")


def find_ports(count):
    """Return the first of some free ports in a row, below those that the system hands out."""
    for first in range(31000, 32000, count):
        try:
            for port in range(first, first + count):
                with socket.socket() as probe:
                    probe.bind(("127.0.0.1", port))
        except OSError:
            continue
        return first
    raise OSError("no ports are free")


def ask_federation():
    Path("recipes/private.toml").write_text(f"workers = 2\n{Path('recipes/private.toml').read_text()}")
    with Command(f"federation serve recipes/private.toml --out single {SERVE}") as server:
        yield from call(redirect_sites(server), client(), "quorate.Federation", "Ask Renew Talk")


def ask_volunteers():
    Path("volunteers.toml").write_text(VOLUNTEERS)
    Path("north/train").write_text("0 1:1\n1 2:1\n" * 16)
    port = find_ports(3)
    with Command(f"volunteer serve volunteers.toml --port {port} --data north --out volunteers") as server:
        server.find("(progress and credits)")
        url, tls = f"https://127.0.0.1:{port + 2}", ssl.create_default_context(cafile="volunteers/identity/ca.pem")
        for path in ("/", "/status.json", "/ca.pem", "/offer.json", "/data/train"):
            yield from (ask(url, method, path, tls=tls) for method in ("GET", "HEAD"))
        yield ask(url, "GET", "/data/train", headers={"Range": "bytes=6-"}, tls=tls)
        yield ask(url, "GET", f"/clients/{'0' * 64}", tls=tls, label="/clients/FINGERPRINT")
        yield ask(url, "POST", "/enrol", {"requests": [x509.request().certificate.decode()]}, tls=tls)
        operator = ClientIdentity.load(Path("volunteers/identity/operator.json"), "operator")
        yield from call(f"127.0.0.1:{port + 1}", operator, "quorate.Control", "Status Stop", host="localhost")


def ask_peer():
    async def main():
        own = port_identity(client())
        port, authority = ChunkPort(client(), own, FederationSettings()), own.credentials.authority.encode()
        address = f"127.0.0.1:{await port.open([ip_address('127.0.0.1')])}"
        try:
            return await asyncio.to_thread(list, call(address, client(), "quorate.Peer", "Chunk", authority, HOST))
        finally:
            await port.close()

    return asyncio.run(main())


SERVERS = {
    "model": ask_model,
    "cloud": ask_cloud,
    "language_model": ask_language_model,
    "leader": ask_leader,
    "queue": ask_queue,
    "site": ask_site,
    "federation": ask_federation,
    "volunteers": ask_volunteers,
    "peer": ask_peer,
}
"""For each server, a function that starts it and yields its routes."""


def describe_message(header) -> list[str]:
    """Return the kind and the fields of a message's header."""
    return [header.kind, *(name + "=" * (not field.is_required()) for name, field in header.model_fields.items())]


def list_messages():
    """Yield a line for each kind of message."""
    for module in (import_module(f"quorate.engines.{name}") for name in PROTOCOLS):
        for name, each in vars(module).items():
            is_header = isinstance(each, type) and issubclass(each, MessageHeader) and hasattr(each, "kind")
            if is_header and each.__module__ == module.__name__:
                yield " ".join(["message", f"{module.__name__}.{name}", *describe_message(each)])


if __name__ == "__main__":
    lines = [f"{name} {line}" for name, routes in SERVERS.items() for line in routes()]
    Path("routes.txt").write_text("\n".join([*lines, *list_messages()]) + "\n")
