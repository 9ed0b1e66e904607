//! Reads CPU time and memory of processes from /proc, and finds the processes of the nodes.

use std::net::SocketAddr;
use std::path::PathBuf;

use tokio::net::TcpStream;

/// Clock ticks per second in /proc/<pid>/stat, the same on every Linux machine.
const TICKS_PER_S: f64 = 100.0;

/// Process name of a node. It is checked because another process, such as a proxy, may listen at a
/// node's address.
const PROGRAM: &str = "oarlock";

/// State of a listening socket in /proc/net/tcp.
const LISTEN_STATE: &str = "0A";

/// Total CPU time and resident memory of one or more processes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ProcessSample {
    pub(crate) cpu_s: f64,
    pub(crate) memory_bytes: u64,
}

/// Sums the usage of these processes. Returns `None` if `pids` is empty or a process has exited.
pub(crate) fn sample(pids: &[u32]) -> Option<ProcessSample> {
    let samples =
        pids.iter().map(|pid| sample_process(&pid.to_string())).collect::<Option<Vec<_>>>()?;
    let sum = |a: ProcessSample, b: ProcessSample| ProcessSample {
        cpu_s: a.cpu_s + b.cpu_s,
        memory_bytes: a.memory_bytes + b.memory_bytes,
    };
    samples.into_iter().reduce(sum)
}

/// Samples the load generator itself.
pub(crate) fn sample_self() -> Option<ProcessSample> {
    sample_process("self")
}

fn sample_process(pid: &str) -> Option<ProcessSample> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    Some(ProcessSample { cpu_s: cpu_s(&stat)?, memory_bytes: resident_bytes(&status)? })
}

fn cpu_s(stat: &str) -> Option<f64> {
    // The name may contain any character. The other fields follow its closing bracket.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let ticks = fields.get(11)?.parse::<f64>().ok()? + fields.get(12)?.parse::<f64>().ok()?;
    Some(ticks / TICKS_PER_S)
}

fn resident_bytes(status: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kib: u64 = line.trim().trim_end_matches(" kB").parse().ok()?;
    Some(kib * 1024)
}

/// Finds the process ids of the nodes that listen at these addresses. Returns `None` unless all
/// nodes run on this host and the current user may inspect them.
pub async fn of_nodes(addresses: &[String]) -> Option<Vec<u32>> {
    let mut pids = Vec::new();
    for address in addresses {
        let stream = TcpStream::connect(address).await.ok()?;
        let here = stream.local_addr().ok()?;
        let there = stream.peer_addr().ok()?;
        if here.ip() != there.ip() {
            return None;
        }
        pids.push(listener(there)?);
    }
    Some(pids)
}

/// The id of the node process that listens at an address.
fn listener(address: SocketAddr) -> Option<u32> {
    let path = if address.is_ipv4() { "/proc/net/tcp" } else { "/proc/net/tcp6" };
    let table = std::fs::read_to_string(path).ok()?;
    let link = |inode| PathBuf::from(format!("socket:[{inode}]"));
    let sockets: Vec<PathBuf> = listening_on(&table, address.port()).map(link).collect();
    let processes = std::fs::read_dir("/proc").ok()?.filter_map(Result::ok);
    let mut pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    pids.find(|pid| {
        let name = std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
        let Ok(files) = std::fs::read_dir(format!("/proc/{pid}/fd")) else { return false };
        let links = files.filter_map(|file| std::fs::read_link(file.ok()?.path()).ok());
        name.trim_end() == PROGRAM && links.into_iter().any(|link| sockets.contains(&link))
    })
}

/// Inodes of the sockets that listen on a port, at any address.
fn listening_on(table: &str, port: u16) -> impl Iterator<Item = &str> {
    let ending = format!(":{port:04X}");
    table.lines().skip(1).filter_map(move |line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let listens = fields.get(1)?.ends_with(&ending) && *fields.get(3)? == LISTEN_STATE;
        listens.then_some(*fields.get(9)?)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_stat_is_parsed_despite_brackets_in_process_name() {
        let stat = "7 (a ) b) S 1 1 1 0 -1 4194560 80 0 0 0 250 50 0 0 20 0 9";
        assert_eq!(cpu_s(stat), Some(3.0));
        assert_eq!(cpu_s("7 (short) S 1"), None);
        assert_eq!(resident_bytes("Name:\tx\nVmRSS:\t    2048 kB\n"), Some(2_097_152));
    }

    #[test]
    fn socket_table_lookup_matches_only_listeners() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n\
            0: 0100007F:1CE8 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 4711 1\n\
            1: 0100007F:1CE8 0100007F:C001 01 00000000:00000000 00:00000000 00000000     0        0 4712 1\n\
            2: 0100007F:1CE9 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 4713 1\n";
        assert_eq!(listening_on(table, 7_400).collect::<Vec<_>>(), ["4711"]);
        assert_eq!(listening_on(table, 1).count(), 0);
    }

    #[tokio::test]
    async fn listener_with_other_process_name_is_not_a_node() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address").to_string();
        assert_eq!(of_nodes(&[address]).await, None, "the test does not pass for a node");
        assert!(sample(&[std::process::id()]).is_some_and(|it| it.memory_bytes > 0));
        assert!(sample(&[]).is_none());
    }
}
