"""Start each server of the release, send it requests, and write `routes.txt`.

    cd COPY_OF_V0_3 && PYTHONPATH=CHECKOUT_OF_THE_RELEASE:. python -P THIS_FOLDER/record_routes.py

Version 0.8 has the same servers as version 0.6.
"""

import runpy
from pathlib import Path
from types import SimpleNamespace

of_0_6 = SimpleNamespace(**runpy.run_path(str(Path(__file__).resolve().parents[1] / "v0_6/record_routes.py")))
describe_message = of_0_6.describe_message
SERVERS = of_0_6.SERVERS

if __name__ == "__main__":
    lines = [f"{name} {line}" for name, routes in SERVERS.items() for line in routes()]
    Path(__file__).with_name("routes.txt").write_text("\n".join([*lines, *of_0_6.of_0_4.list_messages()]) + "\n")
