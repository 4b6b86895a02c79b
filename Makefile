# `make help` lists the targets with the comments after them.

.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
SHELL := /bin/sh

PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
# The programs, images and models of tests.
CACHE := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/peerd-tests
# Arguments for the programs: make demo DEMO="--nodes 5 --keep", make test TESTS="tests/cli -k pull"
DEMO ?=
TESTS ?= tests bench/tests
BENCH ?=
E2E ?=
COMPARE_FROM ?= $(NEW_SEED)
HISTORIES ?= --count 5000
# `-k` matches markers and files: all searches, and the system tests that have a long form.
SOAK ?= tests bench/tests
# Number of test processes. Many tests wait for real time-outs: with six, two cores are idle for a fifth of the run.
JOBS ?= 9
NEW_SEED := $(strip $(shell od -An -N4 -tu4 /dev/urandom))

# Overrides the environment, because tests start many Python processes, and each would compile the whole project first.
export PYTHONDONTWRITEBYTECODE :=

PYTEST := $(BIN)/python -m pytest --numprocesses $(JOBS) --dist loadfile --no-loadscope-reorder
PIP_INSTALL := $(BIN)/python -m pip install --quiet --no-cache-dir --disable-pip-version-check
UV := $(BIN)/uv
UV_INSTALL := scripts/like_pip.sh $(BIN)/python $(UV) pip install --quiet --cache-dir '$(CACHE)/uv' --python $(BIN)/python

.PHONY: help venv demo on-linux check test test-programs test-tiers e2e conformance soak compare compare-with-faults histories histories-with-faults bench docs lint generate check-generated lock audit check-releases check-versions check-arm64 check-workflows release sign clean clean-cache

help:  ## List the targets
	@awk -F ':.*## ' '/^[a-z][a-z0-9-]*:.*## / {printf "  make %-21s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

venv: $(VENV)/.installed-dev  ## Create .venv with all development tools

demo: on-linux $(VENV)/.installed-run  ## Run three nodes on this machine, and show where their bytes come from
	@$(BIN)/peerd demo $(DEMO)
	@echo "Next: \`make demo DEMO=--keep\` keeps the nodes running, each with a web page."

on-linux:
	@test "$$(uname -s)" = Linux || { \
		echo "The demo needs Linux, and this is $$(uname -s). Use docker-compose instead: docs/first-steps.md#docker-compose" >&2; \
		exit 1; }

check: lint  ## Run lint and the unit tests, which need no root, no network and no other programs
	$(PYTEST) -m "not system and not search" $(TESTS)

test:  ## Run lint, the check of generated code, and the three tiers of tests
	@echo "This adds files to the clone and to $(CACHE), and installs nothing else. \`make clean clean-cache\` removes them."
	@$(MAKE) --jobs --no-print-directory test-programs test-tiers

test-programs:  ## Download the programs that tests and benchmarks need into the tests' cache
	@scripts/test_programs.sh

# Only tests that need a program wait for test-programs. Some run make, which must not take part in this one's jobs.
test-tiers: $(VENV)/.compiled-tests lint check-generated
	MAKEFLAGS= $(PYTEST) $(TESTS)

# Compiles the tests and their imports once, while lint runs. Otherwise each test process would do that.
# The real run reports errors.
$(VENV)/.compiled-tests: $(VENV)/.installed-dev
	-$(BIN)/python -m pytest --collect-only >/dev/null
	@touch $@

e2e: $(VENV)/.installed-dev  ## Test the image, the chart and the manual on a real Kubernetes with three nodes; needs root
	scripts/e2e.sh $(BIN)/python -m pytest --verbose tests/e2e $(E2E)

conformance: $(VENV)/.installed-dev  ## Run the OCI distribution conformance suite through both listeners; needs Go
	PEERD_TEST_NEEDS=required $(BIN)/python -m pytest --capture no tests/conformance

# The environment takes precedence; docs/build.md has an example.
soak: export PEERD_TEST_SEED ?= $(NEW_SEED)
soak: $(VENV)/.installed-transformers  ## Run all tests in their long form with a new seed, which takes hours
	scripts/test_programs.sh
	scripts/debian_programs.sh python3-torch
	PEERD_TEST_SOAK=1 $(BIN)/python -m pytest --verbose --hypothesis-seed=$(PEERD_TEST_SEED) $(SOAK)

compare: $(VENV)/.installed-dev  ## Compare pulls and overlaybd's reads with and without peerd for 300 new seeds
	PEERD_COMPARE_SEEDS="$$(seq $(COMPARE_FROM) $$(($(COMPARE_FROM) + 299)))" \
		$(BIN)/python -m pytest --numprocesses 3 --dist loadgroup tests/search/compare

compare-with-faults: $(VENV)/.installed-dev  ## Fail unless the comparison finds each old fault that is put back
	for fault in $$($(BIN)/python -c 'from tests.search.compare.faults import FAULTS; print(*FAULTS)'); do \
		echo "$$fault:"; \
		PEERD_COMPARE_FAULT=$$fault $(BIN)/python -m pytest tests/search/compare/test_workloads.py | grep -A3 '^too high' || exit 1; \
	done
	for fault in $$($(BIN)/python -c 'from tests.search.compare.faults import LAZY_FAULTS; print(*LAZY_FAULTS)'); do \
		echo "$$fault:"; \
		PEERD_COMPARE_FAULT=$$fault $(BIN)/python -m pytest tests/search/compare/lazy | grep -A3 '^unintended' || exit 1; \
	done

histories: $(VENV)/.installed-dev  ## Check the rules for consent and kept content in new generated histories
	$(BIN)/python -m tests.search.histories $(HISTORIES)

histories-with-faults: $(VENV)/.installed-dev  ## Fail unless histories find each old fault that is put back
	$(BIN)/python -m tests.search.histories --seed 1 --count 5000 --jobs 1 --each-fault

bench: $(VENV)/.installed-dev  ## Run the benchmarks and update docs/benchmarks.md
	$(BIN)/python -m bench $(BENCH)

docs: $(VENV)/.installed-docs  ## Build the manual as a website in build/site, and fail on a broken link
	rm -rf build/site
	PYTHONPATH=$(VENV)/docs $(BIN)/python -m sphinx --quiet --fail-on-warning --fresh-env \
		--conf-dir docs/site --doctree-dir build/doctrees . build/site
	cp build/site/README.html build/site/index.html

lint: $(VENV)/.installed-dev  ## Check style, language, types and the direction of imports
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/python scripts/check_language.py
	$(BIN)/mypy
	$(BIN)/lint-imports --no-cache

generate: $(VENV)/.installed-dev  ## Generate the API, the gRPC messages, the pages of options and commands, and the chart's copies
	$(BIN)/python scripts/generate_api.py
	$(BIN)/python scripts/generate_grpc.py
	$(BIN)/python scripts/write_reference.py
	$(BIN)/python scripts/copy_into_chart.py

check-generated: $(VENV)/.installed-dev  ## Fail if generated files are out of date
	$(BIN)/python scripts/generate_api.py --check
	$(BIN)/python scripts/generate_grpc.py --check
	$(BIN)/python scripts/write_reference.py --check
	$(BIN)/python scripts/copy_into_chart.py --check

COMPILE = $(UV) pip compile --quiet --upgrade --generate-hashes --no-emit-index-url --python-version 3.11 \
	--custom-compile-command "make lock"

lock: $(UV)  ## Pin the newest dependencies that pyproject.toml allows
	$(COMPILE) pyproject.toml --extra dev --output-file requirements/dev.txt
	$(COMPILE) pyproject.toml --constraint requirements/dev.txt --output-file requirements/run.txt
	$(COMPILE) requirements/build.in --constraint requirements/dev.txt --output-file requirements/build.txt
	$(COMPILE) requirements/uv.in --output-file requirements/uv.txt
	$(COMPILE) requirements/helm.in --no-deps --output-file requirements/helm.txt
	$(COMPILE) requirements/azure.in --no-deps --output-file requirements/azure.txt
	$(COMPILE) requirements/hub.in --no-deps --output-file requirements/hub.txt
	$(COMPILE) requirements/old-hub.in --no-deps --output-file requirements/old-hub.txt
	$(COMPILE) requirements/transformers.in --output-file requirements/transformers.txt
	$(COMPILE) requirements/docs.in --output-file requirements/docs.txt

audit: $(UV)  ## Fail if a pinned package of a node has a known vulnerability
	$(UV) tool run pip-audit --strict --disable-pip --require-hashes --requirement requirements/run.txt

check-releases: $(VENV)/.installed-dev  ## Test upgrades from each release, and clusters of old and new nodes
	$(BIN)/python -m pytest --numprocesses $(JOBS) --dist worksteal tests/releases

VERSIONS ?= lowest 3.13 3.14
check-versions: $(VENV)/.installed-run $(UV)  ## Test the lowest allowed dependencies, and the newest on newer Pythons
	scripts/check_versions.sh $(UV) $(VERSIONS)

check-arm64: $(VENV)/.installed-run $(UV)  ## Let a node on emulated arm64 share blobs with one on this machine
	scripts/check_arm64.sh $(UV)

# Puts programs from conda-forge first in a command's PATH. Without micromamba, the machine's own programs are used.
with = PATH="$$(scripts/conda_programs.sh $(1) | tr '\n' :)$$PATH"

check-workflows:  ## Check GitHub's workflows and the shell scripts
	$(call with,actionlint shellcheck) sh -c 'actionlint && shellcheck scripts/*.sh'

# docs/releasing.md lists the variables of these two.
release: $(VENV)/.installed-run  ## Build wheel, image and chart, and push image and chart to REGISTRY
	$(call with,helm oras syft) scripts/release.sh

sign:  ## Sign the image, the chart and the checksums of the last `make release` with Sigstore
	$(call with,cosign) xargs --arg-file dist/pushed.txt cosign sign --yes --recursive
	$(call with,cosign) cosign sign-blob --yes --bundle dist/SHA256SUMS.sigstore.json dist/SHA256SUMS

clean:  ## Remove .venv and the files that tools create
	rm -rf $(VENV) .mypy_cache .ruff_cache .pytest_cache .hypothesis build dist

clean-cache:  ## Remove the programs, images and models that tests have downloaded
	rm -rf --one-file-system '$(CACHE)'

# Checked each time, and created again if it is unusable: Python's venv module was incomplete, an installation was interrupted, the clone was
# moved, or its Python was removed. Otherwise the file is not changed, so nothing is installed again.
$(VENV)/pyvenv.cfg: FORCE
	@if test -e $@ && test ! -e $(INSTALLING) && $(BIN)/python -c "import pip" 2>/dev/null \
		&& { test ! -e $(BIN)/peerd || grep -qF "$(CURDIR)/$(BIN)/python" $(BIN)/peerd; }; then exit 0; fi; \
	echo "Creating a Python environment in $(CURDIR)/$(VENV)"; \
	$(PYTHON) -m venv --clear $(VENV)

FORCE:

# Exists during an installation, and remains if that is interrupted.
INSTALLING := $(VENV)/.installing

# Packages are installed once, and again when a lock file changes.
$(VENV)/.installed-run: $(VENV)/pyvenv.cfg requirements/build.txt requirements/run.txt pyproject.toml
	@echo "Installing peerd and its Python packages into $(CURDIR)/$(VENV)"
	@touch $(INSTALLING)
	@$(PIP_INSTALL) --require-hashes --requirement requirements/build.txt --requirement requirements/run.txt
	@$(PIP_INSTALL) --no-deps --no-build-isolation --editable .
	@rm $(INSTALLING)
	@touch $@

$(UV): $(VENV)/pyvenv.cfg requirements/uv.txt
	@$(PIP_INSTALL) --require-hashes --requirement requirements/uv.txt
	@touch $@

# pip needs over a minute for these, uv some seconds. They include a node's packages, which alone are compiled:
# most modules of the tools are never imported.
$(VENV)/.installed-dev: $(UV) $(filter-out %/docs.txt,$(wildcard requirements/*.txt)) pyproject.toml
	@echo "Installing peerd and the development tools into $(CURDIR)/$(VENV)"
	@touch $(INSTALLING)
	@$(UV_INSTALL) --compile-bytecode --require-hashes --requirement requirements/build.txt --requirement requirements/run.txt
	@$(UV_INSTALL) --no-deps --no-build-isolation --editable .
	@$(UV_INSTALL) --require-hashes --no-deps $(patsubst %,--requirement requirements/%.txt,dev azure helm hub)
	@rm -rf $(VENV)/old-hub
	@$(UV_INSTALL) --require-hashes --no-deps --target $(VENV)/old-hub --requirement requirements/old-hub.txt
	@rm $(INSTALLING)
	@touch $(VENV)/.installed-run $@

# In a separate folder, for the system's Python, which has PyTorch.
$(VENV)/.installed-transformers: $(VENV)/.installed-dev requirements/transformers.txt
	@rm -rf $(VENV)/transformers
	@$(PIP_INSTALL) --require-hashes --target $(VENV)/transformers --requirement requirements/transformers.txt
	@touch $@

# In a separate folder too, so that its pins do not change the packages of the tests.
$(VENV)/.installed-docs: $(UV) requirements/docs.txt
	@rm -rf $(VENV)/docs
	@$(UV_INSTALL) --require-hashes --target $(VENV)/docs --requirement requirements/docs.txt
	@touch $@
