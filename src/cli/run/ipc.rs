//! The protocol between `oarlock run` and its watchdog process.
//!
//! Each message is one line of JSON on a Unix socket, which the watchdog receives as its stdin. The
//! first message passes the real stdin as a file descriptor, for the command to inherit.
//!
//! Deadlines are absolute times since boot, so that a delay in reading them does not extend them.

use std::ffi::OsString;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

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

use crate::cli::run::process_tree::WATCHDOG_NAME;
use crate::cli::run::state_machine::RunState;

/// The first message to the watchdog. All later ones are events for its state machine.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Start {
    pub(super) command: Vec<OsString>,
    /// Added to the inherited environment.
    pub(super) variables: Vec<(OsString, OsString)>,
    pub(super) state: RunState,
}

/// A message from the watchdog to `oarlock run`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum WatchdogReport {
    /// The command has started with this process id.
    Started(i32),
    /// The command could not be started. Contains the exit code and the error message.
    NotStarted(u8, String),
    /// The state after an event.
    State(RunState),
    /// The command's process group has received this signal, probably from the terminal.
    Signalled(i32),
    /// The terminal has suspended the command's process group.
    Suspended,
}

/// One end of the socket between `oarlock run` and the watchdog.
pub(super) struct IpcChannel {
    lines: Lines<BufReader<OwnedReadHalf>>,
    writer: OwnedWriteHalf,
}

impl IpcChannel {
    fn new(socket: UnixStream) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        let (reader, writer) = tokio::net::UnixStream::from_std(socket)?.into_split();
        Ok(Self { lines: BufReader::new(reader).lines(), writer })
    }

    /// Sends a message. Errors are ignored, because [`IpcChannel::next`] detects a closed socket.
    pub(super) async fn send(&mut self, message: &impl Serialize) {
        let _ = self.writer.write_all(format!("{}\n", json!(message)).as_bytes()).await;
    }

    /// Receives the next message. Returns `None` if the other process has exited. An unreadable
    /// message is treated in the same way.
    pub(super) async fn next<T: DeserializeOwned>(&mut self) -> Option<T> {
        let Ok(Some(line)) = self.lines.next_line().await else { return None };
        serde_json::from_str(&line).ok()
    }
}

/// The handle through which `oarlock run` controls its watchdog process.
pub(super) struct WatchdogProcess {
    channel: IpcChannel,
    /// The process id of the watchdog, which is also the process group id of the command.
    pub(super) pid: Pid,
}

impl WatchdogProcess {
    /// Spawns the watchdog in a new process group.
    pub(super) fn start() -> io::Result<Self> {
        // The socket takes the place of the watchdog's stdin, so the real stdin is sent over it.
        let (own_end, watchdog_end) = UnixStream::pair()?;
        send_descriptor(&own_end, io::stdin())?;

        let mut command = Command::new(std::env::current_exe()?);
        command.arg("run-guard").process_group(0).stdin(Stdio::from(OwnedFd::from(watchdog_end)));
        command.arg0(WATCHDOG_NAME);
        let pid = Pid::from_child(&command.spawn()?);
        Ok(Self { channel: IpcChannel::new(own_end)?, pid })
    }

    pub(super) async fn send(&mut self, message: &impl Serialize) {
        self.channel.send(message).await;
        // The watchdog may have been suspended together with the command.
        let _ = kill_process(self.pid, Signal::CONT);
    }

    /// Receives the next report. Returns `None` if the watchdog has exited.
    pub(super) async fn next(&mut self) -> Option<WatchdogReport> {
        self.channel.next().await
    }
}

/// Called in the watchdog. Returns the channel to `oarlock run` and the stdin for the command.
pub(super) fn connect_to_supervisor() -> io::Result<(IpcChannel, OwnedFd)> {
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let command_stdin = receive_descriptor(&socket)?;
    Ok((IpcChannel::new(socket)?, command_stdin))
}

/// Sends a file descriptor over the socket with `SCM_RIGHTS`.
fn send_descriptor(socket: &UnixStream, file: impl AsFd) -> io::Result<()> {
    let descriptors = [file.as_fd()];
    let mut buffer = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = SendAncillaryBuffer::new(&mut buffer);
    ancillary.push(SendAncillaryMessage::ScmRights(&descriptors));

    // A stream socket carries ancillary data only together with at least one byte.
    sendmsg(socket, &[IoSlice::new(b"\n")], &mut ancillary, SendFlags::empty())?;
    Ok(())
}

/// Receives the file descriptor of [`send_descriptor`], and discards the byte that came with it.
fn receive_descriptor(socket: &UnixStream) -> io::Result<OwnedFd> {
    let mut buffer = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut buffer);
    recvmsg(socket, &mut [IoSliceMut::new(&mut [0])], &mut ancillary, RecvFlags::empty())?;

    for message in ancillary.drain() {
        if let RecvAncillaryMessage::ScmRights(mut descriptors) = message
            && let Some(descriptor) = descriptors.next()
        {
            // The command gets a copy as its stdin, and must not inherit this one as well.
            fcntl_setfd(&descriptor, FdFlags::CLOEXEC)?;
            return Ok(descriptor);
        }
    }
    Err(io::ErrorKind::InvalidData.into())
}
