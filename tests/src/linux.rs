//! The system calls of the harness that only Linux has. Elsewhere they fail, so that the workspace still compiles.

#[cfg(target_os = "linux")]
pub(crate) use supported::*;
#[cfg(not(target_os = "linux"))]
pub(crate) use unsupported::*;

#[cfg(target_os = "linux")]
mod supported {
    use std::{fs::File, io, os::fd::AsFd};

    use rustix::{
        process::setpriority_process,
        thread::{LinkNameSpaceType, gettid, move_into_link_name_space},
    };

    /// Moves this thread into the network namespace that `file` refers to.
    pub(crate) fn enter_network_namespace(file: &File) -> io::Result<()> {
        let kind = Some(LinkNameSpaceType::Network);
        Ok(move_into_link_name_space(file.as_fd(), kind)?)
    }

    /// Sets the nice value of this thread alone.
    pub(crate) fn set_thread_niceness(niceness: i32) -> io::Result<()> {
        Ok(setpriority_process(Some(gettid()), niceness)?)
    }
}

#[cfg(not(target_os = "linux"))]
mod unsupported {
    use std::{fs::File, io};

    pub(crate) fn enter_network_namespace(_: &File) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(crate) fn set_thread_niceness(_: i32) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
