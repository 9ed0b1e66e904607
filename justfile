# Shortcuts for developers. They are optional: `.ci/run` and the README spell out their commands.
# `just --list` shows the last comment line of each recipe, so that line is its summary.

# Run all CI checks, or the named steps, without modifying any file.
verify *steps:
    .ci/run {{steps}}

# Needs mdbook.
# Build the manual as a website with search, in target/site.
site:
    docs/site/build.py target/site

# Regenerate the API's example responses, the OpenAPI document, and the CLI and settings references.
references:
    OARLOCK_WRITE_DOCS=1 cargo test --workspace --locked --test it api_examples -- --include-ignored
    OARLOCK_WRITE_DOCS=1 OARLOCK_WRITE_OPENAPI=1 cargo test --workspace --locked --lib -- reference committed_openapi

# Format the code and apply clippy's automatic fixes.
fix:
    cargo fmt --all
    cargo clippy --fix --allow-dirty --allow-staged --workspace --all-targets --locked

# Run all tests. Arguments are passed to cargo, as in `just test --test tidy`.
test *arguments:
    cargo test --workspace --locked {{arguments}}

# Check the public API of oarlock-client for breaking changes since its releases.
semver:
    tests/released/rust_api.py

# Run a local three-node cluster until interrupted.
dev *arguments:
    cargo run --locked -- dev {{arguments}}

# Needs chromium and pngquant.
# Update the screenshots in docs/images from the web UI of a real cluster.
pictures folder="target/pictures":
    cargo build --locked --bin oarlock
    PYTHONDONTWRITEBYTECODE=1 python3 tests/clients/page/pictures.py target/debug/oarlock {{folder}}

# Run the end-to-end benchmark with the optimized build.
bench *arguments:
    cargo run --profile dist --locked -- bench {{arguments}}

# The first command counts instructions per operation with valgrind, and fails above 1.05 times the
# baseline. The second measures the slowest command in a state with `leases` leases, and fails above
# 5 ms. Ten million leases need 8 GiB of memory.
# Check the lock state machine for performance regressions.
bench-core leases="10000000":
    cargo bench --locked -p oarlock-core --bench core -- --counts
    cargo bench --locked -p oarlock-core --bench core -- --steps {{leases}}

# Save the current instruction counts as the baseline of `bench-core`.
bench-core-save:
    cargo bench --locked -p oarlock-core --bench core -- --save

# Measure the lock state machine in wall-clock time, as a rough guide.
bench-core-times:
    cargo bench --locked -p oarlock-core --bench core

# Measure the cost of a million clients and of six million request IDs, and how names spread over shards.
scale:
    cargo bench --locked -p oarlock-core --bench core -- --scale
    cargo bench --locked -p oarlock-core --bench core -- --request-ids
    cargo run --locked -p oarlock-client --example shards

# Fuzz a cluster's API from its OpenAPI document, with `examples` requests per operation.
fuzz-api examples="500" seed="1":
    tests/clients/fuzz.sh {{examples}} {{seed}}

# Ten million names take 20 minutes.
# Acquire and release `count` distinct locks, and check that memory and disk usage stay flat.
names count="10000000":
    OARLOCK_NAMES={{count}} cargo test --release --locked --test it released_names_leak -- --include-ignored --nocapture

# Fuzz each decoder with `runs` inputs.
fuzz runs="100000" seed="1":
    OARLOCK_FUZZ_RUNS={{runs}} OARLOCK_FUZZ_SEED={{seed}} cargo test --locked --test fuzz

# Fuzz each decoder for `seconds` seconds.
fuzz-for seconds="600" seed="1":
    OARLOCK_FUZZ_SECONDS={{seconds}} OARLOCK_FUZZ_SEED={{seed}} cargo test --locked --test fuzz -- --nocapture

# Simulate a power loss at every disk operation of the storage layer, and again after each loss.
crash-points scripts="200" seed="1":
    OARLOCK_CRASH_STRIDE=1 OARLOCK_FLIPS=5000 OARLOCK_CRASH_SCRIPTS={{scripts}} OARLOCK_CRASH_SEED={{seed}} cargo test --release --locked -p oarlock-storage crash

# Take `count` snapshots under load, with 50 restarts, and compare each with the state at its index.
snapshots count="10000":
    OARLOCK_SNAPSHOTS={{count}} OARLOCK_SNAPSHOT_RESTARTS=50 cargo test --locked -p oarlock-storage each_snapshot_under_load

# Inject overlapping faults, including disk and clock faults, into real processes. Needs root.
jepsen rounds="300" seed="1" *arguments:
    cargo build --profile dist --locked --features proof --bin oarlock --bin oarlock-jepsen
    target/dist/oarlock-jepsen run --rounds {{rounds}} --seed {{seed}} {{arguments}}

# Kill the leader `kills` times, and check that grants resume within three election timeouts.
recovery kills="100":
    cargo build --profile dist --locked --bin oarlock --bin oarlock-jepsen
    target/dist/oarlock-jepsen recovery --kills {{kills}}

# Let `leases` leases expire together. Measure how long that takes, and other clients' latency.
drain leases="100000":
    cargo build --profile dist --locked --bin oarlock --bin oarlock-jepsen
    target/dist/oarlock-jepsen drain --leases {{leases}}

# Restart the leader repeatedly and measure the longest gap between grants. The target is 250 ms.
rolling restarts="10" clients="32":
    cargo build --profile dist --locked --bin oarlock --bin oarlock-jepsen
    target/dist/oarlock-jepsen rolling --restarts {{restarts}} --clients {{clients}}

# Needs Python 3.11, and a limit of 12,000 open files.
# Let one team make typical mistakes, and check that another team's acquires are not affected.
noisy-neighbour *arguments:
    cargo build --profile dist --locked --bin oarlock
    python3 -B tests/noisy_neighbour/main.py target/dist/oarlock {{arguments}}

# Needs root, and the tools of `.ci/run tools`.
# Test authentication with JWTs, from a stand-in for GitHub and from a Kubernetes API server.
workloads *arguments:
    cargo build --locked --bin oarlock
    OARLOCK_BIN=target/debug/oarlock tests/workloads/run {{arguments}}

# Compare the throughput with a JWT and with an access token.
bench-jwt:
    cargo build --profile dist --locked --bin oarlock
    OARLOCK_BIN=target/dist/oarlock python3 -B tests/workloads/throughput.py

# Do a rolling upgrade from an earlier release under load, including the rollback of one node.
upgrade from="90e2901" clients="32":
    test -d target/released/{{from}} || git worktree add --detach target/released/{{from}} {{from}}
    cd target/released/{{from}} && CARGO_TARGET_DIR=target cargo build --release --locked --bin oarlock
    cargo build --release --locked --bin oarlock --bin oarlock-jepsen
    target/release/oarlock-jepsen rolling --restarts 3 --clients {{clients}} --lenient --from target/released/{{from}}/target/release/oarlock

# Needs llvm-profdata; see cluster/package/optimize.
# Build the static binary of a release with profile-guided optimization, and print its path.
optimize:
    cluster/package/optimize

# Needs root, Docker, lintian, debootstrap and llvm-profdata.
# Build the release artifacts in target/download, and test them in clean containers.
package:
    rm -rf target/download
    cluster/package/release target/download
    tests/package/run target/download

# Needs root.
# Install the committed HEAD with `cargo install --git`, and run the tour with it.
cargo-install:
    tests/package/cargo-install

# Needs root and debootstrap.
# Run the commands of docs/operations/install.md on systemd hosts, then restart the nodes under load.
systemd:
    cargo build --locked --bin oarlock
    OARLOCK_BIN=target/debug/oarlock tests/systemd/run

# Takes 25 minutes. tests/kubernetes/run lists the prerequisites and the options.
# Test the manifests, the Helm chart, the gate and their manual pages against a control plane.
kubernetes *arguments:
    cargo build --locked --bin oarlock
    OARLOCK_BIN=target/debug/oarlock tests/kubernetes/run {{arguments}}

# Under load, grow from three nodes to five, replace the original three, and shrink back to three.
growth clients="32":
    cargo build --profile dist --locked --bin oarlock --bin oarlock-jepsen
    target/dist/oarlock-jepsen growth --clients {{clients}}

# The Python, Go and TypeScript clients take part if `python3`, `go` and `node` are installed.
# Hold locks with `oarlock run` and the client libraries while clients, links and nodes fail.
hold rounds="300" seed="1":
    cargo build --profile dist --locked --bin oarlock --bin oarlock-jepsen
    target/dist/oarlock-jepsen hold --rounds {{rounds}} --seed {{seed}}

# Let Rust and Python clients compete for one lock over faulty links.
holders seconds="300":
    OARLOCK_HOLDERS_SECONDS={{seconds}} cargo test --locked --test it rust_and_python_holders -- --include-ignored --nocapture

# Run the client conformance suite with ten seeds, for the given drivers or for all.
conformance *drivers:
    cargo build --locked --bin oarlock
    OARLOCK_BIN=target/debug/oarlock tests/clients/conformance/run full {{drivers}}

# Arguments are passed to tests/examples/run, as in `just examples --faults`.
# Put every example through five trials: two copies, a pause, signals, failing work and a failover.
examples *arguments:
    cargo test --workspace --locked --no-run
    OARLOCK_BIN=target/debug/oarlock tests/examples/run {{arguments}}

# Install the Rust client outside the checkout, from its package and from git, and run its example.
rust-package:
    cargo build --locked --bin oarlock
    OARLOCK_BIN=target/debug/oarlock tests/clients/packages/rust.sh

# Twenty clients, with a clock skew of up to half a tick, start a 10 ms job in every tick.
# Check that a scheduled job runs exactly once per tick.
ticks count="500" seconds="10":
    cargo build --locked --bin oarlock
    OARLOCK_BIN=target/debug/oarlock OARLOCK_TICKS={{count}} OARLOCK_TICK_SECONDS={{seconds}} PYTHONPATH=clients/python/src python3 -m unittest discover clients/python/tests -p test_once.py -k twenty

# Kill the leader every ten seconds while clients of other lock protocols are running.
surface-kills kills="30":
    OARLOCK_SURFACE_KILLS={{kills}} cargo test --release --locked --test it protocols::failover:: -- --include-ignored --nocapture

# Needs haproxy and terraform.
# Do `rounds` rolling restarts behind HAProxy. No Redis, Terraform, lockgate or Tracker client may fail.
surface-restarts rounds="30":
    cargo build --locked --bin oarlock
    OARLOCK_BIN=target/debug/oarlock tests/clients/restarts/run --rounds {{rounds}}

# Like `surface-kills`, with clients that disconnect after 0.4, 1 and 2 s. Finds orphaned locks.
hang-ups kills="30":
    OARLOCK_HANG_UPS={{kills}} cargo test --release --locked --test it api::disconnects:: -- --include-ignored --nocapture

# Kill leaders while redis-py clients are running.
redis-kills kills="30":
    cargo build --release --locked --bin oarlock
    OARLOCK_BIN=target/release/oarlock OARLOCK_REDIS_KILLS={{kills}} tests/clients/redis.sh kills-8.2.1

# Run the long form of the cluster simulation, with one cluster per seed and one thread per core.
sim seeds="1..1001" seconds="20":
    OARLOCK_SEEDS={{seeds}} OARLOCK_SIM_SECONDS={{seconds}} cargo test --profile=dist --locked --test sim seeds -- --nocapture

# Simulates copies of a node's data and disks that go back to an earlier state, with so many seeds.
images seeds="100":
    OARLOCK_IMAGES={{seeds}} cargo test --profile=dist --locked --test sim copied_disks -- --nocapture

# Enumerates all states of three nodes with two clones and one revert, up to so many commits and restarts.
model commits="2" restarts="1":
    OARLOCK_MODEL={{commits}},{{restarts}} cargo test --release --locked -p oarlock-raft admission::model -- --nocapture

# Check that the tests catch the injected bugs: all of them, the first N, or the named ones.
bugs *names:
    tests/bugs/run {{names}}

# Run mutation testing on the lock state machine, whose own tests must catch every mutant.
mutants *arguments:
    cargo mutants -p oarlock-core {{arguments}}

# Test the export of traces from real nodes to a collector.
otel:
    cargo test --locked --features otel --test it traces::

# The scenario has restarts, full disks, a dead host and a loss of quorum. It checks that errors are
# logged only during faults, that each event is logged once, and that each alert fires under its
# condition. Needs root, and promtool from the prometheus package.
# Run a cluster through a year of operational incidents in `minutes` minutes.
year minutes="60":
    OARLOCK_YEAR_MINUTES={{minutes}} cargo test --locked --test it simulated_year -- --include-ignored --nocapture
