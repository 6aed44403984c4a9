"""Private members of other libraries are used only in the files `*_internals.py`, and a missing one is an error."""

import re
import runpy
import sys
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

import quorate
from quorate.core import library_versions
from quorate.core import torch_internals as internals
from quorate.core.errors import QuorateError
from quorate.integrations import lightning_internals
from quorate.loops.script import accelerate_internals, datasets_internals, distributed_checkpoints
from quorate.tasks.models import transformers_internals
from tests.integrations.in_process import keep_global_state

ROOT = Path(quorate.__file__).parent
ALLOWED = {
    *("_asdict", "_field_defaults", "_fields", "_make", "_replace"),  # of named tuples
    *("_current_frames", "_exit", "_getframe"),  # which Python documents
    *("_lru_cache_wrapper", "_showwarning_orig"),  # of Python itself
    *("_steps_separately", "_sum_by_machines"),  # ours, but set in an unusual way
}

# Parsing the package would take several seconds, so these patterns read its formatted text.
NAME = r"_[A-Za-z]\w*"
IGNORED = re.compile(r'"""[^"]*(?:"(?!"")[^"]*)*"""|# .*|quorate\.[\w.]+')  # docstrings, comments and our modules
HAS_NAME = re.compile(r"_(?<!\w_)[A-Za-z]")
IMPORT = re.compile(r"\n *(?:from|import) (\w+)([\w., ]*(?:\([^)]*\))?)")
DEFINITION = re.compile(rf"[ (]({NAME})(?=[(:,\[]| =)|(?:self|cls)\.({NAME})(?=[:,]| =)")
OF_SELF = re.compile(rf"(?:self|cls)\.({NAME})")
OF_OTHERS = re.compile(rf"\.(?<!\bself\.)(?<!\bcls\.)({NAME})|[ (]({NAME})=")
LOOKED_UP = re.compile(rf'(?:attr\(.*?, |\)\.get\(|\)\[)"({NAME})"')
QUOTED = re.compile(rf'"({NAME})[".]')


def find(text, *patterns):
    return {each[each.lastindex] for pattern in patterns for each in pattern.finditer(text)}


def find_imported(text):
    """Return the private modules and names that a file imports from other libraries."""
    ignored = {"quorate", *sys.stdlib_module_names}
    lines = [rest for library, rest in IMPORT.findall(text) if library not in ignored]
    return set(re.findall(rf"\b{NAME}", " ".join(lines)))


def find_private_uses(sources):
    """Return (file, name) for the private names of other libraries, given the text of each file.

    A name is another library's if the package defines it nowhere. Some, such as `_parameters`, are ours too; if a file
    `*_internals.py` has one, it counts as the library's in each file that does not define it.
    """
    code = {file: IGNORED.sub("quorate", text) for file, text in sources.items()}
    gathered = "".join(code.pop(file) for file in sources if file.endswith("_internals.py"))
    of_libraries = find(gathered, OF_OTHERS, QUOTED)
    found = {file: find_imported(text) for file, text in code.items()}
    code = {file: "\n".join(filter(HAS_NAME.search, text.splitlines())) for file, text in code.items()}
    defined = {file: find(text, DEFINITION) for file, text in code.items()}
    own = set().union(*defined.values(), *(Path(file).with_suffix("").parts for file in sources))
    for file, text in code.items():
        found[file] |= find(text, OF_SELF, OF_OTHERS, LOOKED_UP) - own
        found[file] |= (find(text, OF_OTHERS, QUOTED) & of_libraries) - defined[file]
    return [(file, name) for file, names in found.items() for name in sorted(names - ALLOWED)]


def test_only_the_files_of_internals_use_private_members_of_other_libraries():
    sources = {str(path.relative_to(ROOT)): path.read_text(encoding="utf-8") for path in ROOT.rglob("*.py")}
    assert "core/node.py" in sources
    assert find_private_uses(sources) == []


@pytest.mark.parametrize(
    ("line", "names"),
    [
        ("from torch.utils._pytree import tree_map", ["_pytree"]),
        ("from torch.utils.data import (\n    Dataset,\n    _utils,\n)", ["_utils"]),
        ("import torch._dynamo", ["_dynamo"]),
        ("work._source_rank()", ["_source_rank"]),
        ("self._reset_optimizers()", ["_reset_optimizers"]),
        ('getattr(find(model), "_tied", None)', ["_tied"]),
        ('vars(scheduler).get("_milestones")', ["_milestones"]),
        ("replace_attributes(loop, _broadcast=check)", ["_broadcast"]),
        ("module._parameters", ["_parameters"]),
        ('name.replace("_orig_mod.", "")', ["_orig_mod"]),
        ("from quorate.loops.start import _begin", []),
        ("step._count, pair._replace(first=1)  # not tensor._version", []),
    ],
)
def test_each_form_of_a_use_is_found(line, names):
    sources = {
        "torch_internals.py": 'CHILD = "_orig_mod"\nmodule._parameters',
        "step.py": "self._count = 0\nself._parameters = []",
        "other.py": f"\n{line}\n",
    }
    assert find_private_uses(sources) == [("other.py", name) for name in names]


def load(name):
    with keep_global_state():
        return import_module(name)


def expect_missing(library, name):
    """Return a context that expects the error for a missing member, with the library's version and the remedy."""
    return pytest.raises(QuorateError, match=rf"(?s)needs `\S*{name}\S*`, which {library} \d\S* does not have.*update")


@pytest.mark.parametrize(
    ("owner", "name"),
    [
        (nn.Module, "_call_impl"),
        (nn.modules.module, "_WrappedHook"),
        (nn.MultiheadAttention, "_reset_parameters"),
        (lr_scheduler.LRScheduler, "_get_lr_called_within_step"),
        (lr_scheduler.CosineAnnealingLR, "_get_closed_form_lr"),
    ],
)
def test_a_missing_member_of_a_class_stops_the_import(monkeypatch, owner, name):
    monkeypatch.delattr(owner, name)
    with expect_missing("torch", name):
        runpy.run_path(internals.__file__)


def test_another_way_to_make_ddp_ignore_tensors_stops_the_import(monkeypatch):
    ddp = nn.parallel.DistributedDataParallel
    monkeypatch.setattr(ddp, "_set_params_and_buffers_to_ignore_for_model", lambda module, names: None)
    with expect_missing("torch", "_ddp_params_and_buffers_to_ignore"):
        runpy.run_path(internals.__file__)


@pytest.mark.integration
@pytest.mark.parametrize("name", ["_init_optim_state", "_load_optim_state_dict"])
def test_the_loader_of_distributed_checkpoints_is_never_left_unpatched(monkeypatch, name):
    module = SimpleNamespace(**vars(load("torch.distributed.checkpoint.state_dict")))
    monkeypatch.delattr(module, name)
    with expect_missing("torch", name):
        distributed_checkpoints._adapt_state_dicts(module)


def test_an_export_needs_the_patch_for_recurrent_layers_unless_torch_is_old(monkeypatch):
    monkeypatch.setitem(sys.modules, "torch.export._patches", None)
    monkeypatch.setattr(library_versions, "find_version", lambda _: "2.10.0")
    internals.keep_recurrent_loops().close()
    monkeypatch.setattr(library_versions, "find_version", lambda _: "2.11.0")
    with expect_missing("torch", "torch.export._patches"):
        internals.keep_recurrent_loops()


def make_schedule():
    optimizer = torch.optim.SGD([torch.zeros(())])
    return lr_scheduler.SequentialLR(optimizer, [lr_scheduler.ConstantLR(optimizer) for _ in range(2)], [3])


def make_iterator():
    return iter(DataLoader(range(2), generator=torch.Generator()))


@pytest.mark.integration  # the first optimizer imports the compiler
@pytest.mark.parametrize(
    ("make", "name", "use"),
    [
        (make_schedule, "_schedulers", internals.list_inner_schedulers),
        (make_schedule, "_milestones", internals.get_last_milestone),
        (lambda: make_schedule()._schedulers[0], "_step_count", internals.is_before_first_call),
        (lambda: nn.Conv1d(1, 1, 3, padding="same"), "_reversed_padding_repeated_twice", internals.get_padding_sizes),
        (lambda: DataLoader(range(2)), "_iterator", internals.forget_iterator),
    ],
)
def test_a_missing_attribute_of_an_object_is_an_error(monkeypatch, make, name, use):
    owner = make()
    use(owner)
    monkeypatch.delattr(owner, name)
    with expect_missing("torch", name):
        use(owner)


def test_an_iterator_is_not_redirected_by_a_method_that_nothing_calls(monkeypatch):
    iterator = make_iterator()
    for kind in type(iterator).__mro__[:2]:
        monkeypatch.delattr(kind, "_next_data")
    with expect_missing("torch", "_next_data"):
        internals.redirect_loading(iterator, None, lambda: None)


def test_only_a_half_constructed_iterator_may_lack_its_count(monkeypatch):
    half_constructed = object.__new__(type(make_iterator()))
    assert not internals.has_loaded_batches(half_constructed)
    monkeypatch.setattr(type(half_constructed), "__init__", lambda self, loader: None)
    with expect_missing("torch", "_num_yielded"):
        internals.has_loaded_batches(make_iterator())


@pytest.mark.integration
def test_a_backend_that_lacks_its_count_or_its_timeout_is_an_error(monkeypatch):
    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    try:
        backend = SimpleNamespace(options=SimpleNamespace())
        monkeypatch.setattr(torch.distributed.ProcessGroup, "_get_backend", lambda group, device: backend)
        with expect_missing("torch", "_get_sequence_number_for_group"):
            internals.count_collectives()
        with expect_missing("torch", "_timeout"):
            internals.get_default_timeout()
    finally:
        monkeypatch.undo()
        torch.distributed.destroy_process_group()


@pytest.mark.integration
def test_lightning_has_its_check_for_sigterm_unless_it_is_old(monkeypatch):
    loop = load("lightning.pytorch.loops.training_epoch_loop")._TrainingEpochLoop(None)
    trainer = SimpleNamespace(fit_loop=SimpleNamespace(epoch_loop=loop))
    monkeypatch.delattr(type(loop), "_broadcast_sigterm_tensor", raising=False)
    monkeypatch.setattr(library_versions, "find_version", lambda _: "2.5.1")
    with lightning_internals.replace_sigterm_check(trainer, print):
        assert not hasattr(loop, "_broadcast_sigterm_tensor")
    monkeypatch.setattr(library_versions, "find_version", lambda _: "2.5.2")
    with expect_missing("lightning", "_broadcast_sigterm_tensor"):
        lightning_internals.replace_sigterm_check(trainer, print)


@pytest.mark.integration
def test_a_lightning_module_gets_its_mesh_or_an_error(monkeypatch):
    module = load("lightning.pytorch").LightningModule()
    lightning_internals.set_device_mesh(module, "mesh")
    assert module.device_mesh == "mesh"
    monkeypatch.delattr(module, "_device_mesh")
    with expect_missing("lightning", "_device_mesh"):
        lightning_internals.set_device_mesh(module, "mesh")


@pytest.mark.integration
def test_only_an_accelerator_must_have_schedulers():
    assert accelerate_internals.list_prepared_schedulers(None) == []
    with expect_missing("accelerate", "_schedulers"):
        accelerate_internals.list_prepared_schedulers(object.__new__(load("accelerate").Accelerator))


@pytest.mark.integration
def test_a_stream_of_datasets_tells_its_split_or_is_an_error(monkeypatch):
    whole = load("datasets").Dataset.from_dict({"x": [1, 2, 3]}).to_iterable_dataset()
    part = load("datasets.distributed").split_dataset_by_node(whole, 0, 3)
    assert datasets_internals.find_stream_split(whole) is None
    assert datasets_internals.find_stream_split(part).world_size == 3
    monkeypatch.delattr(part, "_distributed")
    with expect_missing("datasets", "_distributed"):
        datasets_internals.find_stream_split(part)


@pytest.mark.integration
def test_transformers_must_know_the_option_for_files_that_a_model_lacks(monkeypatch, tmp_path):
    transformers = load("transformers")
    assert transformers_internals.find_model_file(transformers, str(tmp_path), "vocab.txt", None) is None
    monkeypatch.setattr(transformers.utils.hub, "cached_files", lambda *args, **ignored: None)
    with expect_missing("transformers", "_raise_exceptions_for_missing_entries"):
        transformers_internals.find_model_file(transformers, str(tmp_path), "vocab.txt", None)
