"""Exactly-once answers of a split model while its link breaks.

Device and cloud are threads of one process, connected over loopback with TLS. A request's number is in its input, so an
answer that was lost, given twice or given to another request would show. Eight callers send 10,000 requests, or 1,000
with `--quick`, while the link breaks and comes back three times. Memory is the process's resident set.

Reading: the link between device and cloud breaks three times, for half a second each. Meanwhile, the device computes
the answers itself.
"""

from __future__ import annotations

import argparse
import resource
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING

import torch

import quorate
from benchmarks.support.figures import figure, run
from quorate.network.identity import provisioning
from quorate.runs import final_model
from quorate.serving.endpoint import roles
from quorate.serving.tiers.batching import BatchSettings

if TYPE_CHECKING:
    from tests.serving.tiers.breakable_link import BreakableLink

BREAKS = 3
CALLERS = 8
DOWN = 0.5  # seconds


def resident() -> float:
    """Return the MB of memory that this process has."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize() / 1e6


def measure(requests: int, device: roles.Running, link: BreakableLink, final: final_model.Final) -> None:
    """Send all requests, break the link at equal distances between them, and print the figures."""
    x = final.task.test.x[0] * torch.linspace(0, 1, requests)[:, None]
    expected = torch.cat([final_model.outputs(final, each[None]) for each in x])
    answered, wrong, memory = Counter[int](), list[int](), list[float]()
    assert device.service is not None
    predict, changed = device.service.predict, threading.Condition()

    def ask(number: int) -> None:
        output = predict(x[number][None]).output
        with changed:
            answered[number] += 1
            if not torch.equal(output[0], expected[number]):
                wrong.append(number)
            if len(answered) % (requests // 10) == 0:
                memory.append(resident())
            changed.notify_all()

    def interrupt() -> None:
        for each in range(BREAKS):
            with changed:
                changed.wait_for(lambda: len(answered) >= (each + 1) * requests // (BREAKS + 2))  # noqa: B023
            link.cut()
            time.sleep(DOWN)
            link.restore()

    breaking = threading.Thread(target=interrupt)
    breaking.start()
    with ThreadPoolExecutor(CALLERS) as pool:
        list(pool.map(ask, range(requests)))
    breaking.join()
    facts = {"memory_mb_after_each_tenth": [round(each) for each in memory], **device.statistics.to_json()}
    counts = {
        "lost": requests - len(answered),
        "answered twice": sum(count > 1 for count in answered.values()),
        "answers that differ from the unsplit model's": len(wrong),
    }
    for name, count in counts.items():
        place = {"table": "requests", "row": f"{requests:,}", "column": name, "text": str(count)}
        figure(f"requests that were {name}", count, 0, at_least=False, **place, **facts)


def main() -> None:
    """Serve a trained model on device and cloud."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="1,000 requests")
    requests, alone = 1_000 if parser.parse_args().quick else 10_000, BatchSettings(samples=1)
    torch.set_num_threads(1)
    from tests.serving.tiers.breakable_link import breakable_link

    with tempfile.TemporaryDirectory() as folder, breakable_link() as link:
        folder_of_run, net = quorate.run("first_run", out=Path(folder) / "run").folder, Path(folder) / "net"
        provisioning.init(net, hosts=[f"127.0.0.1:{link.port}"])
        following = roles.NextSettings(provisioning.invite(net, "device").bundle, cut="2")
        with roles.serve_upper_tier(folder_of_run, None, "cloud", net, "127.0.0.1:0", alone) as cloud:
            assert cloud.address is not None
            link.target = int(cloud.address.rpartition(":")[2])
            with roles.serve_device_tier(folder_of_run, None, following, alone) as device:
                measure(requests, device, link, final_model.load(folder_of_run))


if __name__ == "__main__":
    run(main)
