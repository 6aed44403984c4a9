"""A run's language model on two machines, over gRPC and HTTP on this one."""

import json
import threading
import urllib.request
from dataclasses import replace

import pytest
import torch

from quorate.core.errors import RecipeError
from quorate.core.tiers import Tier
from quorate.network.identity import provisioning
from quorate.serving.endpoint.http_endpoint import Endpoint, listening
from quorate.serving.language import model
from quorate.serving.language.client import stream_from_server
from quorate.serving.language.placement import Division, to_placement
from quorate.serving.placement import plan
from quorate.serving.start import Asked, running
from quorate.serving.tiers.batching import BatchSettings
from quorate.tasks.language.generation import Sampling, generate_text
from tests import emulated_gpu
from tests.commands import until
from tests.tasks.language.models import trained


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return trained(tmp_path_factory.mktemp("language"), layers=3)


@pytest.mark.slow
@pytest.mark.parametrize("device", ["cpu", "cuda:0"])
def test_a_worker_computes_blocks_of_the_texts_that_the_leader_writes(run, tmp_path, monkeypatch, device):
    if device != "cpu":
        emulated_gpu.install(monkeypatch)
    tiers = [Tier(name=name, speed=1e9, uplink=1e6) for name in ("laptop", "desk")]
    plan.write(run, to_placement(Division((1, 2), (None, None), 0.1), tiers))
    provisioning.init(tmp_path / "net", hosts=["localhost"])
    provisioning.invite(tmp_path / "net", "desk")
    asked = Asked(run, BatchSettings(), role="leader", identity=tmp_path / "net", listen="localhost:0", device=device)
    with running(asked) as leader:
        bundle = json.loads((tmp_path / "net" / "invitations" / "desk.json").read_text())
        port = leader.address.rpartition(":")[2]
        (own := tmp_path / "desk.json").write_text(json.dumps(bundle | {"addresses": [f"localhost:{port}"]}))
        own.chmod(0o600)
        with running(replace(asked, role="worker", identity=None, invitation=own)) as worker:
            thread = threading.Thread(target=worker.wait)
            thread.start()
            until(lambda: leader.health()["machines"]["desk"]["connected"])
            with listening("127.0.0.1:0", Endpoint(None, dict, dict), leader.api) as url:
                sampling = Sampling(50, seed=1, top_k=9, presence_penalty=1.0)
                found = list(stream_from_server(url, run.name, "abc", False, sampling))
                body = {"model": run.name, "prompt": "abcdefg", "max_tokens": 0, "echo": True, "logprobs": 0}
                with urllib.request.urlopen(f"{url}/v1/completions", json.dumps(body).encode(), timeout=60) as reply:
                    scores = json.load(reply)["choices"][0]["logprobs"]["token_logprobs"]
        thread.join()
    whole = model.load(run)
    assert scores[1:] == pytest.approx((-whole.forward_plain(torch.tensor([list(b"abcdefg")]))[0]).tolist(), abs=1e-5)
    expected = list(generate_text(whole, whole.tokens.encode("abc"), sampling))
    assert "".join(each.text for each in found) == "".join(each.text for each in expected)
    assert (found[-1].tokens, found[-1].finish) == (expected[-1].tokens, expected[-1].finish)


@pytest.mark.integration
def test_roles_of_other_models_are_refused(run):
    with pytest.raises(RecipeError, match="--as cloud is not for language models"):
        running(Asked(run, BatchSettings(), role="cloud")).__enter__()
