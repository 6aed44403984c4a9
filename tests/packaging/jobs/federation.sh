cat > recipe.toml <<'END'
workers = 3
task = { name = "digits" }
program = { name = "federated", rounds = 2, cohort = 3 }
optimizer = { name = "sgd", lr = 0.1 }
privacy = { secure_aggregation = true }
END
quorate run recipe.toml --workers 3 --out run
test -s run/report.html

python - <<'END'
import os
import socket

import grpc

from quorate.network.proxy import proxy_options, use_proxy

# Older versions of gRPC connect directly if the proxy's password contains `@`.
for name in ("no_proxy", "no_grpc_proxy"):
    os.environ.pop(name, None)
with socket.create_server(("127.0.0.1", 0)) as proxy, socket.create_server(("127.0.0.1", 0)) as server:
    proxy.settimeout(60)
    use_proxy(f"http://me:a%40b@127.0.0.1:{proxy.getsockname()[1]}")
    with grpc.insecure_channel(f"127.0.0.1:{server.getsockname()[1]}", proxy_options()) as channel:
        ready = grpc.channel_ready_future(channel)
        assert proxy.accept()[0].recv(7) == b"CONNECT"
        ready.cancel()
END

python - <<'END'
from urllib.request import ProxyHandler, build_opener

from quorate.sites.monitoring import Metric, Watched, watched_at

with watched_at("0", Watched(lambda: iter([Metric("rounds", "Rounds.", "", {"": 2})])), print) as address:
    assert b"quorate_rounds 2.0" in build_opener(ProxyHandler({})).open(f"{address}/metrics").read()
END
