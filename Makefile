# Targets for building, testing and each part of the gate. docs/internals/contributing.md describes them.

# A shell that was opened before Rust was installed does not have cargo in its PATH.
export PATH := $(PATH):$(or $(CARGO_HOME),$(HOME)/.cargo)/bin

.PHONY: test quick everything build demo setup counts check-counts FORCE

# Example: make test FLAGS=--keep-going
test:
	@bash .ci/run $(FLAGS)

# Checks only the packages that a change touches. Example: make quick SINCE=origin/main
quick:
	@bash .ci/run quick $(if $(SINCE),--since '$(SINCE)')

# Runs the gate and all slow suites, or resumes that run. Example: make everything FLAGS=--restart
everything:
	@bash .ci/run everything $(FLAGS)

# The tuned build. It installs only the build requirements.
build:
	@bash .ci/setup build
	cargo build --release --locked --package understudy-node

# The build of the packages, with profile-guided optimisation. It compiles twice, and writes target/pgo/understudy.
.PHONY: build-pgo
build-pgo:
	@bash .ci/setup build
	@bash node/packaging/pgo/build.sh $(PGO_FLAGS)

# Uses the development build, which `make test` then reuses.
demo:
	@bash .ci/setup build
	@bash .ci/parts build_program
	"$(or $(CARGO_TARGET_DIR),target)/ci/understudy" demo

setup:
	@bash .ci/setup

# The parts of the gate.
fmt alerts scripts clippy unit doc fuzz conformance build_program build_tools build_tests: FORCE
	@bash .ci/run $@
live processes process_tests network_faults demo_run request_paths libraries python_library typescript_library: FORCE
	@bash .ci/run $@
instructions count_core count_cluster released released_tests library_api rust_api: FORCE
	@bash .ci/run $@

# The slow suites that take no flags.
workflows dependencies advisories slow transactions growth failure_states report-page site shop stubs runtimes mutants black_box upgrade: FORCE
	@bash .ci/run $@
all_request_paths growth_libraries long-chain object-storage package crates cargo_install installers build_released build_tuned build_mutants: FORCE
	@bash .ci/run $@

# Repeats the gate's Rust tests, to find races. Example: REPEAT_RUNS=2 REPEAT_BUSY_RUNS=1 make repeat
.PHONY: repeat
repeat: build_tests
	@bash .ci/parts repeat

# Builds and tests only the packages for pip and npm, in target/packages. Example: make pip-npm BINARY=target/release/understudy
.PHONY: pip-npm
pip-npm: PGO_FLAGS = --or-tuned
pip-npm: $(if $(BINARY),,build-pgo)
	@UNDERSTUDY_BINARY="$(or $(BINARY),$(or $(CARGO_TARGET_DIR),target)/pgo/understudy)" bash node/packaging/pip-npm.sh

# Tests the image, the Compose file and the manifests, outside the gate. Example: make kubernetes BINARY=target/release/understudy
.PHONY: kubernetes
kubernetes: $(if $(BINARY),,build)
	@python3 -B node/packaging/test-containers "$(or $(BINARY),$(or $(CARGO_TARGET_DIR),target)/release/understudy)" $(FLAGS)

# Tests a real kube-apiserver on the etcd API, outside the gate. Example: make apiserver FLAGS='--parts lists move'
.PHONY: apiserver
apiserver: $(if $(BINARY),,build)
	@python3 -B node/tests/apiserver "$(or $(BINARY),$(or $(CARGO_TARGET_DIR),target)/release/understudy)" $(FLAGS)

# Injects faults into Redis, etcd, PostgreSQL and Understudy, outside the gate. Needs root. Example: make systems FLAGS='--only redis'
# BIN_DIR names a directory that already has understudy and understudy-jepsen.
.PHONY: systems
systems: $(if $(BIN_DIR),,setup)
	@bash .ci/install-servers redis-server etcd postgresql
	$(if $(BIN_DIR),,@bash .ci/parts build_tools)
	@PATH="$$(realpath "$(or $(BIN_DIR),$(or $(CARGO_TARGET_DIR),target)/ci)"):$$PATH" bash .ci/python run-systems $(FLAGS)

# Checks that the fault test finds planted bugs and passes a correct server, outside the gate. Needs root.
# Example: make planted-bugs FLAGS='--only no-sync --runs 2'. BIN_DIR names a directory that already has understudy-jepsen.
.PHONY: planted-bugs
planted-bugs: $(if $(BIN_DIR),,setup)
	$(if $(BIN_DIR),,@bash .ci/parts build_tools)
	@PATH="$$(realpath "$(or $(BIN_DIR),$(or $(CARGO_TARGET_DIR),target)/ci)"):$$PATH" python3 -B jepsen/systems/planted/table.py $(FLAGS)

# Counts the instructions of one operation in the release build. Example: make counts FLAGS='--workloads lazy --functions 20'
counts: setup
	@[ -n "$(findstring --binary,$(FLAGS))$(findstring --help,$(FLAGS))" ] || cargo build --release --locked --package understudy-node
	@python3 -B node/benches/counts $(FLAGS)

# The same, but fails if a total is more than 5 % above node/benches/counts/expected-release.json.
check-counts: override FLAGS += --check
check-counts: counts

# Runs the benchmarks of docs/internals/benchmarks.md, which are not part of the gate. Example: make bench-peers FLAGS='--rows 1,4'
# The other targets select rows: payments and transfers, the costs of many shards, and the growth of a namespace under load.
.PHONY: bench-peers bench-money bench-shards bench-growth
bench-money: ROWS = --rows 19,22,24,25,26,27,29
bench-shards: ROWS = --rows 38,39 --rounds 1 --steal-max 100
bench-growth: ROWS = --rows 40 --rounds 1 --steal-max 100
bench-peers bench-money bench-shards bench-growth: setup
	@bash jepsen/examples/peers/run.sh $(ROWS) $(if $(BINARY),--binary "$(BINARY)") $(FLAGS)

# Stores ten times as much data as the nodes' cgroups have memory. Needs root. Example: make memory-limit FLAGS='mode=in_sync writers=16'
.PHONY: memory-limit
memory-limit: build
	@bash node/tests/memory-limit.sh $(or $(CARGO_TARGET_DIR),target)/release/understudy $(FLAGS)

# Runs thirty shortened days of the reference deployment in an hour. Example: make soak FLAGS='--seed 7'
.PHONY: soak
soak: $(if $(BINARY),,build)
	@bash .ci/parts build_tools
	@"$(or $(CARGO_TARGET_DIR),target)/ci/understudy-jepsen" soak --store "$(or $(CARGO_TARGET_DIR),target)/soak" \
		--binary "$(or $(BINARY),$(or $(CARGO_TARGET_DIR),target)/release/understudy)" $(FLAGS)
