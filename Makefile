# Run `make` for a list of targets. Each target installs the tools it needs (see scripts/setup).

PREFIX ?= $(HOME)/.local
CARGO ?= cargo
SEEDS ?= $(if $(SEED),1,1000)
FUZZ_SECONDS ?= 600
TORTURE_MINUTES ?= 15
SOAK_MINUTES ?= 60
STEPS ?= 300
OVERWRITE_GIB ?= 10
GROUP_COUNT ?= 1000
MEMBERS ?= 10000000
DATA_DIR = $${XDG_DATA_HOME:-$$HOME/.local/share}/catstore

CARGO_TARGET = $$($(CARGO) metadata --locked --no-deps --format-version 1 | sed 's/.*"target_directory":"\([^"]*\)".*/\1/')
RELEASE_BIN = $(CARGO_TARGET)/release/catstore

# All long suites share one build. Some measure memory, so it has the allocator of the release binary.
CHECKED_TEST = $(CARGO) test --locked --profile checked --features jemalloc
CHECKED_BIN = $(or $(CATSTORE_BIN),$(CARGO_TARGET)/checked/catstore)

# Find a toolchain that scripts/setup has just installed.
export PATH := $(PATH):$(or $(CARGO_HOME),$(HOME)/.cargo)/bin
# Keep the tests away from a cluster that is installed on this machine.
export CATSTORE_CONFIG_DIR :=

.PHONY: help setup demo test check deny fix build build-checked install uninstall deb dist \
    simulate torture soak test-many-groups test-overwrite fuzz bench bench-scale bench-report redis-tests clients \
    test-dist test-failovers test-fleet test-helm test-huge-collections test-job-loss test-million-keys test-multi-host test-openapi test-sentinel \
    test-load-balancer test-cluster-port test-production \
    test-growth test-monitoring test-import test-backup test-upgrade test-web-ui test-bench test-injected-bugs test-random qualify

help:
	@echo 'Development:'
	@echo '  make demo               Build and run three temporary servers until Ctrl-C'
	@echo '  make test               Run the unit, integration and documentation tests; ONLY=NAME selects some'
	@echo '  make check              Check formatting, lints, documentation, layering and licenses'
	@echo '  make fix                Apply clippy suggestions and format the code'
	@echo
	@echo 'Building and installing:'
	@echo '  make build              Build the release binary, target/release/catstore'
	@echo '  make install            Install under PREFIX=$(PREFIX)'
	@echo '  make uninstall          Remove the installed files and keep the data'
	@echo '  make deb                Build a Debian package for machines like this one in target/deb'
	@echo '  make dist               Build the archives, packages, images and chart of a release in target/dist'
	@echo
	@echo 'Long suites:'
	@echo '  make qualify            Run all of them (hours), or those in SUITES; continues after an interruption'
	@echo '  make test-random        Run `make test` with a new seed; `make test SEED=N` replays it'
	@echo '  make simulate           Simulate SEEDS=$(SEEDS) random seeds; SEED=N replays one'
	@echo '  make test-injected-bugs Check that the simulator detects each injected bug, or the one in BUG'
	@echo '  make torture            Kill, pause, slow and partition nodes for TORTURE_MINUTES=$(TORTURE_MINUTES)'
	@echo '  make test-failovers     Check that Redis clients get no error and no duplicate while 100 leaders fail'
	@echo '  make test-fleet         Wipe, copy, rename and slow servers for STEPS=$(STEPS) steps (needs root)'
	@echo '  make soak               Check for leaks and lost writes under a mixed load for SOAK_MINUTES=$(SOAK_MINUTES)'
	@echo '  make fuzz               Run each fuzz target, or those in TARGETS, for FUZZ_SECONDS=$(FUZZ_SECONDS)'
	@echo '  make redis-tests        Run the supported parts of the Redis test suite'
	@echo '  make clients            Test with Redis client libraries and applications'
	@echo '  make test-load-balancer Run JuiceFS and standalone clients behind HAProxy while leaders are killed'
	@echo '  make test-cluster-port  Run cluster clients through elections, growth and a drain'
	@echo '  make test-dist          Run the archives in a minimal Debian root, and install the package (needs root)'
	@echo '  make test-growth        Run job queues while a group is added and another is drained'
	@echo '  make test-job-loss      Count the jobs that catstore and Redis lose while leaders are killed'
	@echo '  make test-huge-collections'
	@echo '                          Run huge transactions, and commands on collections of MEMBERS=$(MEMBERS) members'
	@echo '  make test-many-groups   Measure a master with GROUP_COUNT=$(GROUP_COUNT) simulated groups'
	@echo '  make test-overwrite     Check disk use while OVERWRITE_GIB=$(OVERWRITE_GIB) of data is overwritten five times'
	@echo '  make test-million-keys  Kill leaders while half of a million keys migrate'
	@echo '  make test-multi-host    Test a three-host TLS cluster in network namespaces (needs root)'
	@echo '  make test-production    Follow docs/production.md under systemd (needs root and micromamba)'
	@echo '  make test-helm          Check the Helm chart, and run its pods in network namespaces (needs root)'
	@echo '  make test-sentinel      Measure the outage of Sentinel clients, next to Redis (needs root)'
	@echo '  make test-import        Move in from Redis 7, Redis 8 and Valkey under load (needs micromamba)'
	@echo '  make test-backup        Restore 50 moments and 5 GiB from a bucket that fails (needs root and micromamba)'
	@echo '  make test-monitoring    Test the alert rules and the dashboard with Prometheus, and test redis_exporter'
	@echo '  make test-openapi       Check a running node against /openapi.json'
	@echo '  make test-upgrade       Test rolling upgrades to the next version, and from the last release or FROM_REV'
	@echo '  make test-web-ui        Test the web UI in Chromium; SCREENSHOT_DIR=docs saves a screenshot'
	@echo '  make test-bench         Check that the benchmarks run'
	@echo
	@echo 'Benchmarks:'
	@echo '  make bench              Compare with Redis, Valkey, Kvrocks and etcd, and update docs/performance.md;'
	@echo '                          SECTIONS=... selects sections, QUICK=1 is a smoke test'
	@echo '  make bench-scale        Add results for 30 million keys and 8 groups'
	@echo '  make bench-report       Rewrite the chapters of docs/performance.md that have results in target/bench'

setup:
	@scripts/setup

# Half of Luau's files take longer to parse the standard headers than their own code, so those are precompiled.
target/headers/standard.h: | setup
	@mkdir -p $(@D)
	@printf '#include <%s>\n' algorithm functional memory optional string unordered_map vector >$@
	@c++ -std=c++17 -fPIC -x c++-header $@

demo: export LUAU_CXXFLAGS = -include standard.h
demo: export LUAU_INCLUDE_DIRS = $(CURDIR)/target/headers
demo: setup target/headers/standard.h
	@echo 'Building catstore. The first build takes a few minutes.'
	@$(CARGO) build --locked --profile demo --no-default-features
	@scripts/run-in-foreground "$(CARGO_TARGET)/demo/catstore" demo

test: setup
	@scripts/setup test || echo 'test: continuing without them; the tests that need them are skipped'
	@scripts/test $(ONLY)

test-random:
	@$(MAKE) --no-print-directory test SEED="$${SEED:-$$(date +%s)}"

# The second run of clippy sees the crate without `internals`, and so reports code that only tests use.
check: setup
	$(CARGO) fmt --all --check
	$(CARGO) test --locked --quiet --package catstore-lints
	$(CARGO) clippy --locked --workspace --all-targets -- -D warnings
	$(CARGO) clippy --locked --lib -- -D warnings
	RUSTDOCFLAGS='-D warnings' $(CARGO) doc --locked --no-deps --document-private-items
	@$(MAKE) --no-print-directory deny

# Checking advisories requires network access. The nightly workflow runs `cargo deny check advisories`.
deny:
	@if $(CARGO) deny --version >/dev/null 2>&1; then \
	    $(CARGO) deny --locked check bans licenses sources; \
	else \
	    echo 'warning: licenses and sources were not checked; run `cargo install cargo-deny --locked`'; \
	fi

fix: setup
	$(CARGO) clippy --locked --workspace --all-targets --fix --allow-dirty --allow-staged
	$(CARGO) fmt --all

# The C and C++ parts parse scripts from clients, and files from the disk.
HARDENING = -fstack-protector-strong -U_FORTIFY_SOURCE -D_FORTIFY_SOURCE=2
build dist: export CFLAGS = -g0 $(HARDENING)
build dist: export CXXFLAGS = $(HARDENING) -D_GLIBCXX_ASSERTIONS

build: setup
	$(CARGO) build --locked --release --features jemalloc

# `cargo build` would enable different features in some dependencies than `cargo test`, and rebuild them.
build-checked: setup
	@[ -n '$(CATSTORE_BIN)' ] || $(CHECKED_TEST) --no-run --test torture

install: build
	@packaging/install "$(RELEASE_BIN)" '$(DESTDIR)$(PREFIX)'
	@echo 'installed $(DESTDIR)$(PREFIX)/bin/catstore'
	@case ":$$PATH:" in *:'$(PREFIX)/bin':*) ;; *) echo 'note: $(PREFIX)/bin is not on your PATH' ;; esac

deb: build
	@mkdir -p target/deb
	@HOST_BINARY="$(RELEASE_BIN)" LIBRARIES="libc6 (>= $$(getconf GNU_LIBC_VERSION | cut -d ' ' -f 2)), libstdc++6" \
	    packaging/build-deb "$(RELEASE_BIN)" "$$(dpkg --print-architecture)" /dev/null '$(CURDIR)/target/deb'

uninstall:
	@rm -f '$(DESTDIR)$(PREFIX)/bin/catstore'
	@share='$(DESTDIR)$(PREFIX)/share'; rm -f "$$share"/man/man1/catstore.1 "$$share"/man/man1/catstore-*.1 \
	    "$$share/bash-completion/completions/catstore" "$$share/zsh/site-functions/_catstore" \
	    "$$share/fish/vendor_completions.d/catstore.fish"
	@echo 'removed $(DESTDIR)$(PREFIX)/bin/catstore'
	@if [ -d "$(DATA_DIR)" ]; then \
	    echo "kept the data in $(DATA_DIR):"; ls "$(DATA_DIR)"; echo "to delete it, run: rm -r '$(DATA_DIR)'"; \
	else \
	    echo "no data found in $(DATA_DIR)"; \
	fi

dist: setup
	@scripts/dist

qualify: setup
	@scripts/qualify $(SUITES)

simulate: setup
	SEEDS='$(SEEDS)' $(CHECKED_TEST) --test simulation -- --nocapture

test-injected-bugs: setup
	$(CHECKED_TEST) --test simulation injected_bugs:: -- --ignored --nocapture

# CATSTORE_TEST_SEED=N reproduces the random choices of a run, but not its timing.
torture: setup
	TORTURE_MINUTES='$(TORTURE_MINUTES)' \
	    $(CHECKED_TEST) --test torture under_random_faults -- --ignored --nocapture

test-failovers: setup
	$(CHECKED_TEST) --test processes leader_failures:: -- --ignored --nocapture

# STEPS is a number of random steps, or a list of their names.
test-fleet: build-checked
	@scripts/setup test
	@tests/machines/fleet.py "$(CHECKED_BIN)" $(STEPS)

soak: setup
	SOAK_MINUTES='$(SOAK_MINUTES)' \
	    $(CHECKED_TEST) --test torture soak:: -- --ignored --nocapture

test-many-groups: setup
	GROUP_COUNT='$(GROUP_COUNT)' \
	    $(CHECKED_TEST) --test torture many_groups:: -- --nocapture

test-overwrite: setup
	OVERWRITE_GIB='$(OVERWRITE_GIB)' \
	    $(CHECKED_TEST) --test torture overwrite:: -- --ignored --nocapture

fuzz: setup
	@SANITIZE='$(SANITIZE)' scripts/fuzz '$(FUZZ_SECONDS)' $(TARGETS)

redis-tests: build-checked
	@CATSTORE_BIN="$(CHECKED_BIN)" scripts/redis-tests

clients: build-checked
	@CATSTORE_BIN="$(CHECKED_BIN)" scripts/test-clients

test-dist: dist
	@packaging/test-dist
	@packaging/test-deb target/dist/catstore_*_amd64.deb

test-import: setup
	@scripts/setup import
	@scripts/test-clients install-node
	CATSTORE_TEST_SERVERS='redis-server $(CURDIR)/target/redis-8/bin/redis-server $(CURDIR)/target/valkey/bin/valkey-server' \
	    CATSTORE_TEST_KEYS=1000000 CATSTORE_TEST_JOBS='$(CURDIR)/target/clients/node/import_jobs.js' \
	    $(CHECKED_TEST) --test processes -- rdb_files:: redis_import:: live_import:: --nocapture --test-threads 1

test-backup: setup
	@scripts/setup backup
	CATSTORE_TEST_MOMENTS=50 CATSTORE_TEST_ROUNDS=20 CATSTORE_TEST_S3='$(CURDIR)/target/seaweedfs/bin/weed' \
	    $(CHECKED_TEST) --test processes continuous_backup:: -- --include-ignored --nocapture --test-threads 1

test-huge-collections: setup
	CATSTORE_TEST_MEMBERS='$(MEMBERS)' \
	    $(CHECKED_TEST) --test processes -- huge_collections:: extreme_shapes:: \
	    --ignored --nocapture --test-threads 1

test-growth: build-checked
	@CATSTORE_BIN="$(CHECKED_BIN)" scripts/test-clients growth

test-load-balancer: build-checked
	@CATSTORE_BIN="$(CHECKED_BIN)" scripts/test-clients load-balancer

test-cluster-port: build-checked
	@CATSTORE_BIN="$(CHECKED_BIN)" scripts/test-clients cluster-port

test-job-loss: build-checked
	@CATSTORE_BIN="$(CHECKED_BIN)" scripts/test-clients job-loss

test-million-keys: setup
	$(CHECKED_TEST) --test processes migration::failover:: -- --ignored --nocapture

test-multi-host: build-checked
	@scripts/setup multi-host
	@tests/machines/servers.py "$(CHECKED_BIN)"

test-production: build-checked
	@scripts/setup production
	@scripts/test-clients install-node
	@tests/machines/production.py "$(CHECKED_BIN)"

test-helm: build-checked
	@scripts/setup multi-host
	@scripts/setup helm
	@PATH="$$PATH:$(CURDIR)/target/helm/bin:$(CURDIR)/target/kubernetes/bin" tests/machines/helm.py "$(CHECKED_BIN)"

test-sentinel: build-checked
	@scripts/setup multi-host
	@CATSTORE_BIN="$(CHECKED_BIN)" scripts/test-clients sentinel

test-monitoring: build-checked
	@scripts/setup monitoring
	@tests/monitoring/monitoring.py "$(CHECKED_BIN)"

test-openapi: build-checked
	@CATSTORE_BIN="$(CHECKED_BIN)" scripts/test-openapi

test-upgrade: setup
	@scripts/test-upgrade $(FROM_REV)

test-web-ui: build-checked
	@scripts/setup web-ui
	@"$$(scripts/install-python-tool playwright==1.66.1)/python" tests/page/page.py "$(CHECKED_BIN)" $(SCREENSHOT_DIR)

# Set CATSTORE_BIN to use an existing binary instead of building one. The report is written even if a benchmark
# fails.
bench: $(if $(CATSTORE_BIN),,build)
	@scripts/setup bench
	@[ -d target/bullmq ] || npm install --silent --no-audit --no-fund --prefix target/bullmq bullmq@6.9.0 ioredis@6.2.0
	@CATSTORE_BIN="$${CATSTORE_BIN:-$${CARGO_TARGET_DIR:-target}/release/catstore}" \
	    python3 -m benches.compare measure $(if $(QUICK),--quick) $(SECTIONS); \
	status=$$?; [ $$status -gt 1 ] || $(MAKE) --no-print-directory bench-report || exit; exit $$status

test-bench: build-checked
	@$(MAKE) --no-print-directory bench QUICK=1 CATSTORE_BIN="$(CHECKED_BIN)"

bench-scale:
	@$(MAKE) --no-print-directory bench SECTIONS='$(or $(SECTIONS),keys groups)'

bench-report:
	@"$$(scripts/install-python-tool matplotlib==3.11.2)/python" -m benches.compare report $(if $(QUICK),--quick)
