"""Clients start from weights that only the server has."""

import asyncio

import pytest
import torch
from safetensors.torch import load_file

import quorate
from quorate.core.errors import Forbidden, RunError
from quorate.core.files import file_sha256
from quorate.engines.grpc._weights import download
from quorate.runs import run_folder
from quorate.runs.federation._server_weights import receive_weights
from quorate.runs.recipe.recipe import parse
from tests.engines.federation_lab import create_identities, lab
from tests.runs.federation.given_model import SECURE, format_recipe, run_real, run_simulated, write_model

pytestmark = pytest.mark.integration
TRAINING = format_recipe('name = "federated", rounds = 1', more='optimizer = {name = "sgd", lr = 0.1}\n')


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

    with pytest.raises(RunError, match="the server sends none"):
        asyncio.run(main())
