"""Start each server of the release, send it requests, and write `routes.txt`.

    cd COPY_OF_V0_3 && PYTHONPATH=CHECKOUT_OF_THE_RELEASE:. python -P THIS_FOLDER/record_routes.py

It extends the scripts of versions 0.3 and 0.4 by a request with a file's bytes, and by the server of loops.
"""

import io
import runpy
from pathlib import Path
from types import SimpleNamespace

import numpy as np

from quorate.runs import run_folder

of_0_4 = SimpleNamespace(**runpy.run_path(str(Path(__file__).resolve().parents[1] / "v0_4/record_routes.py")))
of_0_3 = of_0_4.earlier
describe_message = of_0_3.describe_message


def ask_with_file():
    width = len(run_folder.read_run_recipe(Path("table")).task(Path("north")).test.x[0])
    file = io.BytesIO()
    np.save(file, np.full((1, width), 0.5, dtype=np.float32))
    with of_0_3.serve("table") as (_, url):
        yield of_0_3.ask(url, "POST", "/predict", file.getvalue(), {"Content-Type": "application/octet-stream"})


def ask_server_of_loops():
    with of_0_3.Command(f"federation serve --out loops {of_0_3.SERVE}") as server:
        yield from of_0_3.call(of_0_3.redirect_sites(server), of_0_3.client(), "quorate.Federation", "Ask Renew Talk")


SERVERS = of_0_4.SERVERS | {"model_with_file": ask_with_file, "loops": ask_server_of_loops}
"""For each server, a function that starts it and yields its routes."""


if __name__ == "__main__":
    lines = [f"{name} {line}" for name, routes in SERVERS.items() for line in routes()]
    Path(__file__).with_name("routes.txt").write_text("\n".join([*lines, *of_0_4.list_messages()]) + "\n")
