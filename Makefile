# catstore: what there is to do. `make` alone lists it.

PREFIX ?= $(HOME)/.local
CARGO ?= cargo
SEEDS ?= 1000
SECONDS ?= 600
TORTURE_MINUTES ?= 15
DATA = $${XDG_DATA_HOME:-$$HOME/.local/share}/catstore

.PHONY: help demo test check fix build trained install uninstall simulate fuzz bench torture million setup deny redis-tests clients deb page openapi upgrade machines

help:
	@echo 'make demo             a master and a worker to play with, until Ctrl-C'
	@echo 'make test             every test that does not take many minutes'
	@echo 'make check            formatting, lints, documentation, arrows, licences; changes nothing'
	@echo 'make fix              formats, and applies what clippy can mend'
	@echo 'make build            the release binary, target/release/catstore'
	@echo 'make trained          the faster one, built by what a load shows about it; a quarter of an hour'
	@echo 'make install          into PREFIX=$(PREFIX)/bin; with TRAINED=1 the faster one'
	@echo 'make deb              a Debian package of the faster one, in target/'
	@echo 'make uninstall        takes it out again; leaves the data and says where it is'
	@echo 'make simulate         the simulation with SEEDS=$(SEEDS) new seeds; SEED=N replays one'
	@echo 'make torture          kills, stops and cuts by chance for TORTURE_MINUTES=$(TORTURE_MINUTES), on processes'
	@echo 'make million          leaders die while half of a million keys move'
	@echo 'make redis-tests      Redis'\'' own tests of what catstore speaks of its protocol'
	@echo 'make clients          real Redis clients and caches, each doing its main job'
	@echo 'make openapi          holds /openapi.json against a running node'
	@echo 'make page             the page in Chromium; PICTURES=docs renews its screenshot'
	@echo 'make upgrade          from the release before to this build, node by node under load'
	@echo 'make machines         the recipe for three machines in network namespaces; as root'
	@echo 'make fuzz             each fuzz target for SECONDS=$(SECONDS)'
	@echo 'make bench            measures the trained one against Redis and etcd, draws curves, writes docs/benchmarks.md; 20 minutes'

# What is missing, such as cmake or a C++ compiler, is installed or named.
setup:
	@scripts/setup

# Not optimized: whoever types it for the first time waits for the build.
demo: export CARGO_PROFILE_DEV_OPT_LEVEL = 0
demo: export CARGO_INCREMENTAL = 0
demo: setup
	@echo 'building catstore; the first time this takes some minutes'
	@$(CARGO) build --locked
	@scripts/foreground $(CARGO) run --locked --quiet -- demo

# Many tests wait for timeouts: more of them at once than there are processors.
test: setup
	@scripts/setup test
	RUST_TEST_THREADS=$${RUST_TEST_THREADS:-6} $(CARGO) test --locked

check: setup
	$(CARGO) fmt --check
	$(CARGO) clippy --locked --all-targets -- -D warnings
	$(CARGO) clippy --locked --lib --no-default-features -- -D warnings
	RUSTDOCFLAGS='-D warnings' $(CARGO) doc --locked --no-deps --document-private-items
	$(CARGO) test --locked --quiet --test layering
	@$(MAKE) --no-print-directory deny

# Advisories need their database from the network, so they are for a human: `cargo deny check advisories`.
deny:
	@if $(CARGO) deny --version >/dev/null 2>&1; then \
	    $(CARGO) deny --locked check bans licenses sources; \
	else \
	    echo 'check: licences and sources were NOT checked: cargo-deny is missing (cargo install cargo-deny --locked)'; \
	fi

fix: setup
	$(CARGO) clippy --locked --all-targets --fix --allow-dirty --allow-staged
	$(CARGO) fmt

build: setup
	$(CARGO) build --locked --release --features jemalloc

trained: setup
	@scripts/trained build --locked --release --features jemalloc
	@install -m 755 "target/trained/$$(rustc -vV | sed -n 's/^host: //p')/release/catstore" target/trained/catstore
	@echo 'built target/trained/catstore'

install: $(if $(filter 1,$(TRAINED)),trained,build)
	@target="$$($(CARGO) metadata --locked --no-deps --format-version 1 | sed 's/.*"target_directory":"\([^"]*\)".*/\1/')"; \
	packaging/install $(if $(filter 1,$(TRAINED)),target/trained/catstore,"$$target/release/catstore") '$(DESTDIR)$(PREFIX)'
	@echo 'installed $(DESTDIR)$(PREFIX)/bin/catstore'
	@case ":$$PATH:" in *:'$(PREFIX)/bin':*) ;; *) echo 'note: $(PREFIX)/bin is not on your PATH' ;; esac

deb: trained
	@scripts/setup deb
	@packaging/deb target/trained/catstore

uninstall:
	@rm -f '$(DESTDIR)$(PREFIX)/bin/catstore'
	@share='$(DESTDIR)$(PREFIX)/share'; rm -f "$$share"/man/man1/catstore.1 "$$share"/man/man1/catstore-*.1 \
	    "$$share/bash-completion/completions/catstore" "$$share/zsh/site-functions/_catstore" "$$share/fish/vendor_completions.d/catstore.fish"
	@echo 'removed $(DESTDIR)$(PREFIX)/bin/catstore'
	@if [ -d "$(DATA)" ]; then \
	    echo "left: your data in $(DATA):"; ls "$(DATA)"; echo "to remove it too: rm -r '$(DATA)'"; \
	else \
	    echo "there is no data in $(DATA)"; \
	fi

# New seeds each time, printed; `make simulate SEED=N` replays one. Optimized: ten times as many seeds a second.
simulate: setup
	SEEDS='$(SEEDS)' $(CARGO) test --locked --release --test simulation -- --nocapture

# CATSTORE_TEST_SEED=N repeats the choices of a run, though not its timing.
torture: setup
	TORTURE_MINUTES='$(TORTURE_MINUTES)' $(CARGO) test --locked --release --test torture -- --ignored --nocapture

# Moves of a million keys under kills: minutes.
million: setup
	$(CARGO) test --locked --release --test processes with_a_million_keys -- --ignored --nocapture

redis-tests: setup
	@scripts/redis-tests

clients: setup
	@scripts/clients

# The binary as the tests build it: `cargo build` would choose other features of some libraries, and build these again.
TESTED = $(CURDIR)/target/debug/catstore
.PHONY: tested
tested: setup
	@$(CARGO) test --locked --quiet --no-run --test processes

openapi: tested
	@CATSTORE='$(TESTED)' scripts/openapi

page: tested
	@scripts/setup page
	@"$$(scripts/python-tool playwright==1.66.1)/python" tests/page/page.py '$(TESTED)' $(PICTURES)

machines: tested
	@scripts/setup machines
	@tests/machines.sh '$(TESTED)'

upgrade: setup
	@scripts/upgrade $(BEFORE)

fuzz: setup
	@scripts/fuzz '$(SECONDS)'

# The figures go into docs/benchmarks.md; `cargo bench` by itself only prints them.
bench: setup
	@scripts/setup bench
	CATSTORE_BENCH_WRITE=1 scripts/trained bench --locked --features jemalloc --bench http
	CATSTORE_BENCH_WRITE=1 scripts/trained bench --locked --features jemalloc --bench curves
