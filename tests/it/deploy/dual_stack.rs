//! Tests that the listen address `[::]` works on hosts with and without IPv6.

use std::process::Command;

use crate::support::requires::{CURL, MACHINES, require};

/// Starts a node and `oarlock run --probe` on `[::]`, and connects to each port at each of `HOSTS`.
/// Prints the addresses that the node reports for its Redis clients.
const SCRIPT: &str = r#"
ip link set lo up
cat > node.toml <<END
data_dir = "data"
insecure_bind = true
api_address = "[::]:7400"
peer_address = "[::]:7401"
redis_address = "[::]:7402"
members = [{ id = 1, peer_address = "127.0.0.1:7401", api_address = "127.0.0.1:7400" }]
END
"$OARLOCK" serve --config node.toml >&2 &
until curl --silent --fail 127.0.0.1:7400/readyz >&2; do kill -0 $!; sleep 0.1; done
"$OARLOCK" run leader --endpoint 127.0.0.1:7400 --probe '[::]:7403' >&2 &
until (: <>/dev/tcp/${HOSTS%% *}/7403) 2>/dev/null; do kill -0 $!; sleep 0.1; done
for host in $HOSTS; do
    for port in 7400 7401 7403; do : <>/dev/tcp/$host/$port; done
    exec 3<>/dev/tcp/$host/7402
    printf 'CLIENT INFO\r\nQUIT\r\n' >&3
    cat <&3
done
"#;

/// A library that makes `socket` fail as it does on a kernel without IPv6.
const WITHOUT_IPV6: &str = r"
#include <errno.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>
int socket(int family, int type, int protocol) {
    if (family != AF_INET6) return syscall(SYS_socket, family, type, protocol);
    errno = EAFNOSUPPORT;
    return -1;
}";

/// Runs `setup` and then [`SCRIPT`] in a network namespace, and returns their output.
fn connect_from(hosts: &str, setup: &str) -> String {
    let directory = tempfile::tempdir().expect("a temp directory is created");
    let output = Command::new("timeout")
        .args(["--signal=KILL", "300", "unshare", "--net", "--pid", "--fork", "--kill-child"])
        .args(["--mount-proc", "bash", "-euc", &format!("{setup}{SCRIPT}")])
        .env_clear()
        .env("PATH", std::env::var_os("PATH").expect("PATH is set"))
        .envs([("OARLOCK", env!("CARGO_BIN_EXE_oarlock")), ("HOSTS", hosts)])
        .current_dir(&directory)
        .output()
        .expect("timeout starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
#[ignore = "needs root, ip, curl and IPv6"]
fn ipv6_wildcard_accepts_ipv4_despite_bindv6only() {
    require(&[MACHINES, CURL]);
    let clients = connect_from("127.0.0.1 ::1", "echo 1 > /proc/sys/net/ipv6/bindv6only");
    for field in [" addr=127.0.0.1:", " laddr=127.0.0.1:", " addr=[::1]:"] {
        assert!(clients.contains(field), "{field} is not in {clients}");
    }
}

#[test]
#[ignore = "needs root, ip and curl"]
fn ipv6_wildcard_falls_back_to_ipv4() {
    require(&[MACHINES, CURL]);
    let setup = format!(
        "cc -shared -fPIC -o ipv4.so -x c - <<< '{WITHOUT_IPV6}'; export LD_PRELOAD=$PWD/ipv4.so"
    );
    assert!(connect_from("127.0.0.1", &setup).contains(" addr=127.0.0.1:"));
}
