# Every target does its own set-up on Debian 12 with Rust, and prints what it installs. `make` alone lists the targets.
# CARGO_TARGET_DIR and FAIRLEAD_CACHE move what is built and downloaded. See docs/contributing.md.
SHELL := /bin/bash
TARGET := $(or $(CARGO_TARGET_DIR),target)
FAIRLEAD := $(TARGET)/release/fairlead
PREPARE := deploy/build/packages.sh
BUILD := deploy/build/build.sh
STAGE := deploy/build/stage.sh
# Runs a cargo command with the compiler and the RocksDB of releases.
PORTABLE := deploy/build/portable.sh
# Crates that must also build alone, without the features that the rest of the workspace enables.
STANDALONE := proto kube server-machine server-dns agent-plan
# The build that the suites test: dev, quick or release. Packages and published figures default to the last.
PROFILE ?= $(if $(filter test-package bench-pods,$(MAKECMDGOALS)),release,quick)
ARCHES ?= x86_64 aarch64
# Only `dist` cross-compiles. With this variable, the other targets would build one program and use another.
unexport ARCH
PROGRAM := $(TARGET)/$(if $(filter dev,$(PROFILE)),debug,$(PROFILE))/fairlead
# The release whose cluster `test-deploy` upgrades.
RELEASE ?= $(shell awk '/^[0-9]/ && $$2 != "-" {name = $$1} END {print name}' cli/tests/compatibility/releases.txt)
RELEASED_COMMIT = $(shell awk '$$1 == "$(RELEASE)" {print $$2}' cli/tests/compatibility/releases.txt)
# `jepsen` keeps its builds of the releases in the same place.
RELEASED_PROGRAM = $(dir $(PROGRAM))$(RELEASE).bin
WITH_BASELINE := $(if $(BASELINE),--baseline $(BASELINE))
# Runs a Python module of this checkout, without leaving bytecode in it.
MODULE := python3 -B -m
CONTROL_PLANE_BENCH := $(MODULE) deploy.bench.control_plane $(FAIRLEAD) $(TARGET)/release/examples $(WITH_BASELINE)
SUITES := test-dns test-failover test-hosts test-tools test-ui
SELECTION = $(if $(SHORT),--short) $(if $(ONLY),--only '$(ONLY)') $(if $(MODES),--modes $(MODES)) $(if $(JOBS),--jobs $(JOBS))
SELECTION += $(if $(LONGEST),--longest $(LONGEST))
# Results count only for the sources and the form that they were obtained with.
SOURCES = { git rev-parse HEAD; git diff HEAD; git ls-files -z --others --exclude-standard | xargs -0r cat; }
RECORD ?= $(TARGET)/test-all/$(PROFILE)$(if $(SHORT),-short)-$(shell $(SOURCES) | sha256sum | cut -c 1-12).jsonl
SAMPLE_SEED ?= $(shell git rev-parse HEAD)
# Tests and benchmarks reuse ports, so they must not remember each other's servers.
export FAIRLEAD_MEMBER_CACHE := off

.DEFAULT_GOAL := help
.PHONY: help demo test check test-all test-core test-deploy $(SUITES) record-differential fuzz build deb \
	tarball dist docs manual prepare-tests build-tests test-api test-package test-arm64 bench bench-programs bench-control-plane bench-kubernetes bench-growth bench-store bench-dataplane bench-dns \
	bench-failover record-failover bench-pods bench-ui jepsen jepsen-smoke lint lint-rust lint-other rocksdb clean

##@ Start here

demo: ## run a demo with three servers, three nodes, an nginx Service, a LoadBalancer address and failovers (needs root)
	@$(PREPARE) build run demo $(if $(filter ipvs,$(MODE)),vm) $(filter kubectl,$(CLIENT))
	@$(BUILD) $(if $(filter ipvs,$(MODE)),dev,demo)
	@deploy/demo/demo.sh $(TARGET)/debug/fairlead

check: lint ## run the format check, linters and unit tests (does not need root)
	@$(STAGE) "unit tests" deploy/build/test.sh unit

test: prepare-tests ## run all tests (needs root; FILTER='test(dns)' selects tests; SHORT=1 skips the slowest, SKIP_UNIT=1 those that `make check` runs)
	@deploy/build/test.sh $(if $(SKIP_UNIT),integration,all)

build: ## build the release binary, target/release/fairlead
	@$(PREPARE) build
	@$(BUILD) release

docs: ## render the manual in target/manual and the Rust API in target/doc; warnings and broken links are errors
	@$(PREPARE) build
	@deploy/build/docs.sh

##@ More tests

# Installs the programs that the tests run.
prepare-tests:
	@$(PREPARE) build run vm test
	@deploy/build/rocksdb.sh
	@deploy/build/kubectl.sh > /dev/null || echo "make: kubectl is not available, so the tests that use it will fail" >&2
	@deploy/build/python-client.sh > /dev/null
	@deploy/vm/kernel.sh > /dev/null || echo "make: the user-mode kernel is not available, so the IPVS tests will fail" >&2
	@deploy/build/conda.sh grpcurl > /dev/null || echo "make: grpcurl is not available, so the tests that use it will fail" >&2

# Includes the examples, so that CI lints them.
build-tests:
	@$(PREPARE) build
	@RUSTC_WRAPPER=$${RUSTC_WRAPPER-$(CURDIR)/deploy/build/rustc-wrapper.sh} $(BUILD) dev --tests --examples

test-all: ## run every test and scenario, continue where the last run stopped, and print one table (needs root and hours; ONLY='hosts/*')
	@$(PREPARE) build
	@$(BUILD) dev --bins
	@$(BUILD) $(PROFILE)
	@$(MODULE) deploy.test $(PROGRAM) $(SELECTION) --record $(RECORD) --make '$@ PROFILE=$(PROFILE)$(if $(SHORT), SHORT=1)'

test-core: ## run CI's core of scenarios with the dev build (needs root; SAMPLE=MINUTES adds others; LONGEST=SECONDS excludes long ones)
	@$(PREPARE) build
	@$(MODULE) unittest --quiet deploy.test.test_runner
	@$(BUILD) dev --bins
	@$(MODULE) deploy.test $(TARGET)/debug/fairlead --make $@ --short $(SELECTION) $(if $(SAMPLE),--sample $(SAMPLE) --sample-seed '$(SAMPLE_SEED)')

test-deploy: ## test the Ansible collection on Debian hosts under load (needs root; SHORT=1 uses three hosts; PROFILE=dev builds faster)
	@$(PREPARE) build run hosts
	@$(BUILD) $(PROFILE)
	$(if $(SHORT),,@deploy/build/version.sh later $(PROFILE) $(TARGET)/newer.bin)
	$(if $(SHORT),,@deploy/build/version.sh earlier $(PROFILE) $(RELEASED_PROGRAM) $(RELEASED_COMMIT))
	@RELEASED=$(RELEASED_PROGRAM) deploy/test/deploy.sh $(PROGRAM) $(if $(SHORT),,$(TARGET)/newer.bin)

test-hosts: ## test each data plane with Docker, Podman, firewalls and unusual networks (needs root; SHORT=1, PROFILE=dev, ONLY=ufw, MODES=ipvs)
test-dns: ## test DNS with glibc, musl, nginx, HAProxy, systemd-resolved, Docker and Podman (needs root; SHORT=1, PROFILE=dev, ONLY=musl)
test-tools: ## test Helm, Traefik, kube-proxy and other tools, and the recipes (needs root; SHORT=1, PROFILE=dev, ONLY=traefik)
test-failover: ## test dead hosts, dead backends and LoadBalancer addresses (needs root; SHORT=1, PROFILE=dev, ONLY=drain, MODES=ipvs, SEEDS=1-200, JOBS=4)
test-ui: ## test `fairlead ui` in headless Chromium against a real cluster (needs root; SHORT=1, PROFILE=dev, ONLY=outages, SCREENSHOTS=DIR)
$(SUITES): test-%:
	@$(PREPARE) build
	@$(BUILD) $(PROFILE)
	@$(MODULE) deploy.test.$* $(PROGRAM) $(SELECTION) $(SUITE_FLAGS)
test-failover test-hosts: SUITE_FLAGS = $(if $(SEEDS),--seeds $(SEEDS))
test-ui: SUITE_FLAGS = $(if $(SCREENSHOTS),--screenshots $(SCREENSHOTS))

record-differential: ## record kube-apiserver's answers for the differential test (ONLY selects modules of cli/tests/differential/cases)
	@$(PREPARE) differential
	@prefix=$$(deploy/build/conda.sh kubernetes) && $(MODULE) cli.tests.differential record "$$prefix/bin" $(ONLY)

fuzz: ## fuzz every parser of external input for SECONDS=60 each (server/tests/fuzz/README.md)
	@$(PREPARE) build
	@deploy/build/rocksdb.sh
	@deploy/build/fuzz.sh $(or $(SECONDS),60)

test-api: ## compare the Rust API with the releases' by cargo-semver-checks, and find needless exports
	@$(PREPARE) build
	@deploy/build/api.sh check

test-package: ## test the .deb, the .rpm and install.sh in a Debian container, and the OCI image (needs root; PROFILE=dev builds faster)
	@$(PREPARE) build run units deb dist package
	@deploy/test/units.sh
	$(PORTABLE) cargo build --profile $(PROFILE) --locked --package fairlead
	@deploy/test/package.sh $(PROGRAM)

test-arm64: ## install the arm64 package on an emulated machine, and send requests through a Service (needs root)
	@$(PREPARE) build deb dist qemu
	@ARCH=aarch64 $(BUILD) release
	@deploy/test/package_arm64.sh $(TARGET)/aarch64-unknown-linux-gnu/release/fairlead

jepsen: ## run the fault-injection scenarios and mutants (needs root; PROFILE=dev builds faster; FULL=1 takes hours)
	@$(PREPARE) build run jepsen
	@deploy/build/jepsen.sh $(PROFILE) $(if $(FULL),full,short)

jepsen-smoke: ## run three fault-injection scenarios with a fixed seed and the dev build (needs root)
	@$(MAKE) --no-print-directory test-core ONLY=jepsen/crash,jepsen/partition,jepsen/power

##@ Packages

deb: build ## build the Debian package in target/debian
	@$(PREPARE) deb
	@deploy/build/deb.sh $(FAIRLEAD) $(TARGET)/debian

tarball: build ## build the release tarball in target/dist
	@$(PREPARE) deb
	@deploy/build/tarball.sh $(FAIRLEAD) $(TARGET)/dist

dist: ## build the tarball, .deb, .rpm, OCI archive, SBOM and checksums in target/dist (ARCHES=x86_64 or aarch64 builds only one)
	@$(PREPARE) build deb dist
	@for arch in $(ARCHES); do ARCH=$$arch $(BUILD) release || exit; done
	@deploy/build/dist.sh $(TARGET)/dist \
		$(foreach arch,$(ARCHES),$(if $(filter $(shell uname -m),$(arch)),$(FAIRLEAD),$(TARGET)/$(arch)-unknown-linux-gnu/release/fairlead))

##@ Benchmarks

bench: bench-programs ## run bench-control-plane, DNS latency and bench-store (needs root; BASELINE=BINARY flags what is 10% worse)
	@$(PREPARE) bench-dns
	@status=0; $(CONTROL_PLANE_BENCH) --results $(TARGET)/bench.json $(ARGS) || status=1; \
		$(MODULE) deploy.bench.dns $(FAIRLEAD) $(WITH_BASELINE) --rows linearizable,cpu-linearizable || status=1; \
		deploy/bench/bench.sh $(FAIRLEAD) $(TARGET)/release/examples && exit $$status

bench-control-plane: bench-programs ## benchmark against Kubernetes and etcd, growth, the data path and real nodes (needs root; ARGS='--rows grpc')
	@$(CONTROL_PLANE_BENCH) --results $(TARGET)/bench.json $(ARGS)

bench-kubernetes: bench-programs ## benchmark writes, readiness to connection and memory against Kubernetes (needs root; CHART=1 redraws the chart)
	@$(CONTROL_PLANE_BENCH) --rows kubernetes --results $(TARGET)/bench.json $(ARGS)
	$(if $(CHART),$(MODULE) deploy.bench.control_plane.chart $(TARGET)/bench.json docs/images/kubernetes.svg)

bench-growth: bench-programs ## benchmark large Services, and each dimension at ten times its usual size (needs root; ARGS='--rows ports')
	@$(CONTROL_PLANE_BENCH) --rows growth $(ARGS)

bench-store: bench-programs ## benchmark reads, watches, leader failure and restarts against etcd (needs root; SECTIONS='reads watchers')
	@deploy/bench/bench.sh $(FAIRLEAD) $(TARGET)/release/examples

# k8s-openapi takes minutes to optimize, and no timed work uses it.
bench-programs:
	@$(PREPARE) build run bench
	@$(BUILD) release
	$(PORTABLE) cargo build --profile bench --locked --package fairlead-load --examples --config profile.bench.package.k8s-openapi.opt-level=0

bench-dataplane: ## benchmark rule updates in each data plane with 1,000 to 45,000 Services (needs root; takes 20 minutes)
	@$(PREPARE) build run vm
	@$(BUILD) release
	$(PORTABLE) cargo build --profile bench --locked --package fairlead-agent --example dataplane --example ipvs
	@deploy/bench/dataplane.sh $(TARGET)/release/examples/dataplane $(FAIRLEAD)
	@deploy/bench/ipvs.sh $(TARGET)/release/examples/ipvs

bench-dns: ## benchmark DNS against CoreDNS and Knot (needs root; ARGS='--rows local --rounds 1' shortens it)
	@$(PREPARE) build run bench-dns
	@$(BUILD) release
	@$(MODULE) deploy.bench.dns $(FAIRLEAD) $(WITH_BASELINE) $(ARGS)

bench-failover: ## benchmark failover and database switchovers against HAProxy and keepalived (needs root; ARGS='--rows link --rounds 1' shortens it)
	@$(PREPARE) build run bench-failover databases
	@$(BUILD) release
	@$(MODULE) deploy.bench.failover $(FAIRLEAD) $(ARGS)

record-failover: ## pull a host's plug and redraw the README's recording (needs root and an idle machine)
	@$(PREPARE) build run
	@$(BUILD) release
	@$(MODULE) deploy.bench.failover.recording $(FAIRLEAD) docs/images/pulled-plug.svg

bench-pods: ## benchmark the pod network against hand-made routes and Swarm's overlay (needs root; PROFILE=dev builds faster)
	@$(PREPARE) build
	@$(BUILD) $(PROFILE)
	@$(MODULE) deploy.test.hosts.bench_pods $(PROGRAM) --modes $(or $(MODES),nftables) --jobs 1

bench-ui: ## benchmark the first view and live updates of `fairlead ui` in headless Chromium (needs root)
	@$(PREPARE) build run browser
	@$(BUILD) release
	@$(MODULE) deploy.bench.ui $(FAIRLEAD) $(ARGS)

##@ Other tools

lint: ## run rustfmt, script linters, clippy, licence checks and ansible-lint (SHORT=1 does not check that crates build alone)
	@$(PREPARE) build lint
	@deploy/build/rocksdb.sh
	@$(MAKE) --no-print-directory --jobs=2 --output-sync lint-rust lint-other

# Clippy checks one crate after another, which leaves a CPU for the other linters.
lint-rust:
	@MAKEFLAGS= $(STAGE) clippy cargo clippy --workspace --all-targets --locked -- -D warnings --cfg without_compat
ifndef SHORT
	@MAKEFLAGS= $(STAGE) "crates without RocksDB" cargo check --all-targets --locked $(addprefix --package fairlead-,$(STANDALONE))
endif

lint-other:
	@$(PREPARE) lint
	@MAKEFLAGS= $(STAGE) rustfmt cargo fmt --all --check
	@$(STAGE) "script linters" deploy/build/lint-scripts.sh
	@$(STAGE) actionlint "$$(deploy/build/conda.sh actionlint)/bin/actionlint"
	@$(STAGE) cargo-deny deploy/build/deny.sh
	@$(STAGE) ansible-lint deploy/build/ansible-lint.sh
	@$(STAGE) "ansible settings" deploy/test/ansible_settings.sh

manual: ## render only the manual
	@$(PREPARE) build
	@deploy/build/docs.sh manual

rocksdb: ## build RocksDB from source, once per machine, and make this clone's cargo link it
	@$(PREPARE) build
	@FAIRLEAD_ROCKSDB=source deploy/build/rocksdb.sh

clean: ## remove build output, but keep the cache that holds RocksDB
	cargo clean

# A line that starts with `##@` is the heading of the targets below it.
help: ## list the targets
	@awk -F ':.*## ' '/^##@ / {printf "%s%s:\n", gap, substr($$0, 5); gap = "\n"} \
		/^[a-z0-9-]+:.*## / {printf "  make %-20s %s\n", $$1, $$2}' Makefile
