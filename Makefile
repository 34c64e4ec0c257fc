# Run `make` for a list of targets. Each target installs the tools it needs (see scripts/setup).

PREFIX ?= $(HOME)/.local
CARGO ?= cargo
DATA_DIR = $${XDG_DATA_HOME:-$$HOME/.local/share}/catstore

CARGO_TARGET = $$($(CARGO) metadata --locked --no-deps --format-version 1 | sed 's/.*"target_directory":"\([^"]*\)".*/\1/')
RELEASE_BIN = $(CARGO_TARGET)/release/catstore

# Find a toolchain that scripts/setup has just installed.
export PATH := $(PATH):$(or $(CARGO_HOME),$(HOME)/.cargo)/bin
# Keep the tests away from a cluster that is installed on this machine.
export CATSTORE_CONFIG_DIR :=

.PHONY: help demo test test-all check fix build install uninstall deb dist bench qualify

help:
	@echo 'Development:'
	@echo '  make demo        Build and run three temporary servers until Ctrl-C'
	@echo '  make test        Run the short tests of every area; ONLY=NAME selects some'
	@echo '  make test-all    Also run the slow tests, and those that need root or other programs; ONLY=NAME selects some'
	@echo '  make check       Check formatting, lints, documentation, layering and licenses'
	@echo '  make fix         Apply clippy suggestions and format the code'
	@echo
	@echo 'Building and installing:'
	@echo '  make build       Build the release binary, target/release/catstore'
	@echo '  make install     Install under PREFIX=$(PREFIX)'
	@echo '  make uninstall   Remove the installed files and keep the data'
	@echo '  make deb         Build a Debian package for machines like this one in target/deb'
	@echo '  make dist        Build the archives, packages, images and chart of a release in target/dist'
	@echo
	@echo 'Long runs:'
	@echo '  make qualify     Run the long suites (hours), or those in SUITES; SUITES=list describes them'
	@echo '  make bench       Compare with Redis, Valkey, Kvrocks and etcd, and update docs/performance.md;'
	@echo '                   SECTIONS=... selects sections, QUICK=1 is a smoke test'

demo:
	@scripts/setup
	@echo 'Building catstore. The first build takes a few minutes.'
	@$(CARGO) build --locked
	@scripts/run-in-foreground "$(CARGO_TARGET)/debug/catstore" demo

test:
	@scripts/setup
	@scripts/test short $(ONLY)

# .ci/run has already run the short tier, and sets TIERS=full.
test-all:
	@scripts/setup
	@scripts/test $(or $(TIERS),both) $(ONLY)

# The second run of clippy sees the crate without `internals`, and so reports code that only tests use. Advisories need
# network access, so the nightly workflow checks them.
check:
	@scripts/setup
	$(CARGO) fmt --all --check
	scripts/lint
	$(CARGO) test --locked --quiet --package catstore-lints
	$(CARGO) clippy --locked --workspace --all-targets --test torture -- -D warnings
	$(CARGO) clippy --locked --lib --no-default-features -- -D warnings
	RUSTDOCFLAGS='-D warnings' $(CARGO) doc --locked --no-deps --no-default-features --document-private-items
	@if $(CARGO) deny --version >/dev/null 2>&1; then \
	    $(CARGO) deny --locked check bans licenses sources; \
	else \
	    echo 'warning: licenses and sources were not checked; run `cargo install cargo-deny --locked`'; \
	fi

fix:
	@scripts/setup
	$(CARGO) clippy --locked --workspace --all-targets --test torture --fix --allow-dirty --allow-staged
	$(CARGO) fmt --all

# The C and C++ parts parse scripts from clients, and files from the disk.
HARDENING = -fstack-protector-strong -U_FORTIFY_SOURCE -D_FORTIFY_SOURCE=2
build dist: export CFLAGS = -g0 $(HARDENING)
build dist: export CXXFLAGS = $(HARDENING) -D_GLIBCXX_ASSERTIONS

build:
	@scripts/setup
	$(CARGO) build --locked --release --no-default-features --features jemalloc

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

dist:
	@scripts/setup
	@scripts/dist

qualify:
	@scripts/setup
	@scripts/qualify $(SUITES)

# Set CATSTORE_BIN to use an existing binary instead of building one.
bench: $(if $(CATSTORE_BIN),,build)
	@CATSTORE_BIN="$${CATSTORE_BIN:-$(RELEASE_BIN)}" scripts/bench $(if $(QUICK),--quick) $(SECTIONS)
