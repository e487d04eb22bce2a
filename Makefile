# `make` lists the targets. None installs system packages or changes services: tools go to target/tools (.ci/install).
# The recipes work with GNU make 3.81 and a POSIX shell, as on macOS.

.DEFAULT_GOAL := help
.PHONY: help demo dashboard docs reference record-release test test-crate test-build check slow-tests page-tests check-costs checks lint verify fix mutants coverage fuzz soak \
  benchmark benchmark-admission benchmark-build cpu figures fit-engines suite goodput bench bench-baselines smg dist image cargo release

TARGET := $(or $(CARGO_TARGET_DIR),target)
PROGRAMS := -p covey-gateway --bin covey -p covey-simulator-cli --bin covey-sim
SIM := "$(TARGET)/release/covey-sim"
LIVE := "$(TARGET)/release/covey-live"
PAGE := gateway-plugin/dashboard

# FEATURES=full adds Kubernetes, OpenTelemetry, the model checker and the developer benchmarks to the tests and lints.
FEATURES ?=
slow-tests reference record-release: FEATURES = full
# Always build the whole workspace: `-p` would select different features, and rebuild many dependencies.
WORKSPACE = --workspace $(if $(FEATURES),--features "$(FEATURES)",--exclude covey-live)
TEST = cargo test $(WORKSPACE) --no-fail-fast
SKIP_LOAD_TESTS = $(if $(FEATURES)$(ARGS),,$(addprefix --skip ,$(shell grep '^[a-z]' .ci/load-tests)))
# Tests with processes mostly wait, so many run at once. They need more than the 256 open files that macOS allows by default.
export RUST_TEST_THREADS ?= 12
MORE_FILES := ulimit -Sn "$$(ulimit -Hn)" 2> /dev/null || ulimit -Sn 10240;

# rustc's allocator is jemalloc, and huge pages make it up to a tenth faster. Benchmarks must not inherit this setting.
ifneq ($(wildcard /sys/kernel/mm/transparent_hugepage),)
release demo test test-crate test-build slow-tests lint check-costs: export MALLOC_CONF ?= thp:always
endif

help:
	@awk -F ':.*## ' '/^##@ / { printf "%s%s\n", gap, substr($$0, 5); gap = "\n" } \
	  /^[a-z%-]+:.*## / { sub("%", "NAME", $$1); printf "  make %-20s %s\n", $$1, $$2 }' Makefile
	@printf '\nARGS passes options and filters: make demo ARGS=--overload; make test ARGS=pools::\n'

cargo:
	@command -v cargo > /dev/null || { echo "cargo is missing. Install Rust 1.95 or newer from https://rustup.rs" >&2; exit 1; }

##@ Everyday

# Building an example makes Cargo resolve features as it does for tests, so `make test` can reuse every library.
demo: export COVEY_DEMO_STARTED := $(shell date +%s)
demo: cargo ## Compare gateways with and without the mesh, then partition them and restart one
	@cargo build $(WORKSPACE) --bin covey --bin covey-sim --example mesh_only
	@exec "$(TARGET)/debug/covey-sim" demo $(ARGS)

test: cargo ## Run the tests that need only Rust and a C compiler
	@$(MORE_FILES) $(TEST) -- --skip slow:: $(SKIP_LOAD_TESTS) $(ARGS)

# `-p` selects other features than the workspace does. The profile has its own folder, so `make test` keeps its build.
test-crate: cargo ## Test one crate, and rebuild only what has changed (CRATE=mesh)
	@[ -n "$(CRATE)" ] || { echo "Name a crate, as in: make test-crate CRATE=mesh" >&2; exit 1; }
	@$(MORE_FILES) cargo test --profile quick -p covey-$(CRATE:covey-%=%) --tests -- --skip slow:: $(SKIP_LOAD_TESTS) $(ARGS)

test-build: cargo
	@$(TEST) --no-run

release: cargo ## Build optimized programs into target/release
	@cargo build --release $(PROGRAMS)

fix: cargo ## Format all code, and apply the linters' suggestions
	cargo clippy $(WORKSPACE) --all-targets --fix --allow-dirty --allow-staged
	cargo fmt --all
	.ci/format

lint: cargo ## Check the formatting and lints of Rust, Python and TypeScript, and Python's types
	cargo fmt --all --check
	.ci/format --check
	cargo clippy $(WORKSPACE) --all-targets --quiet -- -D warnings
	@# `--all-targets` leaves out the external tests.
	cargo clippy $(WORKSPACE) --test external --quiet -- -D warnings

docs: ## Build the documentation site into target/site (needs Python 3.11)
	@python3 gateway-plugin/docs/site/stage.py
	@.ci/install mkdocs -- mkdocs build --config-file gateway-plugin/docs/site/mkdocs.yml
	@echo "To read it: python3 -m http.server --bind 127.0.0.1 --directory target/site 4000"

##@ Before you submit a change

check: docs slow-tests page-tests ## Run CI's other tests, which take long or need more tools

slow-tests: cargo
	@$(MORE_FILES) .ci/install prometheus pyzmq -- $(TEST) --tests -- $(or $(ARGS),slow::)

page-tests: $(PAGE)/node_modules/.package-lock.json
	cd $(PAGE) && npm run check-build --silent && npm test --silent

verify: lint ## Also check features, rustdoc, the API, licences and advisories (ADVISORY_DB=FOLDER)
	@.ci/verify

reference: cargo ## Regenerate the reference pages for settings, commands, metrics, scenario keys and engines
	@COVEY_WRITE_GOLDEN=1 $(TEST) --tests -- reference::

figures: release ## Regenerate the simulated tables and charts in the documentation (TRACES=FOLDER)
	@.ci/install gpu-data -- python3 -B benches/figures --simulator $(SIM) --traces "$(or $(TRACES),traces)" $(ARGS)

##@ Packages

record-release: cargo ## Record this commit, its documented names and its API as the last release
	@git diff --quiet HEAD || { echo "Commit your changes first: the record must describe the released commit." >&2; exit 1; }
	echo "$$(sed -n 's/^version = "\(.*\)"$$/\1/p' Cargo.toml) $$(git rev-parse HEAD)" > .ci/last-release
	COVEY_RECORD_RELEASE=1 $(TEST) --test it -- released_names::
	.ci/check api --write

dashboard: $(PAGE)/node_modules/.package-lock.json ## Rebuild the dashboard's committed page after a change (needs npm)
	cd $(PAGE) && npm run build --silent

$(PAGE)/node_modules/.package-lock.json: $(PAGE)/package-lock.json
	@command -v npm > /dev/null || { echo "npm is missing. Install Node 20.19 or newer from https://nodejs.org" >&2; exit 1; }
	cd $(PAGE) && npm ci --no-audit --no-fund --loglevel=error

dist: cargo ## Build the archive and the wheel into target/dist
	@gateway-plugin/deploy/dist/build.sh

image: dist ## Build the container image (needs buildah)
	@gateway-plugin/deploy/dist/image.sh

smg: cargo ## Build SMG with Covey's mesh mode into target/smg (needs protoc)
	@gateway-plugin/integrations/smg/build.sh $(ARGS)

##@ Long checks

# Build both programs at once, so that they share their libraries.
check-costs: cargo ## Compare instruction counts with the committed ones (Linux)
	@cargo build --release -p covey-benches -p covey-gateway
	@.ci/install valgrind -- "$(TARGET)/release/covey-benches" costs $(ARGS)

check-%: cargo ## Run a check with large downloads; `make checks` lists them
	@.ci/check $* $(ARGS)

checks:
	@.ci/check

# Build into a separate directory, so that the deliberate bugs never end up in target/release.
mutants: cargo ## Show the seed and the invariant that find each known bug
	@cargo build --release -p covey-simulator-cli --bin covey-sim --features mutants --target-dir "$(TARGET)/mutants"
	@"$(TARGET)/mutants/release/covey-sim" swarm --mutant all $(ARGS)

fuzz: cargo ## Fuzz the decoders for untrusted input (MINUTES=5; needs C++)
	@.ci/install cargo-fuzz -- sim/fuzz/run.sh $(or $(MINUTES),5) $(ARGS)

soak: benchmark-build ## Run gateways under load, overload and restarts (MINUTES=90)
	@exec $(LIVE) soak --minutes $(or $(MINUTES),90) $(ARGS)

coverage: cargo ## Measure the line coverage of CI's tests
	@.ci/coverage make FEATURES=full --keep-going dashboard test slow-tests

##@ Benchmarks with real processes

benchmark-build: cargo ## Build the optimized programs and covey-live, which runs these benchmarks
	@cargo build --release $(PROGRAMS) -p covey-live --bin covey-live

# If the other routers cannot be installed, `benchmark` and `cpu` say so and measure the rest.
benchmark: benchmark-build ## Compare Covey with HAProxy, SMG, vllm-router and sglang-router
	-@.ci/install routers
	-@.ci/install smg
	-@.ci/install haproxy
	@PATH="$(CURDIR)/target/tools/smg/bin:$$PATH:$(CURDIR)/target/tools/haproxy/bin" $(LIVE) benchmark --routers "$(CURDIR)/target/tools/routers/bin" $(ARGS)
ifeq ($(ARGS),)
	@[ ! -x target/tools/routers/bin/vllm-router ] || $(ADMISSION) --scenarios base,side-calls --methods covey,vllm-admission --gateways 1,3
endif

ADMISSION = $(LIVE) admission --routers "$(CURDIR)/target/tools/routers/bin"
benchmark-admission: benchmark-build ## Check admission control's targets with real gateways
	-@.ci/install routers
	@$(ADMISSION) $(ARGS)

# With ARGS, `cpu` skips the streamed requests, and passes the arguments to `covey-live cpu`.
cpu: benchmark-build ## Compare the CPU time of streamed and short requests with nginx and other routers
	-@.ci/install nginx
ifeq ($(ARGS),)
	@PATH="$$PATH:$(CURDIR)/target/tools/nginx/bin" $(LIVE) streams
endif
	-@.ci/install routers
	-@.ci/install smg
	@PATH="$(CURDIR)/target/tools/smg/bin:$$PATH:$(CURDIR)/target/tools/nginx/bin" $(LIVE) cpu --routers "$(CURDIR)/target/tools/routers/bin" $(ARGS)

##@ Simulations and microbenchmarks

suite: release ## Simulate large fleets
	@$(SIM) run sim/scenarios/benchmarks/published-chat.toml --set workers=240 --set workload.sessions=611/s $(ARGS)
	@$(SIM) run sim/scenarios/benchmarks/herding.toml $(ARGS)

goodput: release ## Compare the capacity with other routing rules (TRACES=FOLDER)
	@python3 sim/scenarios/benchmarks/capacity/report.py $(SIM) "$(or $(TRACES),.)" $(ARGS)

fit-engines: cargo ## Fit the simulated engines to published GPU measurements
	@cargo build -p covey-roofline --example derive
	@.ci/install gpu-data -- python3 -B sim/scenarios/accuracy/fit.py "$(TARGET)/debug/examples/derive"

bench: cargo ## Measure the index's speed and memory use
	@cargo run --release -p covey-benches -- $(ARGS)

BASELINES := --release --manifest-path benches/baselines/Cargo.toml --target-dir "$(TARGET)/baselines"
bench-baselines: cargo ## Compare the index with the crate kv-index
	@cargo test $(BASELINES)
	@cargo run $(BASELINES) -- $(ARGS)
