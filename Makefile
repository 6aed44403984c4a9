# Needs Linux, Python 3.14, and nothing else: each target installs what it uses. `make demo` is the first command.
# The tests of elastic runs and of the lowest versions also need Python 3.13.

# Not 3.15, for which CleverCSV, TenSEAL, Ray and ONNX Runtime have no wheels yet.
PYTHON ?= python$(shell cat .python-version)
# The oldest supported Python, which is the last one with a wheel of torchft.
OLDEST_PYTHON ?= $(firstword $(wildcard $(HOME)/.pyenv/versions/3.13.*/bin/python3.13) python3.13)
# `CONSTRAINTS=/dev/null` installs the newest version of every package into a new environment.
CONSTRAINTS ?= constraints.txt
VENV = .venv
BIN = $(VENV)/bin
INSTALL = $(BIN)/pip install --quiet --disable-pip-version-check --constraint $(CONSTRAINTS) --editable
DEMO = $(VENV)/.demo
READY = $(VENV)/.ready
FLOWER = .venvs/flower
ELASTIC = .venvs/elastic
FLOWER_TESTS = tests/engines/flower/test_server.py tests/runs/flower/test_strategy.py
# Tests of real data sets run if QUORATE_DATA names their folder; ../shared/data is used if it is there. Compiled sources
# are kept, whatever the environment says: tests start many processes. These share the cores, so no thread may spin.
TESTING = QUORATE_DATA="$${QUORATE_DATA:-$$(test -d ../shared/data && cd ../shared/data && pwd)}" \
	PYTHONDONTWRITEBYTECODE= OPENBLAS_NUM_THREADS=1 OMP_WAIT_POLICY=passive

.PHONY: venv demo openfhe flower elastic test test-all test-integration test-release test-gpu test-flower test-elastic test-bounds test-lowest test-newest test-slurm check docs diagrams bench bench-peers clean

venv: $(READY)

# The package alone, as users install it. An existing environment keeps its Python.
$(DEMO): pyproject.toml constraints.txt
	@case $$(uname -s) in Linux|Darwin) ;; *) \
		echo "error: Quorate does not run on Windows; type this in WSL 2 (wsl --install)" >&2; exit 1;; esac
	@command -v $(PYTHON) > /dev/null || { \
		echo "error: there is no $(PYTHON) here; install it, or name another one: make demo PYTHON=python3.13" >&2; exit 1; }
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 13))' || { \
		echo "error: Quorate needs Python 3.13 or later, and $(PYTHON) is older; name another one: make demo PYTHON=python3.14" >&2; exit 1; }
	@test "$(CONSTRAINTS)" != constraints.txt || $(PYTHON) -c 'import sys; sys.exit(sys.version_info >= (3, 15))' || { \
		echo "error: the tested packages have no wheels for a Python after 3.14; name another one: make demo PYTHON=python3.14" >&2; exit 1; }
	@$(PYTHON) -c 'import ensurepip, venv' 2> /dev/null || { \
		echo "error: $(PYTHON) has no module venv; install it first (Debian and Ubuntu: apt install python3-venv)" >&2; exit 1; }
	test -x $(BIN)/python -a -x $(BIN)/pip || $(PYTHON) -m venv $(VENV)
	$(INSTALL) .
	@# Type checkers can't follow the import hook of an editable install, so they get the sources as stubs (PEP 561).
	@for each in $(VENV)/lib/python*/site-packages; do mkdir -p "$$each/quorate-stubs" && \
		ln -sf "$$PWD"/quorate/[a-z]* "$$each/quorate-stubs/" && \
		ln -sf "$$PWD/quorate/__init__.py" "$$each/quorate-stubs/__init__.pyi" || true; done
	touch $@

# The extras and tools that tests use.
$(READY): $(DEMO)
	$(INSTALL) '.[dev,differential-privacy,federation,he,kernels,lightning,mlflow,onnx,pretrained,proofs,quantization,studies,triton,wandb]' --no-compile
	touch $@

# OpenFHE, for the tests of `library = "openfhe"`, in an environment of a Python that its package fits; without one, they
# are skipped.
openfhe: $(VENV)/.openfhe

$(VENV)/.openfhe: $(DEMO)
	@for each in python3.10 "$$HOME"/.pyenv/versions/3.10.*/bin/python3.10; do \
		"$$each" -c 'import ensurepip, venv' 2> /dev/null || continue; \
		"$$each" -m venv $(VENV)/openfhe && \
			$(VENV)/openfhe/bin/pip install --quiet --disable-pip-version-check openfhe==1.6.1.0.22.4 && break; \
	done; test -e $(VENV)/openfhe || echo "no Python 3.10 here: tests of OpenFHE will be skipped"
	touch $@

demo: $(DEMO)
	$(BIN)/quorate run recipes/first_run.toml

# The quick tests, and one real run on each engine: at most 5 minutes on two cores.
test: $(READY)
	$(TESTING) $(BIN)/pytest $(PYTEST_FLAGS) -n 2 --dist worksteal --tier quick $(FLOWER_TESTS:%=--ignore %)

test-all: test test-integration test-flower test-elastic test-release test-bounds

# These tests wait for the processes that they start, so three share two cores. They include one of 24 parts of the
# slow tests, which the commit chooses unless PART names it.
test-integration: $(READY) $(VENV)/.openfhe
	$(TESTING) $(BIN)/pytest $(PYTEST_FLAGS) -n 3 --dist worksteal --tier rest $(PART:%=--part %) $(FLOWER_TESTS:%=--ignore %)

# All slow tests, or one part of them: make test-release PART=3
test-release: $(READY) $(VENV)/.openfhe
	$(TESTING) $(BIN)/pytest $(PYTEST_FLAGS) -n 3 --dist worksteal --tier release $(PART:%=--part %) $(FLOWER_TESTS:%=--ignore %)

# tests/gpu on the real GPUs of this machine; the other targets run these tests on emulated ones.
test-gpu: $(READY)
	@$(BIN)/python -m tests.gpu.machine
	$(TESTING) QUORATE_REAL_GPUS=1 $(BIN)/pytest $(PYTEST_FLAGS) tests/gpu

test-flower: $(FLOWER)/.ready
	$(TESTING) $(FLOWER)/bin/python -m pytest $(PYTEST_FLAGS) tests/engines/flower tests/runs/flower

# Flower needs older versions of some packages than constraints.txt names. It takes all others from $(VENV).
flower: $(FLOWER)/.ready

$(FLOWER)/.ready: $(READY)
	$(BIN)/python -m venv --clear --without-pip $(FLOWER)
	$(BIN)/python -c 'import sysconfig; print(sysconfig.get_path("purelib"))' \
		> $$(echo $(FLOWER)/lib/python*/site-packages)/main.pth
	$(FLOWER)/bin/python -m pip install --quiet --disable-pip-version-check --no-compile --editable '.[flower]'
	touch $@

# The tests that need torchft, whatever their tier.
test-elastic: $(ELASTIC)/.ready
	$(TESTING) $(ELASTIC)/bin/pytest $(PYTEST_FLAGS) -n 3 --dist worksteal -m torchft \
		$$(grep -rl --include 'test_*.py' mark.torchft tests)

elastic: $(ELASTIC)/.ready

$(ELASTIC)/.ready: pyproject.toml constraints.txt
	@command -v $(OLDEST_PYTHON) > /dev/null || { \
		echo "error: elastic runs need Python 3.13; install it, or name it: make test-elastic OLDEST_PYTHON=PATH" >&2; exit 1; }
	test -x $(ELASTIC)/bin/pip || $(OLDEST_PYTHON) -m venv $(ELASTIC)
	$(ELASTIC)/bin/pip install --quiet --disable-pip-version-check --constraint $(CONSTRAINTS) --no-compile \
		--editable '.[elastic,federation,kernels]' pytest pytest-timeout pytest-xdist hypothesis psutil
	touch $@

test-bounds:
	$(OLDEST_PYTHON) tests/packaging/lowest.py .venvs/bounds --versions pinned-torch

# Before a release. Each installs another torch, which takes 6 GB with the CUDA libraries of PyPI's build.
test-lowest:
	$(OLDEST_PYTHON) tests/packaging/lowest.py .venvs/lowest

test-newest:
	$(OLDEST_PYTHON) tests/packaging/lowest.py .venvs/newest --versions newest

# Needs root, and Debian's slurmctld, slurmd and slurm-client. It starts a cluster of its own on this machine.
test-slurm: $(DEMO)
	$(BIN)/python tests/packaging/slurm.py

check: $(READY)
	$(BIN)/ruff format --check .
	$(BIN)/ruff check --no-cache .
	$(BIN)/mypy

# The reference, from docstrings, and the site: open site/index.html. A broken link is an error.
docs: $(VENV)/.docs
	$(BIN)/python docs/generator
	rm -rf site
	$(BIN)/sphinx-build --quiet --fail-on-warning --keep-going --conf-dir docs --doctree-dir build/doctrees . site

# Needs Graphviz. The pictures are committed, so that they show on GitHub.
diagrams:
	for each in docs/diagrams/*.dot; do dot -Tsvg -Gpad=0.15 -Gfontname=Helvetica -Gfontsize=11 -Gcolor=gray \
		-Nfontname=Helvetica -Nfontsize=11 -Nshape=box -Nstyle=rounded,filled -Nfillcolor='#e3eefa' -Ncolor=gray40 \
		-Efontname=Helvetica -Efontsize=10 -Ecolor=gray40 "$$each" -o "$${each%.dot}.svg"; done

$(VENV)/.docs: $(DEMO)
	$(INSTALL) '.[docs]'
	touch $@

# The quick form of every benchmark, and a table of the figures that reach what is asked; for a machine without other work.
bench: $(READY)
	$(BIN)/python -m benchmarks.run_all --quick

# Other systems that benchmarks compare with, in an environment of their own.
bench-peers: .bench-venv/.ready

.bench-venv/.ready: constraints.txt
	$(PYTHON) -m venv .bench-venv
	.bench-venv/bin/pip install --quiet --constraint constraints.txt torch numpy byzfl==0.0.11 vowpalwabbit==9.11.9
	touch $@

clean:
	rm -rf $(VENV) .venvs .bench-venv build site *.egg-info
