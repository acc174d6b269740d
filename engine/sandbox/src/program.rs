//! A program that a child will run. Everything about it is prepared before the child starts.

use std::ffi::{CString, OsStr, OsString, c_char};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::sync::Arc;

use rustix::io::FdFlags;
use rustix::process::Signal;

use crate::calls;
use crate::enter::{Failure, Stage};

/// A program, its arguments and environment, and its descriptors.
pub(crate) struct Program {
    pub(crate) path: CString,
    arguments: Vec<CString>,
    environment: Vec<CString>,
    /// Standard input, output and error.
    streams: [OwnedFd; 3],
    /// Further descriptors that stay open in the program.
    inherited: Vec<Arc<OwnedFd>>,
}

/// The pipes from which a program's standard output and error can be read.
pub(crate) type OutputPipes = [OwnedFd; 2];

impl Program {
    /// Prepares to run the file at `path`. The program gets the first argument as its own name.
    pub(crate) fn new(
        path: &OsStr,
        arguments: &[&OsStr],
        environment: impl IntoIterator<Item = (OsString, OsString)>,
        inherited: Vec<Arc<OwnedFd>>,
    ) -> io::Result<(Self, OutputPipes)> {
        let c_string = |text: &OsStr| CString::new(text.as_bytes());
        let variable = |(name, value): (OsString, OsString)| {
            CString::new([&name.into_vec()[..], b"=", value.as_bytes()].concat())
        };

        let (output_reader, output_writer) = io::pipe()?;
        let (errors_reader, errors_writer) = io::pipe()?;
        let program = Self {
            path: c_string(path)?,
            arguments: arguments.iter().copied().map(c_string).collect::<Result<_, _>>()?,
            environment: environment.into_iter().map(variable).collect::<Result<_, _>>()?,
            streams: [File::open("/dev/null")?.into(), output_writer.into(), errors_writer.into()],
            inherited,
        };
        Ok((program, [output_reader.into(), errors_reader.into()]))
    }

    /// The arguments and the environment as `execve` takes them: each list ends with a null pointer.
    pub(crate) fn pointers(&self) -> [Vec<*const c_char>; 2] {
        [&self.arguments, &self.environment].map(|texts| {
            let pointers = texts.iter().map(|text| text.as_ptr());
            pointers.chain([std::ptr::null()]).collect()
        })
    }

    /// Gives this process the program's descriptors. The process becomes the leader of a new process group,
    /// and is killed when the thread that has started it ends.
    pub(crate) fn prepare_process(&self) -> Result<(), Failure> {
        let failure = Stage::Program.failure();
        for (number, stream) in (0..).zip(&self.streams) {
            calls::make_standard(stream.as_fd(), number).map_err(&failure)?;
        }
        for fd in &self.inherited {
            // Without flags, the descriptor stays open when the program starts.
            rustix::io::fcntl_setfd(fd, FdFlags::empty()).map_err(&failure)?;
        }
        rustix::process::setpgid(None, None).map_err(&failure)?;
        rustix::process::set_parent_process_death_signal(Some(Signal::KILL)).map_err(&failure)
    }
}
