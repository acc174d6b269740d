//! Starts the workers of the in-memory engine: as threads of this process, or as processes of their own.

use std::io::{self, Read as _};
use std::os::fd::OwnedFd;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::thread::JoinHandle;

use super::ATTEMPT_TIMEOUT;
use crate::engine::EngineSide;
use crate::manifest::PRINTED_MAX_BYTES;
use crate::{DESCRIBE_ENV, thread_bytes};

/// Starts workers.
pub trait Launch {
    /// Starts a worker that uses this channel.
    fn launch(&mut self, side: &EngineSide) -> io::Result<Box<dyn RunningWorker>>;

    /// The manifest of the workers' program. The engine asks for it once. Without a manifest, it refuses
    /// nothing that depends on a declaration.
    fn manifest(&mut self) -> io::Result<Option<String>> {
        Ok(None)
    }
}

/// A worker that was started. Dropping this object kills a process; a thread ends by itself.
pub trait RunningWorker {
    /// Whether the worker is still running.
    fn is_alive(&mut self) -> bool;
}

/// Runs a function on a thread, with the two descriptors of the channel.
pub struct ThreadLaunch<F>(pub F);

impl<F> Launch for ThreadLaunch<F>
where
    F: Fn(OwnedFd, OwnedFd) + Clone + Send + 'static,
{
    fn launch(&mut self, side: &EngineSide) -> io::Result<Box<dyn RunningWorker>> {
        let [memory, doorbell] = side.spawn_fds();
        let (memory, doorbell) = (memory.try_clone_to_owned()?, doorbell.try_clone_to_owned()?);
        let serve = self.0.clone();
        let thread = std::thread::Builder::new().stack_size(thread_bytes());
        Ok(Box::new(thread.spawn(move || serve(memory, doorbell))?))
    }
}

impl RunningWorker for JoinHandle<()> {
    fn is_alive(&mut self) -> bool {
        !self.is_finished()
    }
}

/// Starts a process with the command that the function returns. The first process only prints its manifest,
/// as it does for a cluster.
pub struct ProcessLaunch<F>(pub F);

impl<F: FnMut() -> Command> Launch for ProcessLaunch<F> {
    fn launch(&mut self, side: &EngineSide) -> io::Result<Box<dyn RunningWorker>> {
        let mut command = self.0();
        side.pass_to_child(&mut command);
        Ok(Box::new(Process(command.spawn()?)))
    }

    fn manifest(&mut self) -> io::Result<Option<String>> {
        let mut command = self.0();
        command.env(DESCRIBE_ENV, "1").stdin(Stdio::null()).stdout(Stdio::piped());
        let mut process = Process(command.spawn()?);
        let mut output = process.0.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;

        let (sender, printed) = mpsc::channel();
        std::thread::Builder::new().spawn(move || {
            let mut bytes = Vec::new();
            let read = output.by_ref().take(PRINTED_MAX_BYTES as u64).read_to_end(&mut bytes);
            // The engine may have given up.
            drop(sender.send(read.map(|_| bytes)));
        })?;
        let printed = printed.recv_timeout(ATTEMPT_TIMEOUT).map_err(|_| {
            let why = format!("the program does not end if {DESCRIBE_ENV}=1");
            io::Error::new(io::ErrorKind::TimedOut, why)
        })??;
        Ok(Some(String::from_utf8_lossy(&printed).into_owned()))
    }
}

struct Process(Child);

impl RunningWorker for Process {
    fn is_alive(&mut self) -> bool {
        matches!(self.0.try_wait(), Ok(None))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The process may have ended by itself.
        _ = self.0.kill();
        _ = self.0.wait();
    }
}
