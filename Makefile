# Every target sets up what it needs by itself: an environment in .venv with the
# versions that constraints/ pins for its Python. A second call installs nothing; a
# change of pyproject.toml or constraints/ does.

PYTHON ?= python$(shell cat .python-version)
VENV   ?= .venv
PEERS  ?= $(VENV)-peers
LOWEST ?= $(VENV)-lowest
DEVICE ?= $(VENV)-device
EXTRAS ?=
CONFIG ?= configs/gpt_tiny.py
BENCH  ?= $(sort $(filter-out benchmarks/common/% benchmarks/device/% %/__init__.py,$(wildcard benchmarks/*/*.py)))
PART   ?=
ARGS   ?=

.DEFAULT_GOAL := help
.PHONY: help train tour test test-all test-campaigns test-mutations test-device lint format bench bench-device docs e2e installed constraints clean
# Run targets serially, even under `make -j`: concurrent installs corrupt an environment.
.NOTPARALLEL:

# Each set of extras has a stamp file, and is reinstalled when one of these is newer.
SOURCES := pyproject.toml $(wildcard constraints/*.txt)
comma   := ,
RUN     := $(VENV)/.ready-run$(addprefix -,$(EXTRAS))
DEV     := $(VENV)/.ready-dev$(addprefix -,$(EXTRAS))
DOCS    := $(VENV)/.ready-docs
TOUR    := $(VENV)/.ready-tour
PEER    := $(PEERS)/.ready-peers$(addprefix -,$(EXTRAS))
LOW     := $(LOWEST)/.ready-dev
GPU     := $(DEVICE)/.ready-$(or $(EXTRAS),gpu)
setup    = @PYTHON='$(PYTHON)' sh scripts/setup.sh $(1) '$(2)' && touch $@

$(RUN): $(SOURCES)
	$(call setup,$(VENV),$(EXTRAS))

$(DEV): $(SOURCES)
	$(call setup,$(VENV),dev$(addprefix $(comma),$(EXTRAS)))

$(DOCS): $(SOURCES)
	$(call setup,$(VENV),docs)

$(TOUR): $(SOURCES)
	$(call setup,$(VENV),research)

$(PEER): $(SOURCES)
	$(call setup,$(PEERS),dev$(comma)peers$(comma)cluster$(addprefix $(comma),$(EXTRAS)))

# The other peers' torch may be a build without CUDA.
$(GPU): $(SOURCES)
	$(call setup,$(DEVICE),peers-torch$(comma)$(or $(EXTRAS),gpu))

# Instead of the pins, each dependency gets the lowest version that pyproject.toml admits.
$(LOW): export UV_RESOLUTION = lowest-direct
$(LOW): export PINS = constraints/no-cuda.txt
$(LOW): $(SOURCES)
	$(call setup,$(LOWEST),dev)

help:  ## list the targets
	@echo "make TARGET [PYTHON=python3.14] [VENV=.venv] [EXTRAS=gpu] [ARGS='...']"
	@sed -n 's/^\([a-z0-9-]*\):.*## /\1|/p' Makefile \
	  | awk -F'|' '{ printf "  make %-15s %s\n", $$1, $$2 }'

train: $(RUN)  ## train a language model on real text (CONFIG=configs/gpt_tiny.py)
	$(VENV)/bin/python scripts/train.py $(CONFIG) $(ARGS)

tour: $(TOUR)  ## show the five components at work, on CPU
	$(VENV)/bin/python scripts/tour.py $(ARGS)

# Without cached bytecode, set-up would compile every package, and each of the tests'
# subprocesses would compile jaxlab again.
test test-all test-campaigns test-mutations: export PYTHONDONTWRITEBYTECODE =
SELECTION = $(addprefix --part=,$(PART))

test: $(DEV)  ## run the quick tests, some of each package (ARGS='-k mesh')
	$(VENV)/bin/python -m pytest -m 'not slow' $(SELECTION) $(ARGS)

# Hardly any test of `health` needs a peer, so alone it runs without torch and Ray.
ifeq ($(strip $(PART)),health)
FULL := $(DEV)
else
FULL := $(PEER)
endif

test-all: $(FULL)  ## run the quick and the slow tests (PART=health: one package)
	$(dir $(FULL))bin/python -m pytest $(SELECTION) $(ARGS)

# pytest exits with 5 if ARGS select no quick test.
test-campaigns: $(FULL) $(LOW)  ## test at the lowest versions, and with more sizes and seeds; takes hours
	$(if $(PART)$(ARGS),,$(dir $(FULL))bin/python tests/e2e/installed.py --all)
	$(LOWEST)/bin/python -m pytest -m 'not slow' $(SELECTION) $(ARGS) || test $$? = 5
	$(dir $(FULL))bin/python -m pytest --campaigns --check-types --more-seeds=50 \
	  --random-search $(SELECTION) $(ARGS)

test-mutations: $(PEER)  ## break a copy of the source line by line, and see the tests fail
	$(PEERS)/bin/python -m tests.mutations.run $(ARGS)

test-device: $(DEV)  ## run the numerical tests on your accelerator (EXTRAS=gpu)
	JAXLAB_TEST_DEVICE=1 $(VENV)/bin/python -m pytest --campaigns --numprocesses=0 $(ARGS)

lint: $(DEV)  ## check style (ruff) and types (pyright)
	$(VENV)/bin/ruff check
	$(VENV)/bin/ruff format --check
	$(VENV)/bin/pyright --pythonpath $(VENV)/bin/python

format: $(DEV)  ## format the code and apply ruff's fixes
	$(VENV)/bin/ruff check --fix
	$(VENV)/bin/ruff format

# Plugins for absent accelerators warn at start-up unless the platform is set.
bench: export JAX_PLATFORMS ?= $(if $(EXTRAS),,cpu)
bench: $(PEER)  ## run the benchmarks (BENCH=benchmarks/training/data.py); each prints JSON
	@test -n '$(BENCH)' || { echo 'benchmarks/ holds none yet' >&2; exit 1; }
	@failed=; for script in $(BENCH); do \
	  echo "$$script" >&2; \
	  $(PEERS)/bin/python -m $$(echo $${script%.py} | tr / .) $(ARGS) \
	    || failed="$$failed $$script"; done; \
	  test -z "$$failed" || { echo "failed:$$failed" >&2; exit 1; }

bench-device: $(GPU)  ## measure one GPU beside PyTorch and TRL, in ten minutes; prints a table
	@$(DEVICE)/bin/python -m benchmarks.device.speed $(ARGS)

docs: $(DOCS)  ## build the documentation into site/; a warning is an error
	NO_MKDOCS_2_WARNING=1 $(VENV)/bin/mkdocs build --strict

e2e: $(RUN)  ## run the end-to-end check: train, kill -9, resume, compare
	$(VENV)/bin/python tests/e2e/end_to_end.py $(ARGS)

installed: $(RUN)  ## install the wheel elsewhere, and use it (ARGS=--all: also with the lowest versions)
	$(VENV)/bin/python tests/e2e/installed.py $(ARGS)

# tokenizers gets no pin, since transformers needs an earlier major release than users get.
constraints:  ## pin the latest versions for PYTHON in constraints/
	rm -rf .venv-pins
	PYTHON='$(PYTHON)' PINS=constraints/no-cuda.txt \
	  sh scripts/setup.sh .venv-pins dev,docs,peers,cluster
	@set -e; cd .venv-pins; \
	pins=$$(bin/python -c 'import sys; print("py%d%d.txt" % sys.version_info[:2])'); \
	bin/python -m pip freeze --all --exclude-editable --exclude pip --exclude uv \
	  --exclude tokenizers > pins; \
	{ echo '# Tested together. Made by `make constraints`.'; \
	  sed 's/+cpu$$//' pins; } > ../constraints/$$pins; \
	echo "wrote constraints/$$pins"
	rm -rf .venv-pins

clean:  ## remove environments, caches and site/ (runs/ stays)
	rm -rf $(VENV) $(PEERS) $(LOWEST) $(DEVICE) site build dist .pytest_cache .ruff_cache .hypothesis
	find . -name __pycache__ -type d -not -path './runs/*' -prune -exec rm -rf {} +
