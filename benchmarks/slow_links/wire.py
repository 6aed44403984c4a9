"""Bytes that each codec reports, compared with the bytes on the network.

Two real ranks exchange an update of 1,002,570 entries, the gradient of an MLP, several times by each codec, in network
namespaces that count every frame. Compared are the bytes that the engine has counted of rank 0's messages, with
headers, and the bytes of rank 0's frames, less those of barriers alone. Headers are 66 bytes (Ethernet, IPv4, TCP with
time stamps) for each 1448 of payload begun by a message, and 66 to acknowledge every second frame of the peer's.

Reading: One worker sends a gradient of a million entries; `identity` is no compression. Quorate reports the payload,
and the network interface counts whole frames, so the ratio adds the expected headers and acknowledgements to the
reported bytes. A ratio of 1 means that the reported count is exact. Each message also carries about 1 kB of gloo
headers, which matters for the shortest ones.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import time
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from benchmarks.slow_links.overlap import MODELS
from benchmarks.support import codings, labs, network
from benchmarks.support.figures import figure, run, skip
from quorate.core.errors import QuorateError
from quorate.core.layout import Layout
from quorate.core.prng import Rand, StepContext
from quorate.engines.processes.coroutines import drive
from quorate.engines.processes.node import ProcessNode
from quorate.engines.processes.process_group import group
from quorate.exchange.collectives.backend import backend
from quorate.exchange.collectives.direct import direct
from quorate.exchange.exchange import Exchange

LAB, NETWORK = "qwire", "100mbit/1ms"
PAYLOAD, HEADERS = 1448, 66  # bytes of a full frame, and of what is around them
LONG = 100_000  # bytes of a message from which 5 % is asked for
SETTLED = 0.3  # seconds after which the last acknowledgement has been sent


def counted() -> int:
    """Return the bytes that this rank has put on the wire, when nothing is under way."""
    dist.barrier()
    time.sleep(SETTLED)
    sent = labs.sent_on_the_wire()
    dist.barrier()
    return sent or 0


def single_frames() -> None:
    """Let this rank's link take frames one by one, so that each counts with its headers."""
    link = ["ip", "link", "set", "dev", os.environ["GLOO_SOCKET_IFNAME"], "gso_max_segs", "1"]
    subprocess.run(link, check=False, capture_output=True)


def gradient() -> tuple[torch.Tensor, Layout]:
    """Return a gradient (d,) on noise, and what its entries are."""
    torch.manual_seed(0)
    model = MODELS["mlp"]()
    nn.functional.cross_entropy(model(torch.randn(32, 784)), torch.randint(10, (32,))).backward()
    return torch.cat([each.grad.reshape(-1) for each in model.parameters()]), Layout.from_module(model)


def measured(node: ProcessNode, exchange: Exchange, update: torch.Tensor, steps: int) -> dict[str, Any]:
    """Exchange an update several times; return bytes in one step."""
    state = exchange.init(update)

    def once(step: int) -> None:
        nonlocal state
        own = update * (1 + node.rank)
        at = StepContext(step, node.rank, node.size, Rand(0))
        _, state = drive(exchange(node, own, state, at))

    for step in range(2):  # connections come about, and room for messages
        once(step)
    resting = counted()
    nothing = counted() - resting
    said, before = node.trace.sent_bytes[node.rank], counted()
    for step in range(2, 2 + steps):
        once(step)
    wire = counted() - before - nothing
    return {"said": (node.trace.sent_bytes[node.rank] - said) / steps, "wire": wire / steps}


def worker(steps: int, names: list[str]) -> None:
    """Exchange by all codecs as one of the ranks; rank 0 prints a JSON line for each."""
    torch.set_num_threads(1)
    single_frames()
    with group(timeout=120) as node:
        update, layout = gradient()
        for name in names:
            told: dict[str, Any] = {"name": name}
            try:
                exchange = Exchange(codings.build(name)).laid_out(layout)
                told["most"] = exchange.message_bytes(update)
                for way in [backend, direct] if exchange.uses_all_reduce else [backend]:
                    by = Exchange(exchange.codec, collective=way).laid_out(layout)
                    told[way.__name__] = measured(node, by, update, steps)
            except QuorateError as error:
                told["skipped"] = " ".join(str(error).split())[:160]
            if node.rank == 0:
                print(json.dumps(told), flush=True)


def with_headers(payload: float) -> float:
    """Return the bytes of frames for a payload that goes and one as long that comes."""
    frames = -(-payload // PAYLOAD)
    return payload + HEADERS * (frames + frames / 2)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="fewer steps, recommended codecs only")
    parser.add_argument("--codecs", nargs="+", help="names; default: all")
    parser.add_argument("--steps", type=int, default=5)
    parser.add_argument("--netlab", help="command that lays out a shaped network; default: network.py")
    parser.add_argument("--worker", nargs="+", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        worker(int(options.worker[0]), options.worker[1:])
        return
    netlab = options.netlab or network.command()
    if netlab is None:
        skip("frames are counted in network namespaces, which need root, iproute2 and the kernel's netem")
    steps, known = (2 if options.quick else options.steps), codings.names()
    names = options.codecs or ([each for each in codings.RECOMMENDED if each in known] if options.quick else known)
    words = [steps, *dict.fromkeys(["identity", *names])]
    for line in labs.run(__file__, words, size=2, link=labs.NETWORKS[NETWORK], netlab=netlab, lab=LAB):
        if "skipped" in line:
            print(f"{line['name']} is left out: {line['skipped']}")
        for way in ("backend", "direct"):
            if way in line:
                report(line["name"], way, "direct" in line, line["most"], **line[way])


def report(codec: str, way: str, several: bool, most: int, said: float, wire: float) -> None:
    """Record what a codec has sent in one way.

    Args:
        several: whether there is another way.
        most: bytes that the codec declares beforehand.
        said: bytes that the engine has counted.
        wire: bytes of frames.
    """
    expected = with_headers(said)
    row = codec if codec in ("identity", *codings.RECOMMENDED) and way == "backend" else ""
    label = f"{codec}, {way}" if several else codec
    figure(f"bytes counted: {label}", said, declared=most, table="codec", row=row, column="bytes reported")
    figure(
        f"bytes on the wire against the count, off by: {label}",
        abs(wire / expected - 1),
        0.05 if said > LONG else None,
        at_least=False,
        bytes_over=round(wire - expected),
        table="codec",
        row=row,
        column="bytes on the network / (bytes reported + TCP/IP headers)",
        text=f"{wire / expected:.3f}",
    )


if __name__ == "__main__":
    run(main)
