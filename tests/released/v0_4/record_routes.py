"""Start each server of the release, send it requests, and write `routes.txt`.

    cd COPY_OF_V0_3 && PYTHONPATH=CHECKOUT_OF_THE_RELEASE:. python -P THIS_FOLDER/record_routes.py

It extends the script of version 0.3, which explains the lines, by requests with rows and by the auditors' messages.
"""

import runpy
from pathlib import Path
from types import SimpleNamespace

from quorate.engines.grpc import auditor_protocol
from quorate.runs import run_folder

earlier = SimpleNamespace(**runpy.run_path("record_routes.py"))
describe_message = earlier.describe_message


def ask_model():
    with earlier.serve("table") as (_, url):
        width = len(run_folder.read_run_recipe(Path("table")).task(Path("north")).test.x[0])
        yield earlier.ask(url, "POST", "/predict", {"x": [[0.5] * width]})
        yield from (earlier.ask(url, "GET", path) for path in ("/health", "/metrics"))
        yield earlier.ask(url, "POST", "/predict", {"rows": [{"age": 61, "days": 3, "ward": "east"}]})


SERVERS = earlier.SERVERS | {"model": ask_model}
"""For each server, a function that starts it and yields its routes; those of version 0.3 come first."""


def list_messages():
    """Yield a line for each kind of message."""
    yield from earlier.list_messages()
    for name, each in vars(auditor_protocol).items():
        if isinstance(each, type) and each.__module__ == auditor_protocol.__name__:
            yield " ".join(["message", f"{each.__module__}.{name}", *describe_message(each)])


if __name__ == "__main__":
    lines = [f"{name} {line}" for name, routes in SERVERS.items() for line in routes()]
    Path(__file__).with_name("routes.txt").write_text("\n".join([*lines, *list_messages()]) + "\n")
