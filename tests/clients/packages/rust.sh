#!/usr/bin/env bash
# Installs the Rust client outside the checkout, from its built package and from a git URL, and runs
# the first example of its README. The git URL has only committed changes.
#
# The example has other dependency features than the workspace, so the first run compiles about 60
# crates into target/packages-rust. Needs OARLOCK_BIN.
set -euo pipefail

root=$(cd "$(dirname "$0")/../../.." && pwd)
OARLOCK_BIN=$(realpath "${OARLOCK_BIN:?set OARLOCK_BIN to the path of the oarlock binary}")
export OARLOCK_BIN
export CARGO_TARGET_DIR=$root/target/packages-rust CARGO_PROFILE_DEV_DEBUG=false CARGO_INCREMENTAL=0
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

version=$(sed -n 's/^version = "\(.*\)"/\1/p' "$root/Cargo.toml")
(cd "$root" && cargo package --quiet --locked --allow-dirty --no-verify --exclude-lockfile \
    -p oarlock-core -p oarlock-crypto -p oarlock-platform -p oarlock-text -p oarlock-client)
for name in core crypto platform text client; do
    tar -xzf "$CARGO_TARGET_DIR/package/oarlock-$name-$version.crate" -C "$work"
done
package=$work/oarlock-client-$version
for file in LICENSE-MIT LICENSE-APACHE fence/sqlite.sql fence/postgresql.sql; do
    [ -s "$package/$file" ] || { echo "the package lacks $file" >&2; exit 1; }
done

mkdir -p "$work/app/src/bin"
cd "$work/app"
awk '/^```rust/ { found = 1; next } found && /^```/ { exit } found' "$package/README.md" >src/bin/readme.rs
cat >src/bin/with_cluster.rs <<'RUST'
fn main() -> std::io::Result<()> {
    let cluster = oarlock_client::testing::TestCluster::start()?;
    let status = std::process::Command::new(std::env::current_exe()?.with_file_name("readme"))
        .env_clear()
        .env("OARLOCK_ENDPOINTS", cluster.options().endpoints.join(","))
        .status()?;
    assert!(status.success());
    Ok(())
}
RUST

# Builds and runs the example. $1 is the source of the dependency, and $2 is further manifest text.
run_example() {
    cat >Cargo.toml <<TOML
[package]
name = "app"
edition = "2024"

[dependencies]
oarlock-client = { $1 }
tokio = { version = "1", features = ["full"] }
${2:-}
TOML
    cp "$root/Cargo.lock" .
    cargo build --quiet
    "$CARGO_TARGET_DIR/debug/with_cluster" | grep 'working with fencing token'
}

run_example "path = \"$package\"" "[patch.crates-io]
oarlock-core = { path = \"$work/oarlock-core-$version\" }
oarlock-crypto = { path = \"$work/oarlock-crypto-$version\" }
oarlock-platform = { path = \"$work/oarlock-platform-$version\" }
oarlock-text = { path = \"$work/oarlock-text-$version\" }"
run_example "git = \"file://$root\", rev = \"$(git -C "$root" rev-parse HEAD)\""
