//! Reads CPU time and memory of processes, and finds the processes of the nodes.

use oarlock_platform::platform;
use tokio::net::TcpStream;

/// Process name of a node. It is checked because another process, such as a proxy, may listen at a
/// node's address.
const PROGRAM: &str = "oarlock";

/// Total CPU time and resident memory of one or more processes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ProcessSample {
    pub(crate) cpu_s: f64,
    pub(crate) memory_bytes: u64,
}

/// Sums the usage of these processes. Returns `None` if `pids` is empty or a process has exited.
pub(crate) fn sample(pids: &[u32]) -> Option<ProcessSample> {
    if pids.is_empty() {
        return None;
    }

    let mut total = ProcessSample { cpu_s: 0.0, memory_bytes: 0 };
    for pid in pids {
        let process = sample_process(Some(*pid))?;
        total.cpu_s += process.cpu_s;
        total.memory_bytes += process.memory_bytes;
    }
    Some(total)
}

/// Samples the load generator itself.
pub(crate) fn sample_self() -> Option<ProcessSample> {
    sample_process(None)
}

fn sample_process(pid: Option<u32>) -> Option<ProcessSample> {
    let usage = platform().usage(pid)?;
    Some(ProcessSample { cpu_s: usage.cpu_time.as_secs_f64(), memory_bytes: usage.resident_bytes })
}

/// Finds the process ids of the nodes that listen at these addresses. Returns `None` unless all
/// nodes run on this host and the current user may inspect them.
pub async fn of_nodes(addresses: &[String]) -> Option<Vec<u32>> {
    let mut pids = Vec::new();
    for address in addresses {
        // A node is taken to run on this host if both ends of a connection have the same address.
        let stream = TcpStream::connect(address).await.ok()?;
        let local_address = stream.local_addr().ok()?;
        let node_address = stream.peer_addr().ok()?;
        if local_address.ip() != node_address.ip() {
            return None;
        }

        pids.push(platform().listening_process(node_address, PROGRAM)?);
    }
    Some(pids)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn listener_with_other_process_name_is_not_a_node() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
        let address = listener.local_addr().expect("the socket is bound").to_string();
        assert_eq!(of_nodes(&[address]).await, None, "the test does not pass for a node");
        assert!(sample(&[std::process::id()]).is_some_and(|usage| usage.memory_bytes > 0));
        assert!(sample(&[]).is_none());
    }
}
