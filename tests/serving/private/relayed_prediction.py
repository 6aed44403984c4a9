"""Private prediction between clients of a local relay."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from quorate.core.settings import FederationSettings
from quorate.network.identity.credentials import ClientIdentity, ServerIdentity
from quorate.serving.prediction_protocols import PredictionProtocol
from quorate.serving.private.federation import participate, relay_once

FAST = FederationSettings(absence=1.0, reconnect=0.01, chunk=1 << 16)
TWO, THREE = PredictionProtocol


async def predicted(identities, given, protocol=THREE):
    """Run the relay and its clients; return what each returns, or its error."""
    port, log = asyncio.get_running_loop().create_future(), []
    server = ServerIdentity.load(identities)
    relaying = asyncio.create_task(relay_once(server, "127.0.0.1:0", FAST, log.append, port.set_result, protocol))
    address = f"127.0.0.1:{await port}"
    own = [ClientIdentity.load(identities.parent / f"c{number}.json") for number in range(protocol.ranks)]
    running = [
        participate(
            replace(each, addresses=(address,)),
            given.get(each.number),
            settings=FAST,
            log=log.append,
            protocol=protocol,
        )
        for each in own
    ]
    return await asyncio.gather(*running, relaying, return_exceptions=True), log
