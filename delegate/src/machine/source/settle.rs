//! From what is known to what is to be done: silence and standstill are judged by the tick alone, everything
//! else after each event.

use std::time::Duration;

use super::{
    Command, Commands, HUB_FAILURES_MAX, COMPLAINT_INTERVAL, Source, SourceChooser,
    ASSIGNMENT_TIMEOUT,
};

impl SourceChooser {
    pub(super) fn tick(&mut self, now: Duration, commands: &mut Commands) {
        self.stream.tick(now);
        self.check_hub(now, commands);
        self.check_delegate(now, commands);
    }

    /// If we stood still, nobody was silent meanwhile.
    pub(super) fn detect_pause(&mut self, now: Duration) {
        if let Some(paused) = self.pauses.observe(now) {
            let discount_pause = |at: &mut Duration| *at = at.saturating_add(paused).min(now);
            self.hub.discount_pause(discount_pause);
            self.delegate.discount_pause(discount_pause);
            self.stream.discount_pause(discount_pause);
        }
    }

    fn check_hub(&mut self, now: Duration, commands: &mut Commands) {
        if !self.hub.is_up() {
            return;
        }
        if *self.stream.source() == Source::Hub && self.stream.is_stalled(now) {
            self.hub.strike();
            self.stream.abandon(now);
        } else if self.stream.hub_request_timed_out(now) {
            self.hub.strike();
            self.stream.clear_pending(&Source::Hub);
        }
        if self.hub.is_silent(now)
            || self.hub.is_behind(now)
            || self.hub.strikes() >= HUB_FAILURES_MAX
        {
            commands.push(Command::DropHub);
            self.hub_ended(now, commands);
        }
    }

    fn check_delegate(&mut self, now: Duration, commands: &mut Commands) {
        // A former delegate whose stream is still in use.
        self.stream.check_timeout(now);
        let Some(name) = self.delegate.name().cloned() else {
            return;
        };
        let streams = *self.stream.source() == Source::Delegate(name.clone());
        let is_stalled = streams && self.stream.is_stalled(now);
        if is_stalled || self.delegate.is_late(now, streams) {
            self.bypass_delegate(now, &Source::Delegate(name), commands);
        } else if streams {
            self.complain_of_lag(now, commands);
            self.delegate.streams_steadily(self.stream.uptime(now));
        }
    }

    fn bypass_delegate(&mut self, now: Duration, source: &Source, commands: &mut Commands) {
        self.complain(commands);
        self.stream.ended(now, source);
        if !self.delegate.leave(now) {
            commands.push(Command::DropDelegate);
            // Any former delegate's stream goes with the links.
            self.stream.links_dropped(now);
        }
    }

    fn complain_of_lag(&mut self, now: Duration, commands: &mut Commands) {
        let is_due = self
            .last_complaint
            .is_none_or(|last| now.saturating_sub(last) >= COMPLAINT_INTERVAL);
        let lags = self.stream.lags(now) && !self.stream.is_delegate_busy(now);
        if is_due && lags && self.delegate.has_no_more_than(self.stream.position()) {
            self.last_complaint = Some(now);
            self.complain(commands);
        }
    }

    fn complain(&self, commands: &mut Commands) {
        if let (true, Some(current)) = (self.assigned_by_current_hub, &self.assignment) {
            commands.push(Command::Complain { term: current.term });
        }
    }

    /// Asks for what should be the source and is not, and drops links that have no use.
    pub(super) fn reconcile(&mut self, now: Duration, commands: &mut Commands) {
        if self.delegate.is_to_be_connected(now) {
            let assigned = self
                .assignment
                .as_ref()
                .and_then(|current| current.delegate.clone());
            let (name, address) = assigned.expect("who has a delegate was assigned it");
            self.delegate.connecting(now);
            commands.push(Command::ConnectDelegate(name, address));
        }
        let desired = self.desired(now);
        if desired != Source::None && self.stream.needs_request(&desired) {
            self.stream.requested(now, desired.clone());
            if desired == Source::Hub {
                self.hub.asked(now);
            }
            commands.push(Command::Subscribe(desired));
        }
        let is_in_use = matches!(self.stream.source(), Source::Delegate(_));
        if !is_in_use && self.delegate.is_of_no_use() {
            commands.push(Command::DropDelegate);
        }
    }

    /// Where the log should come from now; [`Source::None`]: leave it as it is.
    fn desired(&self, now: Duration) -> Source {
        let hub = if self.hub.may_be_asked(now) {
            Source::Hub
        } else {
            Source::None
        };
        let Some(assignment) = &self.assignment else {
            return if self.hub.up_for(now) >= ASSIGNMENT_TIMEOUT {
                hub
            } else {
                Source::None
            };
        };
        if assignment
            .delegate_name()
            .is_none_or(|name| *name == self.me)
        {
            return hub;
        }
        match self.delegate.ready(now) {
            Some(name) => Source::Delegate(name.clone()),
            None if self.delegate.is_left() || self.stream.is_overdue(now) => hub,
            None => Source::None,
        }
    }
}
