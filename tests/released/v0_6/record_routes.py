"""Start each server of the release, send it requests, and write `routes.txt`.

    cd COPY_OF_V0_3 && PYTHONPATH=CHECKOUT_OF_THE_RELEASE:. python -P THIS_FOLDER/record_routes.py

It extends the script of version 0.5 by a server that sends its weights, and by the pages of the server of loops.
"""

import runpy
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import urlsplit

of_0_5 = SimpleNamespace(**runpy.run_path(str(Path(__file__).resolve().parents[1] / "v0_5/record_routes.py")))
of_0_4 = of_0_5.of_0_4
of_0_3 = of_0_5.of_0_3
describe_message = of_0_3.describe_message

EVALUATION = """
workers = 2
task = {name = "table", file = "stays.csv", target = "back", hidden = 8, weights = "table"}
program = {name = "evaluation"}
"""


def ask_server_with_weights():
    Path("evaluation.toml").write_text(EVALUATION)
    with of_0_3.Command(f"federation serve evaluation.toml --out evaluation {of_0_3.SERVE}") as server:
        yield from of_0_3.call(of_0_3.redirect_sites(server), of_0_3.client(), "quorate.Federation", "Weights")


def ask_server_of_loops():
    with of_0_3.Command(f"federation serve --out loops {of_0_3.SERVE} --page 0 --metrics 0") as server:
        yield from of_0_3.call(of_0_3.redirect_sites(server), of_0_3.client(), "quorate.Federation", "Ask Renew Talk")
        url = server.find(r"a page for people: (\S+) ")
        first = f"/?{urlsplit(url).query}"
        yield of_0_3.ask(url, "GET", first, label="/?token=SECRET")
        browser = {"Cookie": of_0_3.request(url, "GET", first)[0].headers["Set-Cookie"].partition(";")[0]}
        yield from (of_0_3.ask(url, "GET", path, headers=browser) for path in ("/", "/?live"))
        monitoring = server.find(r"for monitoring: (\S+)/metrics ")
        yield from (of_0_3.ask(monitoring, "GET", path) for path in ("/metrics", "/health"))


SERVERS = of_0_5.SERVERS | {"loops": ask_server_of_loops, "weights": ask_server_with_weights}
"""For each server, a function that starts it and yields its routes."""


if __name__ == "__main__":
    lines = [f"{name} {line}" for name, routes in SERVERS.items() for line in routes()]
    Path(__file__).with_name("routes.txt").write_text("\n".join([*lines, *of_0_4.list_messages()]) + "\n")
