# Targets for building, testing and each part of the gate. docs/building.md describes them.

# A shell that was opened before Rust was installed does not have cargo in its PATH.
export PATH := $(PATH):$(or $(CARGO_HOME),$(HOME)/.cargo)/bin

.PHONY: test build demo setup fmt alerts clippy unit doc instructions processes fuzz mutants black_box upgrade package live slow libraries conformance shop stubs released counts check-counts bench-peers

test:
	@bash .ci/run

# Breaks clusters in each way that docs/repair.md lists, and runs the commands that the status advises.
.PHONY: failure_states
failure_states:
	@bash .ci/run $@

# Installs only the build requirements.
build:
	@bash .ci/setup build
	cargo build --release --locked --package understudy-node

demo: build
	cargo run --release --locked --package understudy-node -- demo

setup:
	@bash .ci/setup

fmt alerts clippy unit doc instructions processes fuzz mutants black_box upgrade package live slow libraries conformance shop stubs released:
	@bash .ci/run $@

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
	$(if $(BIN_DIR),,cargo build --profile ci --locked --workspace --bins)
	@PATH="$$(realpath "$(or $(BIN_DIR),$(or $(CARGO_TARGET_DIR),target)/ci)"):$$PATH" bash .ci/python run-systems $(FLAGS)

# Tests the layout of the checker's report in Chromium, outside the gate. Screenshots go to target/tmp/report-page.
.PHONY: report-page
report-page:
	cargo test --locked --package understudy-checker --test report_page -- --ignored --nocapture

# Counts the instructions of one operation in the release build. Example: make counts FLAGS='--workloads lazy --functions 20'
counts: setup
	@[ -n "$(findstring --binary,$(FLAGS))$(findstring --help,$(FLAGS))" ] || cargo build --release --locked --package understudy-node
	@python3 -B node/benches/counts $(FLAGS)

# The same, but fails if a total is more than 5 % above node/benches/counts/expected-release.json.
check-counts: override FLAGS += --check
check-counts: counts

# Runs the benchmarks of docs/benchmarks.md, which are not part of the gate. Example: make bench-peers FLAGS='--rows 1,4'
bench-peers: setup
	@bash jepsen/examples/peers/run.sh $(FLAGS)

# Stores ten times as much data as the nodes' cgroups have memory. Needs root. Example: make memory-limit FLAGS='mode=in_sync writers=16'
.PHONY: memory-limit
memory-limit: build
	@bash node/tests/memory-limit.sh $(or $(CARGO_TARGET_DIR),target)/release/understudy $(FLAGS)
