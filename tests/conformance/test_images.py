"""The inputs of the task `images` are those of the model's own processor, and deep images those that numpy gives."""

import asyncio
import json
import tomllib

import numpy as np
import pytest
import torch
from PIL import Image

import quorate
from quorate.core.errors import DataError, RecipeError
from quorate.runs.federation.agreement import require_common_scale
from quorate.runs.federation.client import run_client
from quorate.runs.recipe.recipe import resolve
from quorate.tasks.images import images
from tests.conformance.image_files import write_png, write_tiff
from tests.engines.federation_lab import create_identities, lab

MEAN, DEVIATION = np.array([0.485, 0.456, 0.406]), np.array([0.229, 0.224, 0.225])
RECIPE = {
    "workers": 1,
    "program": {"name": "synchronous_sgd", "steps": 1, "batch": 2},
    "optimizer": {"name": "sgd", "lr": 0.01},
    "diagnosis": {"trials": 0.0},
}


def place(folder, number, suffix="tif"):
    """Return the file of an image; the first one is of class `a`, and the others of `b`."""
    path = folder / "all" / "ab"[number > 0] / f"{number}.{suffix}"
    path.parent.mkdir(parents=True, exist_ok=True)
    return path


def load(folder, **settings):
    """Return the task whose training data are all images, in their order."""
    return images(data=folder, recipe_folder=folder, **{"folder": "all", "test_folder": "all", "size": 8} | settings)


def shares(task):
    """Return the inputs (n, height, width, 3) from 0 for black to 1 for white."""
    return task.train.x.permute(0, 2, 3, 1).numpy() * DEVIATION + MEAN


def draw(dtype, low, high, channels=1):
    return np.random.default_rng(0).uniform(low, high, (2, 8, 8, channels)).astype(dtype)


# Deep images

TYPES = [
    ("uint16", 0, 4095, 1),
    ("uint16", 20, 250, 3),
    ("uint16", 0, 65535, 3),
    ("int8", -128, 127, 1),
    ("int16", -1024, 3071, 1),
    ("int32", -(2**30), -(2**30) + 99, 1),
    ("uint32", 2**31 - 999, 2**31 + 999, 1),
    ("float32", 290, 320, 1),
    ("float32", -1e-6, 1e-6, 1),
]


@pytest.mark.integration
@pytest.mark.parametrize(("dtype", "low", "high", "channels"), TYPES)
@pytest.mark.parametrize("deflate", [False, True])
def test_tiff_files_keep_their_depth_on_one_scale(tmp_path, dtype, low, high, channels, deflate):
    values = draw(dtype, low, high, channels)
    write_tiff(place(tmp_path, 0), values[0], "<", deflate)
    write_tiff(place(tmp_path, 1), np.rot90(values[1]), "<" if dtype == "uint32" else ">", deflate, orientation=6)
    task, exact = load(tmp_path), values.astype(np.float64)
    assert task.settled["pixel_range"] == [exact.min(), exact.max()]
    assert np.abs(shares(task) - (exact - exact.min()) / np.ptp(exact)).max() < 1e-6


@pytest.mark.integration
@pytest.mark.parametrize("channels", [1, 2, 3, 4])
def test_png_files_keep_their_16_bits_and_are_white_where_transparent(tmp_path, channels):
    values = draw("uint16", 0, 4095, channels)
    if has_alpha := channels % 2 == 0:
        values[..., -1] *= 16
    for number, each in enumerate(values):
        write_png(place(tmp_path, number, "png"), each)
    colour, alpha = (values[..., :-1], values[..., -1:] / 65535) if has_alpha else (values, 1)
    expected = colour / 4095 * alpha + 1 - alpha
    assert np.abs(shares(load(tmp_path, pixel_range=[0, 4095])) - expected).max() < 1e-6
    grey = load(tmp_path, pixel_range=[0, 4095], colours="grey").train.x[:, 0].numpy() * DEVIATION[0] + MEAN[0]
    assert np.abs(grey - (expected * [0.299, 0.587, 0.114]).sum(axis=-1)).max() < 1e-6


@pytest.mark.integration
def test_clipped_non_finite_and_unreadable_pixels_are_counted(tmp_path):
    values = draw("float32", 0, 10)
    values[1, 0, :3, 0] = np.nan, np.inf, -np.inf
    for number, each in enumerate([*values, values[0] * np.nan, draw("float32", 0, 1, 3)[0]]):
        write_tiff(place(tmp_path, number), each)
    assert load(tmp_path).settled["pixel_range"][1] == values[np.isfinite(values)].max()
    task = load(tmp_path, pixel_range=[2, 8])
    assert np.abs(shares(task) - np.nan_to_num((values.clip(2, 8) - 2) / 6)).max() < 1e-6
    for text in ("1 empty image", "1 unsupported image", "2 images have values outside", "1 images have values that"):
        assert text in "\n".join(task.notes)
    assert "almost flat" in load(tmp_path, pixel_range=[0, 65535]).notes[-1]
    with pytest.raises(DataError, match="no image has a value within"):
        load(tmp_path, pixel_range=[100, 200])
    for wrong in ([1], [2, 2], [0, float("nan")]):
        with pytest.raises(RecipeError, match="two finite numbers"):
            load(tmp_path, pixel_range=wrong)


def test_mixed_depths_are_refused_unless_their_scale_is_known(tmp_path):
    picture = draw("uint8", 0, 255)[0]
    write_tiff(place(tmp_path, 0), picture)
    write_tiff(place(tmp_path, 1), picture * np.uint16(257))
    task = load(tmp_path)
    assert np.abs(shares(task) - picture / 255).max() < 1e-6
    assert "1 of 8 bits are read from 0 to 255" in task.notes[1]
    write_tiff(place(tmp_path, 1), picture.astype(np.uint16) * 16)
    with pytest.raises(DataError, match="several types, uint16 and uint8"):
        load(tmp_path)
    assert np.abs(shares(load(tmp_path, pixel_range=[0, 4080])) - picture / 255).max() < 1e-6


def test_a_note_says_that_only_the_first_frame_is_used(tmp_path):
    first, second = (Image.fromarray(each[..., 0]) for each in draw("uint8", 0, 255))
    first.save(place(tmp_path, 0))
    first.save(place(tmp_path, 1), save_all=True, append_images=[second])
    task = load(tmp_path)
    assert torch.equal(*task.train.x)
    assert task.notes[1] == "only the first frame is used of 1 image with several: `1.tif`"


@pytest.mark.integration
def test_a_run_predicts_with_the_scale_of_its_training_and_a_federation_needs_one_in_the_recipe(
    tmp_path, without_reports
):
    values = draw("uint16", 100, 200)
    for folder, found in (("first", values), ("later", values // 2 + 50)):
        for number, each in enumerate(found):
            write_tiff(place(tmp_path / folder, number), each)
    whole = RECIPE | {"task": {"name": "images", "folder": "all", "test_folder": "all", "size": 8}}
    quorate.run(whole, data=tmp_path / "first", out=tmp_path / "run")
    stored = resolve(tomllib.loads((tmp_path / "run" / "recipe.toml").read_text()), "stored", tmp_path)
    later = stored.task(tmp_path / "later")
    assert np.abs(shares(later) - (values // 2 + 50 - values.min()) / np.ptp(values)).max() < 1e-6
    require_common_scale(later, stored)
    recipe = resolve(whole, "new", tmp_path)
    with pytest.raises(RecipeError, match="must scale them in the same way"):
        require_common_scale(recipe.task(tmp_path / "later"), recipe)


@pytest.mark.integration
def test_sites_with_other_classes_share_a_scale_and_their_server_needs_no_images(tmp_path, without_reports):
    for site, names in enumerate((["dark"], ["dark", "light"])):
        for name in names:
            (tmp_path / str(site) / "all" / name).mkdir(parents=True)
            for number in range(10):
                values = np.full((8, 8, 1), number + (3000 if name == "light" else 100), np.uint16)
                write_png(tmp_path / str(site) / "all" / name / f"{number}.png", values)
    task = {"name": "images", "folder": "all", "size": 8, "classes": ["light", "dark"], "pixel_range": [0, 4095]}
    program = {"name": "federated", "rounds": 1, "batch": 4}
    whole = RECIPE | {"workers": 2, "task": task, "program": program, "comparison": {"clients": 0}}
    recipe = resolve(whole, "sites", tmp_path)

    async def federate():
        async with lab(tmp_path, recipe, create_identities(tmp_path / "identities", 2)) as it:
            await asyncio.gather(
                *(
                    run_client(
                        it.identity(site),
                        recipe,
                        tmp_path / f"home{site}",
                        data=tmp_path / str(site),
                        log=it.log.append,
                    )
                    for site in range(2)
                )
            )
            return await it.server, it.log

    result, log = asyncio.run(asyncio.wait_for(federate(), 120))
    assert result["steps"] == 1
    assert sum("scaled alike, by pixel_range = [0, 4095]" in each for each in log) == 2
    second = recipe.task(tmp_path / "1")
    assert (second.train.y.numpy() == (shares(second)[:, 0, 0, 0] > 0.5)).all()


# Image processors

_TRANSFORMER = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
_VIT = _TRANSFORMER | {"image_size": 16, "patch_size": 8}
_CROP = {"size": {"shortest_edge": 20}, "crop_size": {"height": 16, "width": 16}}
FAMILIES = {
    "vit": ("ViT", {"size": {"height": 16, "width": 16}}, _VIT),
    "resnet": ("ConvNext", {"size": {"shortest_edge": 16}, "crop_pct": 0.8}, {"hidden_sizes": [4], "depths": [1]}),
    "dinov2": ("Bit", _CROP, _VIT),
    "clip": ("CLIP", _CROP, {"vision_config": _VIT, "text_config": _TRANSFORMER | {"vocab_size": 8}}),
    "siglip": ("Siglip", {"size": {"height": 16, "width": 16}}, {"vision_config": _VIT}),
    "mobilevit": ("MobileViT", _CROP, {}),  # its channels are blue, green, red
    "efficientnet": ("EfficientNet", {"size": {"height": 16, "width": 16}, "rescale_offset": True}, {}),
    "poolformer": ("PoolFormer", _CROP | {"size": {"shortest_edge": 16}}, {}),
}


def save_model(folder, family, weights=False, **settings):
    """Write the configuration of a tiny model with its processor, and return this processor."""
    transformers = pytest.importorskip("transformers", reason="needs `pip install -e '.[pretrained]'`")
    kind, own, sizes = FAMILIES[family]
    config = transformers.AutoConfig.for_model(family, **sizes)
    config.save_pretrained(folder)
    if weights:
        torch.manual_seed(0)
        transformers.AutoModelForImageClassification.from_config(config).bfloat16().save_pretrained(folder)
    processor = getattr(transformers, f"{kind}ImageProcessorPil")(**own | settings)
    processor.save_pretrained(folder)
    return processor


def save_pictures(folder):
    """Write pictures of several shapes and formats, and return them as Pillow reads them."""
    generator = np.random.default_rng(0)
    forms = [((23, 41, 3), "png"), ((300, 200, 3), "jpg"), ((9, 9), "png"), ((30, 30, 3), "gif")]
    for number, (shape, suffix) in enumerate(forms):
        Image.fromarray(generator.integers(0, 256, shape, dtype=np.uint8)).save(place(folder, number, suffix))
    found = []
    for path in sorted(folder.glob("all/*/*")):
        with Image.open(path) as image:
            found.append(image.convert("RGB"))
    return found


@pytest.mark.slow
@pytest.mark.parametrize("family", FAMILIES)
def test_inputs_are_the_pixel_values_of_the_processor_at_any_depth(tmp_path, family):
    processor, pictures = save_model(tmp_path / "base", family), save_pictures(tmp_path)
    expected = torch.from_numpy(np.stack(processor(pictures)["pixel_values"])).float()
    assert torch.equal(load(tmp_path, model=str(tmp_path / "base"), size=64).train.x, expected)
    assert load(tmp_path, model=str(tmp_path / "base"), size=32).train.x.shape == (4, 3, 32, 32)
    for number, each in enumerate(pictures):
        write_png(place(tmp_path / "deep", number, "png"), np.asarray(each, np.uint16) * 16)
    deep = load(tmp_path / "deep", model=str(tmp_path / "base"), size=64, pixel_range=[0, 4080])
    black, white = processor([Image.new("RGB", (16, 16), each) for each in ("black", "white")])["pixel_values"]
    assert (deep.train.x - expected).abs().max() < 1.2 * (white - black).max() / 255  # with 8 bits, it rounds twice
    assert not any("256 levels" in each for each in deep.notes)


@pytest.mark.integration
def test_a_processor_keeps_differences_below_8_bits(tmp_path):
    save_model(tmp_path / "base", "vit")
    for number, value in enumerate((30000, 30001)):
        write_png(place(tmp_path, number, "png"), np.full((9, 30, 1), value, np.uint16))
    x = load(tmp_path, model=str(tmp_path / "base"), size=64, pixel_range=[0, 65535]).train.x
    assert np.abs(x.numpy() - (np.array([30000, 30001])[:, None, None, None] / 65535 - 0.5) / 0.5).max() < 1e-6


@pytest.mark.integration
@pytest.mark.parametrize("settings", [{"do_resize": False}, {"size": {"shortest_edge": 16}}])
def test_a_processor_whose_outputs_differ_in_shape_gets_squares(tmp_path, settings):
    save_model(tmp_path / "base", "vit", **settings)
    save_pictures(tmp_path)
    task = load(tmp_path, model=str(tmp_path / "base"), size=16)
    assert task.train.x.shape == (4, 3, 16, 16)
    assert "middle square" in task.notes[-1]


@pytest.mark.slow
@pytest.mark.parametrize("family", ["vit", "resnet", "dinov2", "clip"])
def test_a_checkpoint_in_bfloat16_is_trained_in_float32(tmp_path, family, without_reports):
    save_model(tmp_path / "base", family, weights=True)
    save_pictures(tmp_path)
    task = {"name": "images", "folder": "all", "test_folder": "all", "model": str(tmp_path / "base")}
    quorate.run(RECIPE | {"task": task}, data=tmp_path, out=tmp_path / "run")
    assert {each.dtype for each in quorate.load(tmp_path / "run").model.parameters()} == {torch.float32}
    before = quorate.load(tmp_path / "run").predict(tmp_path / "all")
    path = tmp_path / "base" / "preprocessor_config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"image_mean": [0.1, 0.2, 0.3]}))
    assert quorate.load(tmp_path / "run").predict(tmp_path / "all") == before  # the run has its own processor
