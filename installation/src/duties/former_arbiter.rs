//! The duty (control loop) that closes the bucket which a recovery has abandoned.
//!
//! `meridian recover` can choose a new home while the arbiter's bucket is unavailable. The bucket then still names the
//! former home. If that home is only cut off, it gets the home's lease (its time-limited right to serve) back a few seconds after
//! the bucket returns, and accepts writes that will be lost. So the new home tries to close the bucket every second, to get there
//! first.
//!
//! This is a duty of its own, because setting up the next arbiter can take a long time and must not delay these attempts.
//! `plan` decides, and `drive` does the I/O.

pub(super) mod drive;
mod plan;
