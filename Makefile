# `make up` and `make test` work on a bare Debian host that has Rust, make and a C++ compiler.
#
# `up`, `lab` and `soak` use the release profile. Tests, lints, `sim` and `mutants` use the dev profile, which
# has debug assertions on. Both profiles share one RocksDB library (scripts/rocksdb.sh). Once a target has
# built anything, plain cargo uses that library too.
#
# CARGO_TARGET_DIR is honoured. CARGO_FLAGS (for example --locked) go to the cargo commands that compile.
# FLAGS go to the program that a target runs, as in: make up FLAGS="--nodes 5 --groups 4"

SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
.DEFAULT_GOAL := help
export PATH := $(PATH):$(HOME)/.cargo/bin

TARGET := $(or $(CARGO_TARGET_DIR),target)
FLOTILLA := $(TARGET)/release/flotilla
SOAK := $(TARGET)/soak/flotilla-sim
CARGO_FLAGS ?=
FLAGS ?=

# Most end-to-end tests wait rather than compute, so there are more test threads than CPUs.
TEST_THREADS ?= $(shell echo $$((3 * $$(nproc))))
FUZZ_SECONDS ?= 10
SIM_MINUTES ?= 5
SOAK_MINUTES ?= 480

# Every dev build selects the whole workspace. Cargo chooses the features of dependencies by the selected
# packages, so a narrower selection would compile the dependencies again.
TEST := cargo test --workspace $(CARGO_FLAGS)

.PHONY: help up down build lab test-fast test test-long test-large check check-long fmt-check clippy docs \
	dist test-dist deny audit fuzz sim mutants soak chaos bench clean bootstrap bootstrap-lab bootstrap-tests

help: ## list the targets
	@echo "Flotilla: make <target>"
	@awk -F ':[^#]*## ' '/^[a-z-]+:[^#]*## / { printf "  %-11s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

up: build ## build, start a three-node cluster on this host, and print some commands to try
	@$(FLOTILLA) up --detach $(FLAGS)

down: ## stop that cluster gracefully; its data is kept
	@if [ -x $(FLOTILLA) ]; then $(FLOTILLA) down $(FLAGS); else \
		echo "$(FLOTILLA) is not built; there is no cluster to stop"; fi

build: bootstrap ## build the flotilla binary
	@cargo build --release -p flotilla-cli $(CARGO_FLAGS)

lab: bootstrap-lab ## build flotilla and flotilla-lab (bench, chaos, history check, report)
	@cargo build --release -p flotilla-cli -p flotilla-lab $(CARGO_FLAGS)

# The version marks uncommitted changes, which cli/build.rs cannot watch cheaply.
dist: ## build a tarball and a Debian package into target/dist; compiles RocksDB
	@FLOTILLA_ROCKSDB=source scripts/bootstrap.sh --dist
	@FLOTILLA_COMMIT=$${FLOTILLA_COMMIT:-$$([ ! -e .git ] || \
		git describe --always --abbrev=9 --exclude='*' --dirty=.dirty)} \
		cargo build --release -p flotilla-cli $(CARGO_FLAGS)
	@scripts/dist.sh $(FLOTILLA) $(TARGET)/dist

test-dist: ## check those files with lintian, and run them under systemd in a Debian tree, as root
	@lintian --fail-on error,warning $(TARGET)/dist/flotilla_*.deb
	@scripts/test-package.sh $(TARGET)/dist

test-fast: bootstrap-lab ## test the state machines, the storage layer and a few simulator seeds
	@$(TEST) --test shardkv --test shardctrler --test raft_store
	@FLOTILLA_SIM_SECONDS=10 $(TEST) --test sim -- --exact random_seeds_pass

test: bootstrap-tests ## run all tests except those of test-long and test-large
	@$(TEST) --no-fail-fast -- --test-threads $(TEST_THREADS)

test-long: bootstrap-tests ## run the slow tests: larger models, a million keys, every chaos fault
	@$(TEST) --no-fail-fast --test model --test sim --test e2e --test cli --test lab \
		-- --ignored --skip two_gigabytes --test-threads 1

test-large: bootstrap-tests ## dump 2 GB under load to an S3 server and restore it (long)
	@$(TEST) --release --test e2e --test cli --test lab two_gigabytes \
		-- --ignored --nocapture --test-threads 1

check: fmt-check clippy docs deny ## check formatting, lints, documentation and the dependencies' licences
	@echo "check: all passed"

check-long: check ## run check and fuzz, then simulate for SIM_MINUTES (5); needs cargo-fuzz
	@$(MAKE) --no-print-directory fuzz
	@$(MAKE) --no-print-directory sim FLAGS="--minutes $(SIM_MINUTES)"
	@echo "check-long: all passed"

fmt-check: bootstrap-lab
	@cargo fmt --all --check

clippy: bootstrap-lab
	@cargo clippy --workspace --all-targets $(CARGO_FLAGS) -- -D warnings

docs: bootstrap-lab
	@RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --document-private-items $(CARGO_FLAGS)

deny:
	@deny=$$(scripts/tool.sh cargo-deny) && $$deny check bans licenses sources

audit: ## check the dependencies for security advisories; downloads the RustSec database from GitHub
	@deny=$$(scripts/tool.sh cargo-deny) && $$deny check advisories

fuzz: bootstrap ## run each fuzz target for FUZZ_SECONDS (10); needs cargo-fuzz
	@scripts/fuzz.sh $(FUZZ_SECONDS)

# Selecting the simulator's test builds its binary with the same features as `make test`.
sim: bootstrap-lab ## run the simulator for a minute, or with FLAGS="--seed N", "--minutes M"
	@cargo build --workspace --test sim $(CARGO_FLAGS)
	@$(TARGET)/debug/flotilla-sim $(or $(FLAGS),--minutes 1)

mutants: bootstrap-lab ## inject each known bug and count the seeds needed to detect it (long)
	@cargo build --workspace --test sim --features flotilla-sim/mutants $(CARGO_FLAGS)
	@$(TARGET)/debug/flotilla-sim --mutants $(FLAGS)

soak: bootstrap ## simulate mutants, TCP, RocksDB, the fault matrix, then seeds for SOAK_MINUTES (480)
	@scripts/soak-build.sh $(TARGET) $(CARGO_FLAGS)
	@$(SOAK) --mutants --tries 3 --first-seed $$(date +%s)
	@$(SOAK) --tcp --seeds 300
	@$(SOAK) --rocksdb --seeds 300
	@$(SOAK) --matrix --from $$(date +%s)
	@$(SOAK) --minutes $(SOAK_MINUTES) $(FLAGS)

chaos: lab ## inject faults into real processes, as root; FLAGS go to `flotilla-lab chaos`
	@$(FLOTILLA)-lab chaos $(FLAGS)

bench: ## run the benchmarks into wiki/Performance.md; compiles RocksDB; see scripts/bench.sh
	@FLOTILLA_ROCKSDB=source $(MAKE) --no-print-directory lab
	@FLOTILLA_ROCKSDB=source scripts/bootstrap.sh --bench
	@scripts/bench.sh $(FLOTILLA)

clean: ## remove target/ and .tools/; the RocksDB cache and any other CARGO_TARGET_DIR are kept
	rm -rf target .tools

bootstrap:
	@scripts/bootstrap.sh

bootstrap-lab:
	@scripts/bootstrap.sh --lab

bootstrap-tests:
	@scripts/bootstrap.sh --tests
