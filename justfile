# Shortcuts for developers. They are optional: `.ci/run` and the README spell out their commands.
# `just --list` shows the last comment line of each recipe, so that line is its summary.

set positional-arguments

# Run a local three-node cluster until interrupted.
dev *arguments:
    cargo run --locked -- dev "$@"

# Run the first tier of the tests. `just test -- --ignored` runs the second.
test *arguments:
    cargo test --workspace --locked "$@"

# Run the checks of a pull request, all checks with `--full`, or the named steps. No file is modified.
verify *steps:
    .ci/run "$@"

# Format the code and apply clippy's automatic fixes.
fix:
    cargo fmt --all
    cargo clippy --fix --allow-dirty --allow-staged --workspace --all-targets --locked

# Regenerate the API's example responses, the OpenAPI document, and the generated pages of the manual.
references:
    OARLOCK_WRITE_DOCS=1 cargo test --workspace --locked --test it -- --include-ignored api_examples limits_reference
    OARLOCK_WRITE_DOCS=1 OARLOCK_WRITE_OPENAPI=1 cargo test --workspace --locked --lib -- reference committed_openapi
    docs/site/endpoints

# Needs mdbook.
# Build the manual as a website with search, in target/site.
site:
    docs/site/build.py target/site

# Needs chromium and pngquant.
# Update the screenshots in docs/images from the web UI of a real cluster.
pictures folder="target/pictures":
    cargo build --locked --bin oarlock
    PYTHONDONTWRITEBYTECODE=1 python3 tests/clients/page/pictures.py target/debug/oarlock "$1"

# Run the long form of a test, as in `just long sim 1..1001`. Without a name, list them.
long *arguments:
    tests/long "$@"

# Only `run` needs the feature `proof`, and root. The other commands measure an ordinary binary.
# Inject faults into real processes, as in `just jepsen run --rounds 300`. `just jepsen help` lists the commands.
jepsen command *arguments:
    cargo build --profile dist --locked --bin oarlock --bin oarlock-jepsen {{ if command == "run" { "--features proof" } else { "" } }}
    target/dist/oarlock-jepsen "$@"

# Do a rolling upgrade from an earlier release under load, including the rollback of one node.
upgrade from="0d52703" clients="32":
    cargo build --release --locked --bin oarlock --bin oarlock-jepsen
    released=$(tests/compat/released/build {{from}}) && target/release/oarlock-jepsen rolling --restarts 3 --clients {{clients}} --lenient --from "$released"

# Check that the tests catch the injected bugs: all of them, the first N, or the named ones.
bugs *arguments:
    tests/bugs/run "$@"

# Run mutation testing on the lock state machine, whose own tests must catch every mutant.
mutants *arguments:
    cargo mutants -p oarlock-core "$@"

# Run the end-to-end benchmark with the optimized build.
bench *arguments:
    cargo run --profile dist --locked -- bench "$@"

# Needs valgrind. `--save` writes a new baseline.
# Count the instructions, allocations and system calls of an acquire and release, at the client and each node.
bench-counts *arguments:
    tests/perf/counts/run "$@"

# `--counts` counts instructions per operation with valgrind, and fails above 1.05 times the baseline.
# `--steps` measures the slowest command or query with ten million leases, which need 8 GiB of memory, and
# fails above 5 ms. src/lock/benches/core/main.rs lists the other arguments.
# Check the lock state machine for performance regressions.
bench-core *arguments:
    cargo bench --locked -p oarlock-core --bench core -- {{ if arguments == "" { "--counts" } else { arguments } }}
    {{ if arguments == "" { "cargo bench --locked -p oarlock-core --bench core -- --steps" } else { "" } }}

# Needs root, Docker, lintian, debootstrap and llvm-profdata.
# Build the release artifacts in target/download, and test them in clean containers.
package:
    rm -rf target/download
    cluster/package/release target/download
    tests/deploy/package/run target/download

# Needs root.
# Install the committed HEAD with `cargo install --git`, and run the tour with it.
cargo-install:
    tests/deploy/package/cargo-install
