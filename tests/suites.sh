# The long suites, which scripts/qualify lists and runs. A row has the name of a suite, who can run it, what it does, and
# its commands.
#
# The commands run in the root of the repository. `use_binary` puts the binary under test into CATSTORE_BIN, and
# `rust_test TARGET ARGUMENT...` runs tests from an optimized build.

# shellcheck shell=bash disable=SC2016
suite random anyone 'Run `make test-all` with a new seed, or with SEED' '
    SEED="${SEED:-$(date +%s)}" scripts/test both'
suite simulate anyone 'Simulate SEEDS=1000 random seeds; SEED=N replays one' '
    if [ -n "${SEED:-}" ]; then export SEEDS="${SEEDS:-1}"; fi
    SEEDS="${SEEDS:-1000}" SEED="${SEED:-$(($(date +%s) % 1000000 * 1000))}" rust_test simulation invariants_hold'
suite injected-bugs anyone 'Check that the simulator detects each injected bug, or the one in BUG' '
    rust_test simulation $(scripts/long-tests injected-bugs)'
suite torture anyone 'Kill, pause, slow and partition nodes for TORTURE_MINUTES=15, while databases move' '
    rust_test torture under_random_faults'
suite failovers anyone 'Check that Redis clients get no error and no duplicate while 100 leaders fail' '
    rust_test processes $(scripts/long-tests failovers)'
suite fleet root 'Wipe, copy, rename and slow servers for STEPS=300 steps, or the named steps' '
    use_binary
    scripts/setup test
    python3 -m tests.machines.fleet ${STEPS:-300}'
suite redis-tests anyone 'Run the supported parts of the Redis test suite' '
    use_binary
    scripts/redis-tests'
suite clients anyone 'Test with Redis client libraries and applications' '
    use_binary
    scripts/test-clients'
suite recipes anyone 'Run the recipes of docs/recipes.md (needs micromamba)' '
    use_binary
    scripts/setup recipes
    export PATH="$PATH:$PWD/target/gradle/bin:$PWD/target/terraform/bin" JAVA_HOME="$PWD/target/gradle/lib/jvm"
    "$(scripts/install-python-tool langgraph==1.3.6 "langgraph-checkpoint-aws[valkey]==1.3.2" requests==2.34.2)/python" \
        -m tests.clients.recipes'
suite openapi anyone 'Check a running node against /openapi.json' '
    use_binary
    scripts/test-openapi'
suite import anyone 'Move in from Redis and Valkey under load, and read the files of each version (needs micromamba)' '
    scripts/setup import
    scripts/test-clients install-node
    export CATSTORE_TEST_SERVERS="redis-server $PWD/target/redis-8/bin/redis-server $PWD/target/valkey/bin/valkey-server"
    export CATSTORE_TEST_KEYS=1000000 CATSTORE_TEST_JOBS="$PWD/target/clients/node/import_jobs.js"
    rust_test processes rdb_files:: redis_import:: live_import:: --test-threads 1
    CATSTORE_TEST_SERVERS="redis-server $(echo "$PWD"/target/redis-[67].?/bin/redis-server "$PWD"/target/valkey*/bin/valkey-server)" \
        rust_test processes rdb_encodings::'
suite backup root 'Restore 50 moments and 5 GiB from a bucket that fails (needs micromamba)' '
    scripts/setup backup
    export CATSTORE_TEST_MOMENTS=50 CATSTORE_TEST_ROUNDS=20 CATSTORE_TEST_S3="$PWD/target/seaweedfs/bin/weed"
    rust_test processes continuous_backup:: --test-threads 1'
suite web-ui anyone 'Test the console in Chromium; SCREENSHOT_DIR=target saves a new page.png' '
    use_binary
    scripts/setup web-ui
    "$(scripts/install-python-tool playwright==1.66.1)/python" -m tests.page.page ${SCREENSHOT_DIR:-}'
suite monitoring anyone 'Test the alert rules and the dashboard with Prometheus, and test redis_exporter' '
    use_binary
    scripts/setup monitoring
    python3 -m tests.monitoring.monitoring'
suite multi-host root 'Test a three-host TLS cluster in network namespaces, on IPv4 and on IPv6' '
    use_binary
    scripts/setup multi-host
    python3 -m tests.machines.servers
    "$(scripts/install-python-tool "$(grep ^redis== tests/clients/python/requirements.txt)")/python" -m tests.machines.ipv6'
suite compose root 'Follow docs/containers.md on a Docker engine (needs micromamba)' '
    use_binary
    scripts/setup containers
    scripts/test-clients install-node
    python3 -m tests.containers.compose'
suite kubernetes root 'Follow docs/containers.md on three kubelets, while a node is off for ABSENCE=300 seconds (needs micromamba)' '
    use_binary
    scripts/setup containers
    scripts/test-clients install-node
    python3 -m tests.containers.kubernetes'
suite sentinel root 'Measure the outage of Sentinel clients, next to Redis' '
    use_binary
    scripts/setup multi-host
    scripts/test-clients sentinel'
suite job-loss anyone 'Count the jobs that catstore and Redis lose while leaders are killed' '
    use_binary
    scripts/test-clients job-loss'
suite million-keys anyone 'Kill leaders while half of a million keys migrate' '
    rust_test processes $(scripts/long-tests million-keys)'
suite many-groups anyone 'Measure a master with GROUP_COUNT=1000 simulated groups' '
    GROUP_COUNT="${GROUP_COUNT:-1000}" rust_test torture many_groups::'
suite applications root 'Run real applications behind HAProxy for MINUTES=15, while servers fail and groups come and go' '
    use_binary
    scripts/test-clients applications'
suite cluster-port anyone 'Run cluster clients through elections, growth and a drain' '
    use_binary
    scripts/test-clients cluster-port'
suite huge-collections anyone 'Run huge transactions, and commands on collections of MEMBERS=10000000 members' '
    export CATSTORE_TEST_MEMBERS="${MEMBERS:-10000000}"
    rust_test processes $(scripts/long-tests huge-collections) --test-threads 1'
suite overwrite anyone 'Check disk use while OVERWRITE_GIB=10 of data is overwritten five times' '
    rust_test torture overwrite::'
suite larger-than-memory root 'Repair, verify, back up, move and restore 4 GB on servers with 512 MiB and slow disks' '
    use_binary
    python3 -m tests.machines.larger_than_memory'
suite upgrade anyone 'Test rolling upgrades to the next version, and from the last release or FROM_REV' '
    scripts/test-upgrade ${FROM_REV:-}'
suite dist root 'Run `make dist`, start its archives in a minimal Debian root, and install its package' '
    make dist
    packaging/test-dist
    packaging/test-deb target/dist/catstore_*_amd64.deb'
suite bench anyone 'Check that the benchmarks run' '
    use_binary
    scripts/bench --quick'
suite production root 'Upgrade the released package, and follow docs/production.md, under systemd (needs micromamba)' '
    use_binary
    scripts/setup production
    scripts/test-clients install-node
    python3 -m tests.machines.package_upgrade
    python3 -m tests.machines.production'
suite fuzz anyone 'Run each fuzz target, or those in TARGETS, for FUZZ_SECONDS=600; SANITIZE=address adds a sanitizer' '
    scripts/fuzz "${FUZZ_SECONDS:-600}" ${TARGETS:-}'
suite soak anyone 'Check for leaks and lost writes under a mixed load for SOAK_MINUTES=60' '
    rust_test torture soak::'
