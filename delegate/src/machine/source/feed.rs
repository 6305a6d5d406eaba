//! The stream in use: whose it is, when it last gave a sign, and whether it brings what the hub has.

use std::time::Duration;

use meridian_keyspace::Revision;

use super::{SUBSCRIBE_TIMEOUT, DELEGATE_TIMEOUT, HUB_STALL_TIMEOUT, LAG_TIMEOUT, STALL_TIMEOUT, Source};
use crate::{NodeName, machine::head::HeadHistory};

#[derive(Debug)]
pub(super) struct Stream {
    /// Whose stream stands.
    source: Source,
    /// Since when.
    started: Duration,
    /// The newest subscription without an answer yet.
    pending: Option<(Source, Duration)>,
    /// When its source last gave a sign of life.
    last_contact: Duration,
    /// When the log last came nearer.
    last_progress: Duration,
    /// When the delegate last said that it receives what comes next.
    delegate_busy_at: Option<Duration>,
    /// Since when there is none.
    missing_since: Option<Duration>,
    position: Revision,
    /// What the hub told of its newest revision.
    head: HeadHistory,
}

impl Stream {
    pub(super) fn new(position: Revision) -> Self {
        Self {
            source: Source::None,
            started: Duration::ZERO,
            pending: None,
            last_contact: Duration::ZERO,
            last_progress: Duration::ZERO,
            delegate_busy_at: None,
            missing_since: None,
            position,
            head: HeadHistory::new(LAG_TIMEOUT),
        }
    }

    pub(super) fn source(&self) -> &Source {
        &self.source
    }

    pub(super) fn position(&self) -> Revision {
        self.position
    }

    pub(super) fn uptime(&self, now: Duration) -> Duration {
        now.saturating_sub(self.started)
    }

    pub(super) fn opened(&mut self, now: Duration, source: Source) {
        self.clear_pending(&source);
        self.source = source;
        self.started = now;
        self.last_contact = now;
        self.last_progress = now;
        self.missing_since = None;
    }

    /// The stream, or the attempt, of this source ended; how long it stood if it was the one in use.
    pub(super) fn ended(&mut self, now: Duration, source: &Source) -> Option<Duration> {
        self.clear_pending(source);
        if self.source != *source {
            return None;
        }
        self.source = Source::None;
        self.missing_since.get_or_insert(now);
        Some(self.uptime(now))
    }

    pub(super) fn hub_ended(&mut self, now: Duration) {
        self.ended(now, &Source::Hub);
        self.head.reset();
    }

    /// Every link to a delegate was dropped.
    pub(super) fn links_dropped(&mut self, now: Duration) {
        if matches!(self.source, Source::Delegate(_)) {
            self.ended(now, &self.source.clone());
        }
    }

    pub(super) fn needs_request(&self, wanted: &Source) -> bool {
        let is_pending = self
            .pending
            .as_ref()
            .is_some_and(|(requested, _)| requested == wanted);
        self.source != *wanted && !is_pending
    }

    pub(super) fn requested(&mut self, now: Duration, source: Source) {
        self.pending = Some((source, now));
    }

    pub(super) fn clear_pending(&mut self, source: &Source) {
        if self
            .pending
            .as_ref()
            .is_some_and(|(requested, _)| requested == source)
        {
            self.pending = None;
        }
    }

    pub(super) fn hub_request_timed_out(&self, now: Duration) -> bool {
        matches!(&self.pending, Some((Source::Hub, at)) if now.saturating_sub(*at) >= SUBSCRIBE_TIMEOUT)
    }

    /// The stream in use is as good as none: its source may be asked for another.
    pub(super) fn abandon(&mut self, now: Duration) {
        self.ended(now, &self.source.clone());
        self.last_progress = now;
    }

    pub(super) fn expect_stream(&mut self, now: Duration) {
        if self.source == Source::None {
            self.missing_since.get_or_insert(now);
        }
    }

    pub(super) fn is_overdue(&self, now: Duration) -> bool {
        self.missing_since
            .is_some_and(|since| now.saturating_sub(since) >= DELEGATE_TIMEOUT)
    }

    pub(super) fn delegate_heartbeat(&mut self, now: Duration, name: &NodeName) {
        if matches!(&self.source, Source::Delegate(in_use) if in_use == name) {
            self.last_contact = now;
        }
    }

    /// A delegate's stream without a sign of life is none, since when it last gave one.
    pub(super) fn check_timeout(&mut self, now: Duration) {
        let is_silent = now.saturating_sub(self.last_contact) >= DELEGATE_TIMEOUT;
        if is_silent && matches!(self.source, Source::Delegate(_)) {
            self.source = Source::None;
            self.missing_since = Some(self.last_contact);
        }
    }

    pub(super) fn received(&mut self, now: Duration) {
        self.last_contact = now;
        self.last_progress = now;
    }

    /// The assigned delegate receives what we wait for, though we do not yet.
    pub(super) fn note_delegate_busy(&mut self, now: Duration) {
        self.last_progress = now;
        self.delegate_busy_at = Some(now);
        if let Some(missing_since) = &mut self.missing_since {
            *missing_since = now;
        }
    }

    /// Whether the delegate itself waits for one huge revision.
    pub(super) fn is_delegate_busy(&self, now: Duration) -> bool {
        self.delegate_busy_at
            .is_some_and(|at| now.saturating_sub(at) < STALL_TIMEOUT)
    }

    pub(super) fn advanced(&mut self, revision: Revision) {
        self.position = self.position.max(revision);
    }

    pub(super) fn head_told(&mut self, now: Duration, head: Revision) {
        self.head.record(now, head);
    }

    pub(super) fn tick(&mut self, now: Duration) {
        self.head.tick(now);
    }

    /// Whether a head that was told [`LAG_TIMEOUT`] ago is not reached.
    pub(super) fn lags(&self, now: Duration) -> bool {
        self.head.delayed(now).is_some_and(|head| self.position < head)
    }

    pub(super) fn is_stalled(&self, now: Duration) -> bool {
        let timeout = match self.source {
            Source::Hub => HUB_STALL_TIMEOUT,
            Source::Delegate(_) | Source::None => STALL_TIMEOUT,
        };
        self.lags(now) && now.saturating_sub(self.last_progress) >= timeout
    }

    pub(super) fn discount_pause(&mut self, discount_pause: impl Fn(&mut Duration)) {
        discount_pause(&mut self.last_contact);
        discount_pause(&mut self.last_progress);
        self.missing_since.as_mut().map(&discount_pause);
        self.head.discount_pause();
        if let Some((_, at)) = &mut self.pending {
            discount_pause(at);
        }
    }
}
