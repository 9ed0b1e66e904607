# Shorthands. Nothing needs them: `.ci/run` and the commands of the README say the same in full.

# Everything CI checks; changes no file.
verify:
    .ci/run

# Formats, and applies what clippy can repair by itself.
fix:
    cargo fmt --all
    cargo clippy --fix --allow-dirty --allow-staged --workspace --all-targets --locked

# All tests; arguments go to cargo, as in `just test --test tidy`.
test *arguments:
    cargo test --workspace --locked {{arguments}}

# Three nodes on this machine, until interrupted.
dev *arguments:
    cargo run --locked -- dev {{arguments}}

# Draws the page in a browser, in front of a real cluster, and renews the pictures in docs/images. Needs chromium and pngquant.
pictures folder="target/pictures":
    cargo build --locked --bin oarlock
    PYTHONDONTWRITEBYTECODE=1 python3 tests/clients/page/pictures.py target/debug/oarlock {{folder}}

# The whole-system benchmark, with the optimized build.
bench *arguments:
    cargo run --profile dist --locked -- bench {{arguments}}

# Instructions of the core for each operation, as ratios against the baseline, which needs valgrind and fails above 1.05;
# and the longest single command beside so many leases, which fails above 5 ms. Ten million leases take 8 GiB.
bench-core leases="10000000":
    cargo bench --locked -p oarlock-core --bench core -- --counts
    cargo bench --locked -p oarlock-core --bench core -- --steps {{leases}}

# The same, and makes what it counted the baseline.
bench-core-save:
    cargo bench --locked -p oarlock-core --bench core -- --save

# Times instead of instructions, for orientation.
bench-core-times:
    cargo bench --locked -p oarlock-core --bench core

# What a million clients cost one group, and how names spread over several.
scale:
    cargo bench --locked -p oarlock-core --bench core -- --scale
    cargo run --locked -p oarlock-client --example shards

# Fuzzes the API of a cluster from its own description, with so many examples for each call.
fuzz-api examples="500" seed="1":
    tests/clients/fuzz.sh {{examples}} {{seed}}

# Locks and releases so many names and checks that memory and disk stay flat (20 minutes for ten million).
names count="10000000":
    OARLOCK_NAMES={{count}} cargo test --release --locked --test it names_that_were_used_once -- --nocapture

# Runs so many hostile inputs through each decoder.
fuzz runs="100000" seed="1":
    OARLOCK_FUZZ_RUNS={{runs}} OARLOCK_FUZZ_SEED={{seed}} cargo test --locked --test fuzz

# The same for so many seconds each.
fuzz-for seconds="600" seed="1":
    OARLOCK_FUZZ_SECONDS={{seconds}} OARLOCK_FUZZ_SEED={{seed}} cargo test --locked --test fuzz -- --nocapture

# Cuts the power of the store at every call to the disk, and once more after each cut: the long form.
crash-points scripts="200" seed="1":
    OARLOCK_CRASH_STRIDE=1 OARLOCK_FLIPS=5000 OARLOCK_CRASH_SCRIPTS={{scripts}} OARLOCK_CRASH_SEED={{seed}} cargo test --release --locked -p oarlock-storage crash

# Takes so many snapshots under load, and compares each with the machine at its entry; restarts fifty times.
snapshots count="10000":
    OARLOCK_SNAPSHOTS={{count}} OARLOCK_SNAPSHOT_RESTARTS=50 cargo test --locked -p oarlock-storage each_snapshot_under_load

# Rounds of overlapping faults against real processes, with faults of disks and clocks inside. Needs root.
jepsen rounds="300" seed="1" *arguments:
    cargo build --profile dist --locked --features proof --bin oarlock --bin oarlock-jepsen
    target/dist/oarlock-jepsen run --rounds {{rounds}} --seed {{seed}} {{arguments}}

# Kills so many leaders and measures until the next grant; three election timeouts are promised.
recovery kills="100":
    cargo build --profile dist --locked --bin oarlock --bin oarlock-jepsen
    target/dist/oarlock-jepsen recovery --kills {{kills}}

# Lets so many leases fall due at once and measures until all are over, and what others wait meanwhile.
drain leases="100000":
    cargo build --profile dist --locked --bin oarlock --bin oarlock-jepsen
    target/dist/oarlock-jepsen drain --leases {{leases}}

# Restarts the leader so many times and measures the longest time without a grant; the goal is 250 ms.
rolling restarts="10" clients="32":
    cargo build --profile dist --locked --bin oarlock --bin oarlock-jepsen
    target/dist/oarlock-jepsen rolling --restarts {{restarts}} --clients {{clients}}

# Upgrades a running cluster of an earlier release to this build, node by node, under load. One node goes back in between.
upgrade from="4e98346" clients="32":
    test -d target/released/{{from}} || git worktree add --detach target/released/{{from}} {{from}}
    cd target/released/{{from}} && CARGO_TARGET_DIR=target cargo build --release --locked --bin oarlock
    cargo build --release --locked --bin oarlock --bin oarlock-jepsen
    target/release/oarlock-jepsen rolling --restarts 3 --clients {{clients}} --lenient --from target/released/{{from}}/target/release/oarlock

# The files of a release in target/download, tried in clean containers. Needs root, Docker, lintian and debootstrap.
package:
    rm -rf target/download
    cluster/package/release target/download
    tests/package/run target/download

# Types the installation page on hosts with systemd, and restarts their nodes under jobs. Needs root and debootstrap.
systemd:
    cargo build --locked --bin oarlock
    OARLOCK_BIN=target/debug/oarlock tests/systemd/run

# Checks the manifests, and types their page against a control plane (15 minutes). tests/kubernetes/run says what it needs.
kubernetes *arguments:
    cargo build --locked --bin oarlock
    OARLOCK_BIN=target/debug/oarlock tests/kubernetes/run {{arguments}}

# Grows three nodes to five, replaces the first three and shrinks to three again, under load.
growth clients="32":
    cargo build --profile dist --locked --bin oarlock --bin oarlock-jepsen
    target/dist/oarlock-jepsen growth --clients {{clients}}

# Programs that hold locks with `oarlock run` and with clients, while they, their links and the nodes fail. Those in
# Python, Go and TypeScript take part if `python3`, `go` and `node` are installed.
hold rounds="300" seed="1":
    cargo build --profile dist --locked --bin oarlock --bin oarlock-jepsen
    target/dist/oarlock-jepsen hold --rounds {{rounds}} --seed {{seed}}

# Programs with the Rust and the Python client take one lock in turn for so many seconds, behind links that fail.
holders seconds="300":
    OARLOCK_HOLDERS_SECONDS={{seconds}} cargo test --locked --test it of_12_rust_and_12_python -- --nocapture

# Every client under the same scenarios and faults, with ten seeds: all drivers, or those that are named.
conformance *drivers:
    cargo build --locked --bin oarlock
    OARLOCK_BIN=target/debug/oarlock tests/clients/conformance/run full {{drivers}}

# Twenty clients whose clocks differ by up to half a tick start a job of 10 ms in each tick; it has to run once in each.
ticks count="500" seconds="10":
    cargo build --locked --bin oarlock
    OARLOCK_BIN=target/debug/oarlock OARLOCK_TICKS={{count}} OARLOCK_TICK_SECONDS={{seconds}} PYTHONPATH=clients/python/src python3 -m unittest discover clients/python/tests -p test_once.py -k twenty

# Kills the leader every ten seconds, so many times, under clients of other lock systems.
surface-kills kills="30":
    OARLOCK_SURFACE_KILLS={{kills}} cargo test --release --locked --test it surface_kills -- --nocapture

# The same under clients that hang up after 0.4, 1 and 2 s: which locks are held for clients that are gone?
hang-ups kills="30":
    OARLOCK_HANG_UPS={{kills}} cargo test --release --locked --test it hang_ups -- --nocapture

# Leaders are killed under clients of redis-py.
redis-kills kills="30":
    cargo build --release --locked --bin oarlock
    OARLOCK_BIN=target/release/oarlock OARLOCK_REDIS_KILLS={{kills}} tests/clients/redis.sh kills-8.2.1

# Simulates whole clusters, a seed each, in as many threads as there are cores: the long form.
sim seeds="1..1001" seconds="20":
    OARLOCK_SEEDS={{seeds}} OARLOCK_SIM_SECONDS={{seconds}} cargo test --profile=dist --locked --test sim seeds -- --nocapture

# Simulates copies of a node's data and disks that go back to an earlier state, with so many seeds.
images seeds="100":
    OARLOCK_IMAGES={{seeds}} cargo test --profile=dist --locked --test sim images -- --nocapture

# Puts known bugs into a copy of the tree and runs the test that has to notice each: all, a number or by name.
bugs *names:
    tests/bugs/run {{names}}

# Changes the lock rules in every way that cargo-mutants knows; their own tests have to notice each change.
mutants *arguments:
    cargo mutants -p oarlock-core {{arguments}}

# Traces, from real nodes to a collector.
otel:
    cargo test --locked --features otel --test it traces::

# Operates a cluster for so many minutes: restarts, full disks, a dead machine, a lost majority. The logs have no error without
# a fault and each event once, and each alert fires in its state. Needs root, and promtool of the package prometheus.
year minutes="60":
    OARLOCK_YEAR_MINUTES={{minutes}} cargo test --locked --test it a_year_has_no_error -- --nocapture
