//! Keeps a write from leaving the process long after its [`send_by`](meridian_home::Call::send_by).
//!
//! A call passes several queues between the check of that deadline and the socket. If the process is frozen or the
//! machine is suspended meanwhile, it would send the write when it resumes, although the home may have moved. The socket therefore
//! notices a pause that spans the deadline, and fails instead of writing.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use meridian_runtime::ClockJumps;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Instant, Interval, MissedTickBehavior, interval},
};

/// How often the connection's task notes that it is running, until the last deadline has passed.
const TICK: Duration = Duration::from_millis(250);

/// A write reaches the socket at most this long after its `send_by`, or never. It exceeds two ticks, so a task
/// that keeps running is not taken for a paused one.
pub const SEND_DELAY_MAX: Duration = Duration::from_millis(750);

/// Knows the writes that were given to one connection.
#[derive(Default)]
pub(crate) struct PauseGuard(Mutex<Writes>);

#[derive(Default)]
struct Writes {
    /// The latest deadline.
    send_by: Option<Instant>,
    /// The connection's task, while it does not tick.
    idle_task: Option<Waker>,
}

impl PauseGuard {
    pub(crate) fn expect_write(&self, send_by: Instant) {
        let mut writes = self.0.lock();
        writes.send_by = Some(send_by).max(writes.send_by);
        if let Some(task) = writes.idle_task.take() {
            task.wake();
        }
    }

    /// Whether a deadline is still relevant after `last_run`. If not, the next write wakes the task.
    fn needs_ticks(&self, last_run: Instant, context: &Context<'_>) -> bool {
        let mut writes = self.0.lock();
        let is_needed = writes
            .send_by
            .is_some_and(|send_by| last_run < send_by + TICK);
        writes.idle_task = (!is_needed).then(|| context.waker().clone());
        is_needed
    }
}

pub(crate) struct GuardedSocket<S> {
    socket: S,
    guard: Arc<PauseGuard>,
    ticks: Interval,
    last_run: Instant,
}

impl<S> GuardedSocket<S> {
    pub(crate) fn new(socket: S) -> Self {
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            socket,
            guard: Arc::default(),
            ticks,
            last_run: Instant::now(),
        }
    }

    pub(crate) fn guard(&self) -> Arc<PauseGuard> {
        self.guard.clone()
    }

    /// Fails if the task has not run since shortly after the deadline, or since before it.
    fn check(&mut self) -> io::Result<()> {
        let now = Instant::now();
        if let Some(send_by) = self.guard.0.lock().send_by
            && self.last_run < send_by + TICK
            && (send_by + SEND_DELAY_MAX).duration_since(self.last_run)
                < now - self.last_run + ClockJumps::now().since(self.last_run)
        {
            return Err(io::Error::other(
                "this process was paused while it sent a write",
            ));
        }
        self.last_run = now;
        Ok(())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for GuardedSocket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // An HTTP/2 connection always waits for input, so this also runs on an idle one.
        while self.guard.needs_ticks(self.last_run, context)
            && self.ticks.poll_tick(context).is_ready()
        {
            self.check()?;
        }
        Pin::new(&mut self.socket).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for GuardedSocket<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check()?;
        Pin::new(&mut self.socket).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt, duplex},
        time::{advance, timeout},
    };

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn socket_fails_only_if_a_pause_spans_the_deadline_of_a_write() {
        let second = Duration::from_secs(1);
        for (has_write, is_paused) in [(false, true), (true, false), (true, true)] {
            let (socket, _peer) = duplex(64);
            let mut socket = GuardedSocket::new(socket);
            if has_write {
                socket.guard().expect_write(Instant::now() + second);
            }
            if is_paused {
                advance(second * 5).await;
            } else {
                timeout(second * 5, socket.read_u8()).await.unwrap_err();
            }
            assert_eq!(
                socket.write_all(b"x").await.is_err(),
                has_write && is_paused
            );
        }
    }
}
