"""A camera that classifies at home: it computes a model's first layers, and a cloud the rest while it accepts it.

python examples/camera.py        # trains a model, starts a cloud on this machine, and shows each image's answer
"""

import socket
from contextlib import ExitStack

from rich.live import Live
from rich.table import Table

import quorate
from quorate.network.identity import provisioning
from quorate.serving.endpoint import roles
from quorate.serving.tiers.batching import BatchSettings
from quorate.tasks.digits import digits


def classify(camera, images, labels, table):
    for image, label in zip(images, labels, strict=True):
        answer = camera.service.predict(image[None])
        seen, time = answer.prediction.item(), f"{1000 * answer.seconds:.1f} ms"
        table.add_row(str(label.item()), str(seen), answer.place, time)


if __name__ == "__main__":
    run, images = quorate.run("first_run").folder, digits().test
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    provisioning.init(run / "net", hosts=[address])
    cloud = roles.NextSettings(provisioning.invite(run / "net", "camera").bundle, cut="2", codec="int8")
    table = Table("digit", "seen as", "computed by", "time")
    with ExitStack() as stack:
        stack.enter_context(roles.serve_upper_tier(run, None, "cloud", run / "net", address, BatchSettings()))
        camera = stack.enter_context(roles.serve_device_tier(run, None, cloud, BatchSettings()))
        with Live(table):
            classify(camera, images.x[:8], images.y[:8], table)
            provisioning.revoke(run / "net", "camera")  # from here on, the camera is on its own
            classify(camera, images.x[8:16], images.y[8:16], table)
