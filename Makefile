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
# Number of test processes. With more than one for each core, the nodes of the tests would be short of CPU time.
JOBS ?= $(shell nproc)
NEW_SEED := $(strip $(shell od -An -N4 -tu4 /dev/urandom))

# Overrides the environment, because tests start many Python processes, and each would compile the whole project first.
export PYTHONDONTWRITEBYTECODE :=

PYTEST := $(BIN)/python -m pytest --numprocesses $(JOBS) --dist loadfile --no-loadscope-reorder
PIP_INSTALL := $(BIN)/python -m pip install --quiet --no-cache-dir --disable-pip-version-check
# Only the test with Debian 12's PyTorch runs on that system's Python.
DEBIAN_PYTHON := 3.11
UV := $(BIN)/uv
UV_INSTALL := scripts/like_pip.sh $(BIN)/python $(UV) pip install --quiet --cache-dir '$(CACHE)/uv' --python $(BIN)/python

.PHONY: help demo on-linux venv test test-unit test-system test-packaging test-stress programs smoke-programs \
	first-tiers system-tier e2e conformance check-releases check-versions check-arm64 check-workflows audit histories \
	compare soak histories-with-faults compare-with-faults bench lint lint-code lint-generated generate docs lock release \
	sign clean clean-cache

help:
	@awk -F ':.*## ' '/^##@ / {printf "\n%s\n", substr($$0, 5)} /^[a-z][a-z0-9-]*:.*## / {printf "  make %-16s %s\n", $$1, $$2}' \
		$(MAKEFILE_LIST)
	@printf '\ndocs/development/build.md also has the targets for maintainers.\n'

##@ Every day

demo: on-linux $(VENV)/.installed-run  ## Run three nodes on this machine, and show where their bytes come from
	@$(BIN)/peerd demo $(DEMO)
	@echo "Next: \`make demo DEMO=--keep\` keeps the nodes running, each with a web page."

on-linux:
	@test "$$(uname -s)" = Linux || { \
		echo "The demo needs Linux, and this is $$(uname -s). Use docker-compose instead: docs/try-locally.md#docker-compose" >&2; \
		exit 1; }

test:  ## Run lint, the unit tests, the short searches and the smoke tests; do this before each push
	@echo "This adds files to the clone and to $(CACHE), and installs nothing else. \`make clean clean-cache\` removes them."
	@$(MAKE) --jobs --no-print-directory smoke-programs first-tiers

test-unit: $(VENV)/.installed-dev  ## Run only the unit tests, which need no root, no network and no other programs
	$(PYTEST) --tier unit $(TESTS)

test-system:  ## Run the other tests with real programs, as CI does after `make test`; needs root
	@$(MAKE) --jobs --no-print-directory programs system-tier

# Only tests that need a program wait for its download. Some run make, which must not take part in this one's jobs.
first-tiers: $(VENV)/.compiled-tests lint
	MAKEFLAGS= $(PYTEST) --tier unit --tier search --tier smoke $(TESTS)

system-tier: $(VENV)/.compiled-tests
	MAKEFLAGS= $(PYTEST) --tier system $(TESTS)

smoke-programs:
	@scripts/test_programs.sh smoke

programs:
	@scripts/test_programs.sh all

# Compiles the tests and their imports once, while lint runs. Otherwise each test process would do that.
# The real run reports errors.
$(VENV)/.compiled-tests: $(VENV)/.installed-dev
	-$(BIN)/python -m pytest --collect-only >/dev/null
	@touch $@

lint: lint-code lint-generated  ## Check style, language, types, the direction of imports, and generated files

lint-code: $(VENV)/.installed-dev
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/python scripts/check_language.py
	$(BIN)/mypy
	$(BIN)/lint-imports --no-cache

lint-generated: $(VENV)/.installed-dev
	$(BIN)/python scripts/generate_api.py --check
	$(BIN)/python scripts/generate_grpc.py --check
	$(BIN)/python scripts/write_reference.py --check
	$(BIN)/python scripts/copy_into_chart.py --check

generate: $(VENV)/.installed-dev  ## Generate the API, the gRPC messages, the pages of options and commands, and the chart's copies
	$(BIN)/python scripts/generate_api.py
	$(BIN)/python scripts/generate_grpc.py
	$(BIN)/python scripts/write_reference.py
	$(BIN)/python scripts/copy_into_chart.py

docs: $(VENV)/.installed-docs  ## Build the manual as a website in build/site, and fail on a broken link
	rm -rf build/site
	PYTHONPATH=$(VENV)/docs $(BIN)/python -m sphinx --quiet --fail-on-warning --fresh-env \
		--conf-dir docs/site --doctree-dir build/doctrees . build/site
	cp build/site/README.html build/site/index.html

venv: $(VENV)/.installed-dev

##@ Before a release, one at a time

test-packaging: $(VENV)/.installed-dev programs  ## Test the image, docker-compose.yml, `make release` and the installation of tools
	$(PYTEST) --tier packaging $(TESTS)

test-stress: $(VENV)/.installed-dev programs  ## Test memory, disk and bandwidth limits, chaos and churn, on a calm machine
	$(BIN)/python -m pytest --tier stress $(TESTS)

check-releases: $(VENV)/.installed-dev programs  ## Test the upgrade from the last release, the rollback, and clusters of both
	$(BIN)/python -m pytest --numprocesses $(JOBS) --dist worksteal tests/releases

e2e: $(VENV)/.installed-dev  ## Test the image, the chart and the manual on a real Kubernetes with three nodes; needs root
	scripts/e2e.sh $(BIN)/python -m pytest --verbose tests/e2e $(E2E)

conformance: $(VENV)/.installed-dev  ## Run the OCI distribution conformance suite through both listeners; needs Go
	PEERD_TEST_NEEDS=required $(BIN)/python -m pytest --capture no tests/conformance

bench: $(VENV)/.installed-dev  ## Run the benchmarks and update their tables in the manual
	$(BIN)/python -m bench $(BENCH)

##@ Long searches with new seeds

histories: $(VENV)/.installed-dev  ## Check the rules for consent and kept content in new generated histories
	$(BIN)/python -m tests.search.histories $(HISTORIES)

compare compare-with-faults: export PEERD_COMPARE_ALLOWANCES := 1
compare: $(VENV)/.installed-dev  ## Compare pulls and overlaybd's reads with and without peerd for 300 new seeds
	$(BIN)/python -m pytest tests/search/compare
	PEERD_COMPARE_SEEDS="$$(seq $(COMPARE_FROM) $$(($(COMPARE_FROM) + 299)))" \
		$(BIN)/python -m pytest --numprocesses 3 --dist loadgroup tests/search/compare

# The environment takes precedence; docs/development/build.md has an example.
soak: export PEERD_TEST_SEED ?= $(NEW_SEED)
soak: $(VENV)/.installed-transformers programs  ## Run all tests in their long form with a new seed, which takes hours
	scripts/debian_programs.sh python3-torch
	PEERD_TEST_SOAK=1 $(BIN)/python -m pytest --verbose --hypothesis-seed=$(PEERD_TEST_SEED) $(SOAK)

# For maintainers

# Fail unless histories find each old fault that is put back.
histories-with-faults: $(VENV)/.installed-dev
	$(BIN)/python -m tests.search.histories --seed 1 --count 5000 --jobs 1 --each-fault

# Fail unless the comparison finds each old fault that is put back.
compare-with-faults: $(VENV)/.installed-dev
	for fault in $$($(BIN)/python -c 'from tests.search.compare.faults import FAULTS; print(*FAULTS)'); do \
		echo "$$fault:"; \
		PEERD_COMPARE_FAULT=$$fault $(BIN)/python -m pytest tests/search/compare/test_workloads.py | grep -A3 '^too high' || exit 1; \
	done
	for fault in $$($(BIN)/python -c 'from tests.search.compare.faults import LAZY_FAULTS; print(*LAZY_FAULTS)'); do \
		echo "$$fault:"; \
		PEERD_COMPARE_FAULT=$$fault $(BIN)/python -m pytest tests/search/compare/lazy | grep -A3 '^unintended' || exit 1; \
	done

COMPILE = $(UV) pip compile --quiet --upgrade --generate-hashes --no-emit-index-url \
	--custom-compile-command "make lock"

# Pin the newest dependencies that pyproject.toml allows.
lock: $(UV)
	$(COMPILE) pyproject.toml --extra dev --output-file requirements/dev.txt
	$(COMPILE) pyproject.toml --constraint requirements/dev.txt --output-file requirements/run.txt
	$(COMPILE) requirements/build.in --constraint requirements/dev.txt --output-file requirements/build.txt
	$(COMPILE) requirements/uv.in --output-file requirements/uv.txt
	$(COMPILE) requirements/helm.in --no-deps --output-file requirements/helm.txt
	$(COMPILE) requirements/azure.in --no-deps --output-file requirements/azure.txt
	$(COMPILE) requirements/hub.in --no-deps --output-file requirements/hub.txt
	$(COMPILE) requirements/old-hub.in --no-deps --output-file requirements/old-hub.txt
	$(COMPILE) requirements/transformers.in --python-version $(DEBIAN_PYTHON) --output-file requirements/transformers.txt
	$(COMPILE) requirements/docs.in --output-file requirements/docs.txt

# Fail if a pinned package of a node has a known vulnerability.
audit: $(UV)
	$(UV) tool run pip-audit --strict --disable-pip --require-hashes --requirement requirements/run.txt

VERSIONS ?= lowest-direct highest
# Test the lowest allowed dependencies, and the newest.
check-versions: $(VENV)/.installed-run $(UV)
	scripts/check_versions.sh $(UV) $(VERSIONS)

# Let a node on emulated arm64 share blobs with one on this machine.
check-arm64: $(VENV)/.installed-run $(UV)
	scripts/check_arm64.sh $(UV)

# Puts programs from conda-forge first in a command's PATH. Without micromamba, the machine's own programs are used.
with = PATH="$$(scripts/conda_programs.sh $(1) | tr '\n' :)$$PATH"

# Check GitHub's workflows and the shell scripts.
check-workflows:
	$(call with,actionlint shellcheck) sh -c 'actionlint && shellcheck scripts/*.sh'

# Build wheel, image and chart, and push image and chart to REGISTRY. docs/development/releasing.md lists the variables.
release: $(VENV)/.installed-run
	$(call with,helm oras syft) scripts/release.sh

# Sign the image, the chart and the checksums of the last `make release` with Sigstore.
sign:
	$(call with,cosign) xargs --arg-file dist/pushed.txt cosign sign --yes --recursive
	$(call with,cosign) cosign sign-blob --yes --bundle dist/SHA256SUMS.sigstore.json dist/SHA256SUMS

##@ Cleaning

clean:  ## Remove .venv and the files that tools create
	rm -rf $(VENV) .mypy_cache .ruff_cache .pytest_cache .hypothesis build dist

clean-cache:  ## Remove the programs, images and models that tests have downloaded
	rm -rf --one-file-system '$(CACHE)'

CHECK_VERSION = import sys; sys.version_info < (3, 15) and sys.exit('peerd needs Python 3.15 or newer: set PYTHON to its path')

# Checked each time, and created again if it is unusable: Python's venv module was incomplete, an installation was interrupted, the clone was
# moved, or its Python was removed or is too old. Otherwise the file is not changed, so nothing is installed again.
$(VENV)/pyvenv.cfg: FORCE
	@if test -e $@ && test ! -e $(INSTALLING) && $(BIN)/python -c "import pip; $(CHECK_VERSION)" 2>/dev/null \
		&& { test ! -e $(BIN)/peerd || grep -qF "$(CURDIR)/$(BIN)/python" $(BIN)/peerd; }; then exit 0; fi; \
	$(PYTHON) -c "$(CHECK_VERSION)" || exit 1; \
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
	@$(UV_INSTALL) --require-hashes --python-version $(DEBIAN_PYTHON) --target $(VENV)/transformers \
		--requirement requirements/transformers.txt
	@touch $@

# In a separate folder too, so that its pins do not change the packages of the tests.
$(VENV)/.installed-docs: $(UV) requirements/docs.txt
	@rm -rf $(VENV)/docs
	@$(UV_INSTALL) --require-hashes --target $(VENV)/docs --requirement requirements/docs.txt
	@touch $@
