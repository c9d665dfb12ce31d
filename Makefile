# `make up` and `make test` need only Rust, make, a C++ compiler and libclang, and do not need root.
#
# All targets share one build, the dev profile, except for `dist`, `bench` and `soak`.
# RocksDB is compiled once per host (scripts/rocksdb.sh). After any target, plain cargo uses that library too.
#
# CARGO_TARGET_DIR is honoured. CARGO_FLAGS (for example --locked) go to the cargo commands that compile.
# FLAGS go to the program that a target runs, as in: make up FLAGS="--nodes 5 --groups 4"

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
export PATH := $(PATH):$(HOME)/.cargo/bin

TARGET := $(or $(CARGO_TARGET_DIR),target)
FLOTILLA := $(TARGET)/debug/flotilla
SOAK := $(TARGET)/soak/flotilla-sim
CARGO_FLAGS ?=
FLAGS ?=
IMAGE ?= flotilla
KUBE_CONTEXT ?=
TAG ?=

# Most end-to-end tests wait rather than compute, so there are more test threads than CPUs.
TEST_THREADS ?= $(shell echo $$((3 * $$(nproc 2>/dev/null || getconf _NPROCESSORS_ONLN) + 1)))
FUZZ_SECONDS ?= 10
SOAK_MINUTES ?= 480

# Cargo chooses the features of dependencies by the selected packages. Every build in a profile therefore
# selects the same packages, so that nothing is compiled twice. `--examples` builds nothing, but makes cargo
# count the tests' dependencies too. PROGRAMS omits the simulator, and with it the injected bugs.
WORKSPACE := --workspace $(CARGO_FLAGS)
BUILD := cargo build $(WORKSPACE) --examples
PROGRAMS := -p flotilla-cli -p flotilla-lab $(CARGO_FLAGS)

# Runs the tests whose names match the filters that follow it. A test's module path selects its target
# (wiki/Testing.md). cargo-nextest is used if it is installed, because it runs several executables at once.
NEXTEST ?= $(shell PATH="$(PATH)" command -v cargo-nextest)
ifeq ($(NEXTEST),)
RUN_TESTS = cargo test $(WORKSPACE) --tests --no-fail-fast -- --test-threads $(TEST_THREADS)
else
RUN_TESTS = cargo nextest run $(WORKSPACE) --tests --test-threads $(TEST_THREADS) --
endif

.PHONY: help up down build lab dist test-dist release image test-docker test-kubernetes test-crates \
	test test-full test-interop test-root test-all test-long test-large \
	test-endurance test-steady test-operations test-upgrade test-etcd record-release \
	deps check fmt-check clippy docs deny workflows lint audit fuzz sim mutants soak chaos bench clean bootstrap dist-tools

help: ## list the targets
	@echo "Flotilla: make <target>"
	@awk -F ':[^#]*## ' '/^[a-z-]+:[^#]*## / { printf "  %-15s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

up: build ## build, start a three-node cluster on this host, and print some commands to try
	@$(FLOTILLA) up --detach $(FLAGS)

down: ## stop that cluster gracefully; its data is kept
	@if [ -x $(FLOTILLA) ]; then $(FLOTILLA) down $(FLAGS); elif [ -e .flotilla/node-1/pid ]; then \
		echo "$(FLOTILLA) is not built: run make build, and then make down again"; exit 1; else \
		echo "$(FLOTILLA) is not built; there is no cluster to stop"; fi

build: export DISK_GB_MIN := 3
build: bootstrap ## build the flotilla binary
	@$(BUILD) --bin flotilla

lab: bootstrap ## build flotilla and flotilla-lab (bench, chaos, history check, report)
	@$(BUILD) --bin flotilla --bin flotilla-lab

dist: dist-tools bootstrap ## build a tarball and a Debian package into target/dist; wiki/Deploy.md lists the tools
	@scripts/dist-build.sh $(TARGET) $(PROGRAMS)
	@scripts/dist.sh $(TARGET)/dist/flotilla $(TARGET)/dist

dist-tools:
	@scripts/dist.sh --check
	@scripts/dist-build.sh --check

test-dist: ## check those files with lintian, and run them under systemd in a Debian tree, as root
	@lintian --fail-on error,warning $(TARGET)/dist/flotilla_*.deb
	@scripts/test-package.sh $(TARGET)/dist

release: ## add the image, the chart and the wheel to those files, in target/dist/release; needs Docker
	@scripts/release.sh $(TARGET)/dist $(TAG)

image: build ## package the binary as the container image IMAGE (flotilla); FLAGS go to `docker build`
	@scripts/image.sh $(FLOTILLA) $(IMAGE) $(FLAGS)

test-docker: ## run IMAGE alone and with Docker Compose; run `make image` first
	@scripts/test-docker.sh $(IMAGE)

test-kubernetes: ## test the Helm chart with IMAGE in the cluster KUBE_CONTEXT; run `make image` first (long)
	@scripts/test-kubernetes.sh "$(KUBE_CONTEXT)" $(IMAGE)

test-crates: ## package the Rust client, and build a new project outside the workspace against it
	@scripts/test-crates.sh

test: WORKSPACE += --exclude flotilla-e2e-extended
test: bootstrap ## test every part of Flotilla, with real processes and in the simulator
	@$(RUN_TESTS) --skip full:: --skip interop:: --skip root::

test-full: bootstrap ## run the other tests that need nothing but the build, and the documentation's examples
	@$(RUN_TESTS) full::
	@cargo test $(WORKSPACE) --doc

test-interop: bootstrap ## test with third-party clients and servers; run `make deps` first
	@$(RUN_TESTS) interop::

test-root: bootstrap ## test network namespaces, deployments and the package, as root; run `make deps` first
	@$(RUN_TESTS) root::

test-all: test ## run the four targets above
	@$(RUN_TESTS) full:: interop:: root::
	@cargo test $(WORKSPACE) --doc

deps: ## install the programs of check, test-interop and test-root; as root, also Debian packages
	@scripts/tool.sh --all

test-long: bootstrap ## run the slow tests: larger models, 100 seeds, a million keys, every chaos fault
	@cargo test $(WORKSPACE) --no-fail-fast --test model --test sim --test e2e --test e2e_extended \
		--test cli --test lab -- --ignored --skip two_gigabytes --test-threads 1

test-large: bootstrap ## dump 2 GB under load to an S3 server and restore it (long)
	@cargo test $(WORKSPACE) --no-fail-fast --test e2e_extended --test checker \
		-- two_gigabytes checks_million --ignored --nocapture --test-threads 1

test-endurance: lab ## run an hour of chaos with all faults and all APIs, as root; run `make deps` first
	@scripts/test-endurance.sh $(FLOTILLA)-lab $(FLAGS)

test-steady: lab ## look for leaks during two hours, or FLAGS=MINUTES, of steady load without restarts
	@$$(scripts/tool.sh python) scripts/test-steady.py $(FLOTILLA) $(FLOTILLA)-lab $(FLAGS)

test-operations: lab ## load 10 GB or FLAGS=MEGABYTES, change nodes, back up and restore, as root (long)
	@scripts/test-operations.sh $(FLOTILLA) $(FLOTILLA)-lab $(FLAGS)

test-upgrade: lab ## build the previous release, and upgrade from it under load and faults, as root (long)
	@scripts/test-upgrade.sh $(TARGET) $(FLAGS)

test-etcd: build ## run Kubernetes and Patroni on the etcd API through a copy, faults and a cutover (long)
	@$$(scripts/tool.sh python) scripts/test-etcd.py $(FLOTILLA)

# The recordings are named after the tests' threads, so there must be more than one.
record-release: bootstrap ## record the files in tests/compat that later releases must accept; run it before the tag
	@export RECORD_RELEASE=$$(mktemp -d) && trap 'rm -r "$$RECORD_RELEASE"' EXIT && \
		cargo test $(WORKSPACE) --test shardkv --test shardctrler -- --test-threads 4 && \
		cargo test $(WORKSPACE) --test compat --test cli -- definitions:: replay:: interop::killed

check: fmt-check clippy docs deny workflows lint ## check formatting, lints, documentation and the dependencies' licences
	@echo "check: all passed"

fmt-check:
	@cargo fmt --all --check

clippy: bootstrap
	@cargo clippy --workspace --all-targets $(CARGO_FLAGS) -- -D warnings

docs: bootstrap
	@RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --document-private-items $(CARGO_FLAGS)

deny:
	@deny=$$(scripts/tool.sh cargo-deny) && $$deny check bans licenses sources

workflows:
	@actionlint=$$(scripts/tool.sh actionlint) && $$actionlint .github/workflows/*.yml

lint:
	@scripts/lint.sh

audit: ## check the dependencies for security advisories; downloads the RustSec database from GitHub
	@deny=$$(scripts/tool.sh cargo-deny) && $$deny check advisories

fuzz: bootstrap ## run each fuzz target for FUZZ_SECONDS (10)
	@scripts/fuzz.sh $(FUZZ_SECONDS)

sim: bootstrap ## run the simulator for a minute, or with FLAGS="--seed N", "--minutes M"
	@$(BUILD) --bin flotilla-sim
	@$(TARGET)/debug/flotilla-sim $(or $(FLAGS),--minutes 1)

mutants: bootstrap ## inject each known bug and count the seeds needed to detect it (long)
	@$(BUILD) --bin flotilla-sim
	@$(TARGET)/debug/flotilla-sim --mutants $(FLAGS)

soak: bootstrap ## simulate mutants, the fault matrix, then seeds for SOAK_MINUTES (480)
	@scripts/soak-build.sh $(TARGET) $(CARGO_FLAGS)
	@$(SOAK) --mutants --tries 3 --first-seed $$(date +%s)
	@$(SOAK) --matrix --from $$(date +%s)
	@$(SOAK) --minutes $(SOAK_MINUTES) $(FLAGS)

chaos: lab ## inject faults into real processes, as root; FLAGS go to `flotilla-lab chaos`
	@$(FLOTILLA)-lab chaos $(FLAGS)

bench: bootstrap ## measure all features beside etcd and Valkey, and run the other benchmarks; see scripts/bench.sh
	@scripts/dist-build.sh $(TARGET) $(PROGRAMS)
	@scripts/bench.sh $(TARGET)/dist/flotilla

clean: ## remove target/ and .tools/; the RocksDB cache and any other CARGO_TARGET_DIR are kept
	rm -rf target .tools

bootstrap:
	@scripts/bootstrap.sh
