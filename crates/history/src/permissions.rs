//! What a developer may do with the names of a space (decision 0052).

/// What a request does with a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Reads its value or its history, by its exact name.
    Read,
    /// The same, for a name that was found by a prefix.
    List,
    /// Creates, changes or deletes it.
    Write,
}

/// The permissions of one login at one moment, by the rules of its own protocol.
pub trait Permissions: Send + Sync {
    /// Whether the protocol would allow an operation on a name.
    fn allows(&self, operation: Operation, name: &[u8]) -> bool;

    /// Returns the size of the largest value that the protocol accepts.
    fn value_bytes_max(&self) -> usize {
        usize::MAX
    }
}
