"""Clients start from weights that only the server has."""

import asyncio

import pytest
import torch
from safetensors.torch import load_file, save_file

import quorate
from quorate.core.errors import Forbidden, RunError
from quorate.core.files import file_sha256
from quorate.engines.grpc.weights import download
from quorate.runs import run_folder
from quorate.runs.federation.agreement import _identify_untrained_weights
from quorate.runs.federation.server_weights import receive_weights
from quorate.runs.recipe.recipe import parse
from tests.engines.federation_lab import create_identities, lab
from tests.runs.federation.given_model import SCRIPT, SECURE, format_recipe, run_real, run_simulated, write_model

pytestmark = pytest.mark.integration
TRAINING = format_recipe('name = "federated", rounds = 1', more='optimizer = {name = "sgd", lr = 0.1}\n')


@pytest.mark.slow
def test_frozen_layers_and_buffers_reach_the_clients(tmp_path):
    model, x, _ = write_model(tmp_path)
    text = TRAINING + SECURE + 'early_stopping = {metric = "loss", validation = 0.2}\nstudy = {folds = 2}'
    expected = load_file(run_simulated(tmp_path, text) / "parameters.safetensors")
    assert not torch.equal(expected["layers.2.bias"], model.layers[2].bias)
    where = run_real(tmp_path, text)
    (at_client,) = (tmp_path / "h0").glob("*/model")
    for folder in (where, at_client):
        torch.testing.assert_close(load_file(folder / "parameters.safetensors"), expected, rtol=0, atol=0)
    facts = run_folder.read(where)
    assert not facts.get("selection_warning")
    assert not facts["evaluation"]["notes"]
    model.load_state_dict(expected)
    torch.testing.assert_close(quorate.load(at_client).model.eval()(x), model(x))


def test_a_download_is_continued_and_checked(tmp_path):
    write_model(tmp_path)
    recipe = parse(TRAINING, "given", tmp_path)
    content = (tmp_path / "start.safetensors").read_bytes()
    digest = file_sha256(tmp_path / "start.safetensors")
    copy = tmp_path / f"{digest}.safetensors"

    async def main():
        async with lab(tmp_path, recipe, create_identities(tmp_path, 3)) as it:
            arguments = it.identity(0), recipe.federation, tmp_path
            for length in (100, len(content)):
                copy.write_bytes(content[:length])
                assert (await download(*arguments, digest)).read_bytes() == content
            copy.write_bytes(b"damaged")
            with pytest.raises(RunError, match="SHA-256"):
                await download(*arguments, digest)
            assert not copy.exists()
            with pytest.raises(Forbidden, match="other weights"):
                await download(*arguments, "0" * 64)

    asyncio.run(main())


def test_a_server_without_weights_is_named_as_the_cause(tmp_path):
    write_model(tmp_path)
    of_server = parse(TRAINING.replace('weights = "start.safetensors",', ""), "given", tmp_path)

    async def main():
        async with lab(tmp_path, of_server, create_identities(tmp_path, 3)) as it:
            await receive_weights(of_server.with_task({"weights": "absent"}), it.identity(0), tmp_path, 30, print)

    with pytest.raises(RunError, match="the server's recipe has none"):
        asyncio.run(main())


def write_own_weights(folder, names):
    state = write_model(folder)[0].state_dict()
    (folder / "site").mkdir()
    save_file(state | {name: state[name] + 1 for name in names}, folder / "site" / "start.safetensors")


@pytest.mark.parametrize("name", ["shift", "layers.0.bias"])
def test_own_weights_that_make_another_model_are_refused(tmp_path, name):
    write_own_weights(tmp_path, [name])
    with pytest.raises(RunError, match="its own file at `weights`"):
        run_real(tmp_path, TRAINING)


def test_own_weights_may_differ_in_what_is_trained(tmp_path):
    write_own_weights(tmp_path, ["layers.2.bias", "layers.1.running_mean", "layers.1.num_batches_tracked"])
    expected = load_file(run_simulated(tmp_path, TRAINING) / "parameters.safetensors")
    torch.testing.assert_close(load_file(run_real(tmp_path, TRAINING) / "parameters.safetensors"), expected)


def test_replicas_need_the_same_trained_weights_too(tmp_path):
    write_own_weights(tmp_path, ["layers.2.bias"])
    (tmp_path / "site" / "net.py").write_text(SCRIPT)
    first, second = (parse(TRAINING, "given", each).training(3, None) for each in (tmp_path, tmp_path / "site"))
    assert _identify_untrained_weights(first, whole=True) != _identify_untrained_weights(second, whole=True)
