//! Starts the workers of the in-memory engine: as threads of this process, or as processes of their own.

use std::io;
use std::os::fd::OwnedFd;
use std::process::{Child, Command};
use std::thread::JoinHandle;

use crate::engine::EngineSide;

/// Starts workers.
pub trait Launch {
    /// Starts a worker that uses this channel.
    fn launch(&mut self, side: &EngineSide) -> io::Result<Box<dyn RunningWorker>>;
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
        Ok(Box::new(std::thread::Builder::new().spawn(move || serve(memory, doorbell))?))
    }
}

impl RunningWorker for JoinHandle<()> {
    fn is_alive(&mut self) -> bool {
        !self.is_finished()
    }
}

/// Starts a process with the command that the function returns.
pub struct ProcessLaunch<F>(pub F);

impl<F: FnMut() -> Command> Launch for ProcessLaunch<F> {
    fn launch(&mut self, side: &EngineSide) -> io::Result<Box<dyn RunningWorker>> {
        let mut command = self.0();
        side.pass_to_child(&mut command);
        Ok(Box::new(Process(command.spawn()?)))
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
