//! What `oarlock run` and its guard process send each other: a line of JSON each, through a socket that is the
//! standard input of the guard process. Its first message carries the standard input of the command.
//!
//! Deadlines are times since boot, so that a late reader does not lengthen them.

use std::ffi::OsString;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::io::{FdFlags, fcntl_setfd};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use rustix::process::{Pid, Signal, kill_process};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};

/// When a command has to end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Deadlines {
    /// SIGTERM.
    pub(super) stop_at: Duration,
    /// SIGKILL.
    pub(super) kill_at: Duration,
}

/// What the wrapper asks for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Order {
    /// Run a command, with variables beside those that both processes have.
    Start { command: Vec<OsString>, variables: Vec<(OsString, OsString)> },
    /// The lock was renewed.
    Renewed(Deadlines),
    /// End the command now, and kill it at this time. No renewal takes that back.
    End { kill_at: Duration },
    /// Pass the terminal back to the wrapper's group.
    ReturnTerminal,
    /// What the command has left running may run on.
    Done,
}

/// What the guard process says.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum GuardReport {
    /// Signals to the group do not end the guard process any more.
    Ready,
    /// The command runs as this process.
    Started(i32),
    /// With an exit code and the reason.
    NotStarted(u8, String),
    /// A signal stopped the command, and it can go on.
    Paused(i32),
    TerminalReturned,
    /// The command got SIGTERM.
    Stopping,
    /// The command has ended with this status, as the system has it.
    Ended(i32),
    /// Nothing that the command started is left.
    NoneLeft,
}

/// One end of the socket.
pub(super) struct Link {
    lines: Lines<BufReader<OwnedReadHalf>>,
    writer: OwnedWriteHalf,
}

impl Link {
    fn new(socket: UnixStream) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        let (reader, writer) = tokio::net::UnixStream::from_std(socket)?.into_split();
        Ok(Self { lines: BufReader::new(reader).lines(), writer })
    }

    /// Sends a message. A reader that is gone shows in [`Link::next`].
    pub(super) async fn send(&mut self, message: &impl Serialize) {
        let _ = self.writer.write_all(format!("{}\n", json!(message)).as_bytes()).await;
    }

    /// The next message, or `None` if the other process has ended.
    pub(super) async fn next<T: DeserializeOwned>(&mut self) -> Option<T> {
        let line = self.lines.next_line().await.ok()??;
        serde_json::from_str(&line).ok()
    }
}

/// The guard process, as `oarlock run` sees it.
pub(super) struct GuardProcess {
    link: Link,
    /// The process, and the process group of the command.
    pub(super) pid: Pid,
}

impl GuardProcess {
    /// Starts it in a process group of its own. It is ready after [`GuardReport::Ready`].
    pub(super) fn start() -> io::Result<Self> {
        let (ours, theirs) = UnixStream::pair()?;
        pass(&ours, io::stdin())?;
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("run-guard").process_group(0).stdin(Stdio::from(OwnedFd::from(theirs)));
        let pid = Pid::from_child(&command.spawn()?);
        Ok(Self { link: Link::new(ours)?, pid })
    }

    pub(super) async fn order(&mut self, order: Order) {
        self.link.send(&order).await;
        // It may have been stopped together with the command.
        let _ = kill_process(self.pid, Signal::CONT);
    }

    /// The next report, or `None` if the guard process has ended.
    pub(super) async fn next(&mut self) -> Option<GuardReport> {
        self.link.next().await
    }
}

/// The socket of the guard process, and the standard input of the command.
pub(super) fn to_wrapper() -> io::Result<(Link, OwnedFd)> {
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let input = receive(&socket)?;
    Ok((Link::new(socket)?, input))
}

/// Sends an open file to another process.
fn pass(socket: &UnixStream, file: impl AsFd) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let passed = [file.as_fd()];
    let mut files = SendAncillaryBuffer::new(&mut space);
    files.push(SendAncillaryMessage::ScmRights(&passed));
    sendmsg(socket, &[IoSlice::new(b"\n")], &mut files, SendFlags::empty())?;
    Ok(())
}

fn receive(socket: &UnixStream) -> io::Result<OwnedFd> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut files = RecvAncillaryBuffer::new(&mut space);
    recvmsg(socket, &mut [IoSliceMut::new(&mut [0])], &mut files, RecvFlags::empty())?;
    let mut received = files.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut files) => files.next(),
        _ => None,
    });
    let file = received.next().ok_or(io::ErrorKind::InvalidData)?;
    fcntl_setfd(&file, FdFlags::CLOEXEC)?;
    Ok(file)
}
