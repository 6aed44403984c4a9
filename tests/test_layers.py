"""What may import what, and what may stand where."""

from __future__ import annotations

import ast
import gc
import subprocess
import sys
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

import quorate

ROOT = Path(quorate.__file__).parent
MAY_LOOP = (
    "runs/federation/server_weights.py",
    "network/",
    "engines/grpc/",
    "runs/federation/run_rules.py",
    "runs/federation/client.py",
    "runs/federation/common_task.py",
    "runs/federation/local.py",
    "runs/federation/operators.py",
    "runs/federation/relayed/relayed_server.py",
    "runs/federation/server.py",
    "loops/federation/preparation/",
    "loops/federation/server/connections.py",
    "loops/federation/server/enrolment.py",
    "loops/federation/member/link.py",
    "loops/federation/server/rounds.py",
    "loops/federation/server/server.py",
    "loops/federation/session.py",
    "serving/language/endpoint.py",
    "sites/protocol.py",
    "sites/queue/",
    "sites/site/",
    "volunteers/client.py",
    "volunteers/endpoint.py",
    "volunteers/server.py",
)
MAY_WAIT = (
    *MAY_LOOP,
    "programs/",
    "engines/",
    "loops/federation/parties/sums.py",
    "loops/federation/parties/validator.py",
    "loops/federation/parties/worker.py",
    "loops/federation/worker/departure.py",
    "loops/federation/worker/private_party.py",
    "loops/ddp/",
    "loops/group/",
    "exchange/collectives/",
    "exchange/sparse_collectives/",
    "exchange/codecs/__init__.py",
    "exchange/codecs/count_sketch.py",
    "exchange/codecs/power_sgd.py",
    "exchange/exchange.py",
    "federated/__init__.py",
    "federated/last_model.py",
    "federated/scoring.py",
    "federated/client_manager.py",
    "federated/encrypted_proofs/rounds.py",
    "federated/validation/fold_server.py",
    "federated/validation/remote_evaluation.py",
    "federated/secure_rounds.py",
    "federated/statistics/attempts.py",
    "federated/statistics/rounds.py",
    "runs/federation/auditor.py",
    "runs/federation/relayed/relayed_client.py",
    "runs/federation/study.py",
    "runs/returned_model.py",
    "runs/validation/federation.py",
    "serving/endpoint/http_endpoint.py",
    "serving/private/federation.py",
    "sites/pages/server.py",
)
MAY_SEED = (
    "core/global_generators.py",
    "tasks/data/samples.py",
    "tasks/units/__init__.py",
    "loops/script/generators.py",
)


@cache
def parse_package() -> dict[str, ast.Module]:
    """Return the tree of each file. This takes seconds, which processes that only collect these tests save."""
    trees = {str(path.relative_to(ROOT)): ast.parse(path.read_text()) for path in sorted(ROOT.rglob("*.py"))}
    gc.freeze()  # or each later collection would visit all their nodes
    return trees


@cache
def imported(tree: ast.AST) -> set[str]:
    """Return the modules that a file imports, anywhere in it; `from a import b` counts as a and a.b."""
    found = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            found |= {name.name for name in node.names}
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0
            found |= {str(node.module), *(f"{node.module}.{name.name}" for name in node.names)}
    return found


def dotted(node: ast.AST) -> str:
    """Return `a.b.c` for the expression of that form."""
    if isinstance(node, ast.Attribute):
        return f"{dotted(node.value)}.{node.attr}"
    return node.id if isinstance(node, ast.Name) else "?"


@cache
def names(tree: ast.AST) -> set[str]:
    return {dotted(node) for node in ast.walk(tree) if isinstance(node, ast.Attribute | ast.Name)}


def offenders(prefixes: str | tuple[str, ...], forbidden: tuple[str, ...]) -> list[tuple[str, str]]:
    """Return (file, module) of every import, in files of these prefixes, of a forbidden module or one below it."""
    return [
        (file, module)
        for file, tree in parse_package().items()
        if file.startswith(prefixes)
        for module in sorted(imported(tree))
        if any(module == each or module.startswith(f"{each}.") for each in forbidden)
    ]


def test_files_are_found():
    assert {"core/node.py", "programs/gossip.py", "engines/simulator/simulator.py", "runs/report/page.py"} <= set(
        parse_package()
    )


@pytest.mark.integration
def test_benchmarks_recipes_and_examples_import_modules_that_are_there():
    files = [path for each in ("benchmarks", "examples", "recipes") for path in (ROOT.parent / each).rglob("*.py")]
    missing = []
    for path in files:
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.ImportFrom) and str(node.module).startswith("quorate."):
                module = ROOT.parent / str(node.module).replace(".", "/")
                if not (module.is_dir() or module.with_suffix(".py").is_file()):
                    missing.append((path.name, node.module))
    assert files
    assert not missing


@pytest.mark.integration
def test_programs_use_no_engine_clock_or_global_rng():
    forbidden = ("quorate.engines", "asyncio", "time", "random", "threading", "torch.distributed", "numpy")
    assert offenders("programs/", forbidden) == []
    drawing = {"torch.manual_seed", "torch.rand", "torch.randn", "torch.randint", "torch.randperm"}
    assert [
        file for file, tree in parse_package().items() if file.startswith("programs/") and names(tree) & drawing
    ] == []


@pytest.mark.integration
@pytest.mark.parametrize(
    ("prefixes", "forbidden"),
    [
        ("engines/", ("quorate.programs", "quorate.runs.recipe.recipe", "quorate.runs.run", "quorate.cli.commands")),
        (
            ("exchange/collectives/", "exchange/sparse_collectives/"),
            ("quorate.engines", "quorate.programs", "quorate.exchange.exchange", "quorate.runs.recipe.recipe"),
        ),
        (
            (
                "exchange/codecs/",
                "exchange/aggregators/",
                "exchange/pre_aggregators/",
                "attacks/",
                "exchange/redundancy_codes/",
            ),
            ("quorate.engines", "quorate.programs", "quorate.exchange.exchange", "quorate.runs.recipe.recipe"),
        ),
        (
            ("exchange/topologies/", "training/sync_periods/", "tasks/partitions/"),
            ("quorate.engines", "quorate.programs", "quorate.exchange.exchange"),
        ),
        ("loops/federation/worker/", ("quorate.loops.federation.server",)),
        ("tasks/", ("quorate.engines", "quorate.programs", "quorate.exchange.exchange", "quorate.training.training")),
        (
            "exchange/exchange.py",
            ("quorate.engines", "quorate.programs", "quorate.training.training", "quorate.runs.recipe.recipe"),
        ),
        (
            ("core/messages.py", "core/prng.py", "core/node.py", "core/trees.py", "core/errors.py", "engines/trace.py"),
            ("quorate.engines", "quorate.exchange.codecs"),
        ),
        (
            ("training/gradient.py", "training/training.py", "training/optimizer.py", "core/layout.py"),
            ("quorate.engines", "quorate.programs"),
        ),
    ],
)
def test_imports_point_one_way(prefixes, forbidden):
    assert offenders(prefixes, forbidden) == []


def test_the_transports_of_loops_are_apart_and_nothing_shared_imports_them():
    group, federation = "quorate.loops.group", "quorate.loops.federation"
    shared = ("script", "losses", "step", "work", "node", "parties", "columns", "privacy")
    assert {Path(file).parts[1] for file in parse_package() if Path(file).match("loops/*/__init__.py")} == {
        *shared,
        *("group", "federation", "ddp", "rehearsal"),
    }
    assert offenders("loops/federation/", (group,)) == []
    assert offenders("loops/group/", (federation,)) == []
    assert offenders(tuple(f"loops/{each}/" for each in shared), (group, federation, "quorate.loops.ddp")) == []


@pytest.mark.parametrize("name", ["LocalGradients", "SharedGradients", "GainTrials", "StepMean", "Passes"])
def test_a_part_of_the_step_is_made_in_one_place(name):
    calls = [
        file
        for file, tree in parse_package().items()
        if file.startswith(("loops/", "integrations/")) and name in names(tree)
        for node in ast.walk(tree)
        if isinstance(node, ast.Call) and dotted(node.func) == name
    ]
    assert len([each for each in calls if not each.startswith("loops/ddp/")]) == 1, calls


def test_only_one_folder_of_loops_reads_a_scripts_variables_or_source():
    readers = {"f_locals", "gi_frame", "getgeneratorlocals", "get_referents", "get_objects", "getlines", "getsource"}
    trees = {file: tree for file, tree in parse_package().items() if file.startswith("loops/")}
    found = {file for file, tree in trees.items() for each in ast.walk(tree) if getattr(each, "attr", "") in readers}
    assert {file.split("/")[1] for file in found} == {"script"}


def list_attributes(kind: ast.ClassDef) -> set[str]:
    """Return the names that a class assigns in its body, or to `self`."""
    in_body = [each for each in kind.body if isinstance(each, ast.Assign | ast.AnnAssign)]
    stored = [each for each in ast.walk(kind) if isinstance(getattr(each, "ctx", None), ast.Store)]
    found = {each.attr for each in stored if isinstance(each, ast.Attribute) and dotted(each.value) == "self"}
    return found | {each.id for line in in_body for each in ast.walk(line) if each in stored and hasattr(each, "id")}


def test_no_class_of_loops_has_more_than_30_attributes():
    sizes = {
        (file, node.name): len(list_attributes(node))
        for file, tree in parse_package().items()
        if file.startswith("loops/")
        for node in ast.walk(tree)
        if isinstance(node, ast.ClassDef)
    }
    assert sizes["loops/step/step.py", "Step"] > 5
    assert {name: size for name, size in sizes.items() if size > 30} == {}


def test_the_report_reads_folders_only():
    own = (
        "quorate.runs.report",
        "quorate.core.own_inputs",
        "quorate.core.run_facts",
        "quorate.core.errors",
        "quorate.core.extras",
        "quorate.core.jsonl",
        "quorate.core.metrics",
        "quorate.core.terminal",
        "quorate.core.units",
        "quorate.core.version",
        "quorate.core.warning_kinds",
        "quorate.statistics.results",
    )
    strange = [
        (file, module)
        for file, module in offenders("runs/report/", ("quorate",))
        if not module.startswith((*own, "torch"))
    ]
    assert [each for each in strange if each[1] not in ("quorate", "quorate.core")] == []


@pytest.mark.integration
def test_async_functions_appear_only_in_allowed_modules():
    found = [
        file
        for file, tree in parse_package().items()
        if any(isinstance(node, ast.AsyncFunctionDef) for node in ast.walk(tree))
    ]
    assert [file for file in found if not file.startswith(MAY_WAIT)] == []


@pytest.mark.integration
def test_only_federations_across_machines_run_an_event_loop():
    assert [each for each in offenders("", ("asyncio",)) if not each[0].startswith(MAY_LOOP)] == []


@pytest.mark.integration
def test_global_torch_rng_is_seeded_only_in_allowed_modules():
    seeding = {"torch.manual_seed", "torch.random.manual_seed", "torch.seed", "torch.set_rng_state"}
    seeding |= {"torch.random.fork_rng", "torch.default_generator.manual_seed"}
    assert [file for file, tree in parse_package().items() if names(tree) & seeding and file not in MAY_SEED] == []


def test_every_module_has_a_docstring():
    assert [
        file for file, tree in parse_package().items() if file != "__main__.py" and not ast.get_docstring(tree)
    ] == []


@pytest.mark.integration
def test_nothing_is_unpickled_or_evaluated():
    # Between a process and those that it has started itself, over a pair of sockets or a pipe without a name.
    assert offenders("", ("pickle", "cloudpickle", "dill", "marshal", "shelve")) == [
        ("engines/local_training/shared_memory.py", "pickle"),
        ("runs/recipe/handover.py", "cloudpickle"),
    ]
    loading = [file for file, tree in parse_package().items() if names(tree) & {"eval", "exec", "torch.load"}]
    assert loading == ["loops/script/held_saves.py"]  # which gives a script's own call the file that it has saved
    allowing = [
        file
        for file, tree in parse_package().items()
        for node in ast.walk(tree)
        if isinstance(node, ast.keyword) and node.arg == "allow_pickle"
        if not (isinstance(node.value, ast.Constant) and node.value.value is False)
    ]
    assert allowing == []


APPLICATIONS = ("serving", "analyses", "sites", "volunteers")
ORDER = (
    *("core", "tasks", "training", "exchange", "privacy", "statistics", "federated", "attacks", "programs", "proofs"),
    *("network", "engines", "runs", "loops", *APPLICATIONS, "api", "integrations", "cli"),
)
"""The top of the package: each entry may import only those before it."""


def imports_between_folders() -> set[tuple[str, str, str]]:
    """Return (file, its layer, the imported layer) for the imports of the package."""
    return {
        (file, own, other)
        for file, tree in parse_package().items()
        if (own := Path(file).with_suffix("").parts[0]) in ORDER
        for module in imported(tree)
        if module.startswith("quorate.") and (other := module.split(".")[1]) in ORDER
    }


def test_folders_import_only_from_lower_layers():
    assert [(file, to) for file, own, to in imports_between_folders() if ORDER.index(to) > ORDER.index(own)] == []


def imports_between_subfolders() -> dict[tuple[str, ...], set[tuple[str, ...]]]:
    """Return, for each subfolder at any depth, the folders beside it from which its files import."""
    folders = {Path(file).parent.parts for file in parse_package()}
    needs = {folder: set() for folder in folders}
    for file, tree in parse_package().items():
        own = Path(file).parent.parts
        for module in imported(tree):
            top, *other = module.split(".")
            for depth in range(2, len(own) + 1):
                neighbour = tuple(other[:depth])
                is_beside = neighbour[:-1] == own[: depth - 1] and neighbour != own[:depth]
                if top == "quorate" and is_beside and neighbour in folders:
                    needs[own[:depth]].add(neighbour)
    return needs


def test_the_subfolders_of_each_folder_are_layers():
    needs = imports_between_subfolders()
    assert ("runs", "recipe") in needs["runs", "engines"]
    assert ("loops", "federation", "member") in needs["loops", "federation", "worker"]
    TopologicalSorter(needs).prepare()  # raises an error that names a cycle


def test_no_module_or_folder_has_a_leading_underscore():
    parts = {part for file in parse_package() for part in Path(file).parts}
    assert {part for part in parts if part.startswith("_")} == {"__init__.py", "__main__.py"}


def test_applications_do_not_import_one_another():
    found = imports_between_folders()
    assert [(file, to) for file, own, to in found if own != to and {own, to} <= set(APPLICATIONS)] == []


@pytest.mark.integration
def test_there_are_no_import_cycles():
    """Annotations and `import_module` count, too; `from package import module` is one of the module."""
    modules = {
        ".".join(("quorate", *Path(file).with_suffix("").parts)).removesuffix(".__init__") for file in parse_package()
    }
    needs = {}
    for file, tree in parse_package().items():
        name = ".".join(("quorate", *Path(file).with_suffix("").parts)).removesuffix(".__init__")
        found = imported(tree) & modules
        by_name = imported_by_name(tree, name) & modules
        packages = {each.rpartition(".")[0] for each in found}
        needs[name] = {each for each in found if each not in packages or directly(tree, each, modules)} - {name}
        needs[name] |= by_name
    TopologicalSorter(needs).prepare()  # raises an error that names a cycle


def imported_by_name(tree: ast.Module, module: str) -> set[str]:
    """Return the modules that a file passes to `import_module` as literals, constants, or f-strings of these."""
    constants = {"__name__": module}
    for node in tree.body:
        if isinstance(node, ast.Assign) and isinstance(node.value, ast.Constant):
            constants[dotted(node.targets[0])] = str(node.value.value)

    def evaluate(node: ast.AST) -> str:
        if isinstance(node, ast.Constant):
            return str(node.value)
        if isinstance(node, ast.JoinedStr):
            return "".join(map(evaluate, node.values))
        if isinstance(node, ast.FormattedValue):
            return evaluate(node.value)
        return constants.get(dotted(node), "?")

    calls = [node for node in ast.walk(tree) if isinstance(node, ast.Call)]
    return {evaluate(call.args[0]) for call in calls if dotted(call.func).endswith("import_module")}


def test_imports_by_name_are_seen():
    source = '_B = "a.b"\nimport_module(_B)\nimportlib.import_module("a.c")\nimport_module(f"{__name__}.d")'
    assert imported_by_name(ast.parse(source), "a") == {"a.b", "a.c", "a.d"}


def directly(tree: ast.AST, package: str, modules: set[str]) -> bool:
    """Return whether a name of a package itself is imported, not only modules in it."""
    return any(
        isinstance(node, ast.ImportFrom)
        and node.module == package
        and any(f"{package}.{name.name}" not in modules for name in node.names)
        for node in ast.walk(tree)
    )


def test_the_top_of_the_package_is_small():
    entries = {path.name for path in ROOT.iterdir() if path.name not in ("__pycache__", "bundled")}
    assert len(entries) <= 25
    assert {name for name in entries if "." not in name} <= set(ORDER)


FEATURES = (
    *("attacks", "federated", "privacy", "proofs", "network", "analyses", "sites", "volunteers"),
    *("serving.endpoint", "serving.generation", "serving.language", "serving.placement", "serving.private"),
    *("serving.start", "serving.tasks", "serving.tiers"),
    *("programs.cuts", "programs.private_prediction", "programs.schedules"),
    *("tasks.embeddings", "tasks.language", "tasks.vertical", "tasks.vision"),
    *(
        "training.splitting.divided_training",
        "training.elastic_sampler",
        "training.embedding_training",
        "training.splitting.party_parts",
    ),
    *("engines.elastic", "engines.federated_simulator", "engines.flower", "engines.grpc"),
    "engines.simulator.membership_epochs",
    *("runs.resuming.divided_resizing", "runs.elastic_coordinator", "runs.elastic_simulation", "runs.elastic_worker"),
    *("runs.federation", "runs.flower", "runs.layer_division", "runs.model_parts", "runs.pipelines"),
    *("runs.privacy_ledger", "runs.proofs", "runs.recipe.readers", "runs.recipe.untrusted_recipe"),
    *("runs.report.federation", "runs.elastic_task", "runs.report.rounds"),
)
"""Modules of single features, below `quorate`."""
COMPONENTS = (
    *(
        "runs/engines/",
        "runs/workloads/",
        "runs/observers/",
        "runs/recipe/tables/",
        "runs/report/additions/",
    ),
    "cli/extensions/",
)
"""Folders whose files are found by name: through them, features hang on general code."""
GENERAL_COMMANDS = ("cli/commands.py", "cli/inspect.py", "cli/options.py", "cli/predict.py", "cli/runs.py")


def is_feature(module: str) -> bool:
    return any(f"{module}.".startswith(f"quorate.{each}.") for each in FEATURES)


def is_general(file: str) -> bool:
    """Return whether a file belongs to the life-cycle of all runs."""
    module = ".".join(("quorate", *Path(file).with_suffix("").parts))
    if file.startswith(COMPONENTS) and not file.endswith("__init__.py"):
        return False
    of_runs = file.startswith(("runs/preparation/", "runs/recipe/", "runs/report/", *COMPONENTS)) or Path(
        file
    ).parent == Path("runs")
    return (of_runs or file in GENERAL_COMMANDS) and not is_feature(module)


def test_general_code_imports_no_feature():
    general = [file for file in parse_package() if is_general(file)]
    assert {"runs/run.py", "runs/open_run.py", "runs/recipe/recipe.py", "runs/report/page.py"} <= set(general)
    assert [
        (file, each) for file in general for each in sorted(imported(parse_package()[file])) if is_feature(each)
    ] == []


def test_serving_and_placing_name_no_task():
    """A file in `serving/tasks/` does, which is found by its name."""
    general = ("cli/serve.py", "cli/place.py", "serving/start.py", "serving/endpoint/", "serving/placement/")
    known = ("quorate.serving.generation", "quorate.serving.language", "quorate.tasks.language")
    found = offenders((*general, "serving/tasks/"), known)
    assert {file for file, _ in found} == {"serving/tasks/language_model.py"}


@pytest.mark.integration
def test_recorder_and_program_are_constructed_only_in_open_run():
    calling = ("RunRecorder", "Program")
    found = {
        (file, name)
        for file, tree in parse_package().items()
        for node in ast.walk(tree)
        if isinstance(node, ast.Call) and (name := dotted(node.func)) in calling
    }
    assert found == {("runs/open_run.py", name) for name in calling}


@pytest.mark.integration
def test_a_plain_simulation_loads_few_files(tmp_path):
    script = (
        "import sys; from pathlib import Path; from quorate.runs import run; print(*sys.modules)\n"
        "recipe = run.load_recipe(Path('first_run'), None, None)\n"
        f"run.simulate(recipe, 8, Path({str(tmp_path / 'run')!r})); print(*sys.modules)"
    )
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    empty = {f"quorate/{file}" for file, tree in parse_package().items() if len(tree.body) == 1}  # only a docstring
    bounds = (161, 220)  # the second one with the diagnosis and the report
    for line, most in zip(done.stdout.splitlines(), bounds, strict=True):
        loaded = {name for name in line.split() if name.startswith("quorate.")}
        with_code = [name for name in loaded if f"{name.replace('.', '/')}/__init__.py" not in empty]
        assert len(with_code) < most, sorted(with_code)
        assert [name for name in loaded if is_feature(name)] == []
