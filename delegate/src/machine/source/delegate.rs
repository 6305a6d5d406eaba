//! What a node knows of the assigned delegate, another node, and of the link to it.

use std::time::Duration;

use meridian_keyspace::Revision;

use super::{DELEGATE_TIMEOUT, BACKOFF_RESET_UPTIME, MAX_BACKOFF, MIN_BACKOFF, RETRY_DELAY, STABLE_UPTIME};
use crate::NodeName;

#[derive(Debug, Default)]
pub(super) struct Delegate {
    assigned: Option<Assigned>,
    /// Whether a link may stand that no assignment needs any more.
    is_linked: bool,
}

#[derive(Debug)]
struct Assigned {
    name: NodeName,
    link: Link,
    /// Since when its stream is missed: from the first attempt on, or from when it broke.
    missed: Duration,
    last_contact: Duration,
    /// Not to be asked before.
    pause_until: Duration,
    /// How long it is to be left alone when it is left the next time.
    rest: Duration,
    position: Revision,
    received: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Link {
    Connecting,
    Up,
    /// Broke; made anew then.
    Broken {
        until: Duration,
    },
    /// Left for the hub; tried again then. The link is kept if it works: it is the stream that does not.
    Left {
        until: Duration,
        is_up: bool,
    },
}

impl Delegate {
    /// A (newer) assignment names it; whether it is to be connected at once.
    pub(super) fn assigned(&mut self, now: Duration, name: &NodeName) -> bool {
        self.is_linked = true;
        if let Some(assigned) = self.of_name(name) {
            assigned.rest = MIN_BACKOFF;
            match assigned.link {
                Link::Connecting | Link::Up => return false,
                // Its time has come: what follows tries it again.
                Link::Left { is_up: true, .. } => {
                    assigned.link = Link::Left {
                        until: now,
                        is_up: true,
                    };
                    return false;
                }
                Link::Broken { .. } | Link::Left { is_up: false, .. } => {}
            }
        }
        self.assigned = Some(Assigned {
            name: name.clone(),
            link: Link::Connecting,
            missed: now,
            last_contact: now,
            pause_until: now,
            rest: MIN_BACKOFF,
            position: Revision::ZERO,
            received: 0,
        });
        true
    }

    pub(super) fn unassigned(&mut self) {
        self.assigned = None;
    }

    pub(super) fn name(&self) -> Option<&NodeName> {
        self.assigned.as_ref().map(|assigned| &assigned.name)
    }

    pub(super) fn came_up(&mut self, now: Duration, name: &NodeName) {
        if let Some(assigned) = self.of_name(name)
            && assigned.link == Link::Connecting
        {
            assigned.link = Link::Up;
            assigned.last_contact = now;
        }
    }

    pub(super) fn link_ended(&mut self, now: Duration, name: &NodeName, uptime: Option<Duration>) {
        self.stream_ended(now, name, uptime);
        if let Some(assigned) = self.of_name(name)
            && matches!(assigned.link, Link::Connecting | Link::Up)
        {
            let until = now.saturating_add(RETRY_DELAY);
            assigned.link = Link::Broken { until };
        } else if let Some(assigned) = self.of_name(name)
            && let Link::Left { is_up, .. } = &mut assigned.link
        {
            *is_up = false;
        }
    }

    /// Its stream ended; `stood`: how long it stood, if it did.
    pub(super) fn stream_ended(&mut self, now: Duration, name: &NodeName, uptime: Option<Duration>) {
        if let Some(assigned) = self.of_name(name) {
            if uptime.is_some_and(|uptime| uptime >= STABLE_UPTIME) {
                assigned.missed = now;
            }
            assigned.pause_until = now.saturating_add(RETRY_DELAY);
        }
    }

    pub(super) fn refused(&mut self, now: Duration, name: &NodeName) {
        if let Some(assigned) = self.of_name(name) {
            assigned.last_contact = now;
            assigned.pause_until = now.saturating_add(RETRY_DELAY);
        }
    }

    pub(super) fn last_contact(&mut self, now: Duration, name: &NodeName) {
        if let Some(assigned) = self.of_name(name) {
            assigned.last_contact = now;
        }
    }

    /// Takes what its heartbeat says; whether since the last one it received bytes, but no whole batch.
    pub(super) fn counted(&mut self, name: &NodeName, position: Revision, received: u64) -> bool {
        let Some(assigned) = self.of_name(name) else {
            return false;
        };
        let before = std::mem::replace(&mut assigned.received, received);
        let uptime = std::mem::replace(&mut assigned.position, position);
        received > before && position == uptime
    }

    /// It cannot serve us yet, for a good reason.
    pub(super) fn is_busy(&mut self, now: Duration, name: &NodeName) {
        if let Some(assigned) = self.of_name(name) {
            assigned.missed = now;
        }
    }

    pub(super) fn has_no_more_than(&self, position: Revision) -> bool {
        self.assigned
            .as_ref()
            .is_some_and(|assigned| assigned.position <= position)
    }

    /// Whether it is silent, or its stream is missed for too long.
    pub(super) fn is_late(&self, now: Duration, streams: bool) -> bool {
        let Some(assigned) = &self.assigned else {
            return false;
        };
        let is_late = |since: Duration| now.saturating_sub(since) >= DELEGATE_TIMEOUT;
        match assigned.link {
            Link::Connecting | Link::Broken { .. } => is_late(assigned.missed),
            Link::Up => is_late(assigned.last_contact) || (!streams && is_late(assigned.missed)),
            Link::Left { .. } => false,
        }
    }

    /// Leaves it alone for a while, longer each time; whether its link works and is kept.
    pub(super) fn leave(&mut self, now: Duration) -> bool {
        self.is_linked = false;
        if let Some(assigned) = &mut self.assigned {
            let is_silent = now.saturating_sub(assigned.last_contact) >= DELEGATE_TIMEOUT;
            self.is_linked = assigned.link == Link::Up && !is_silent;
            assigned.link = Link::Left {
                until: now.saturating_add(assigned.rest),
                is_up: self.is_linked,
            };
            assigned.rest = (assigned.rest * 2).min(MAX_BACKOFF);
        }
        self.is_linked
    }

    pub(super) fn is_left(&self) -> bool {
        let link = self.assigned.as_ref().map(|assigned| assigned.link);
        matches!(link, Some(Link::Left { .. }))
    }

    pub(super) fn retry_now(&mut self, now: Duration) {
        if let Some(assigned) = &mut self.assigned
            && let Link::Left { until, .. } = &mut assigned.link
        {
            *until = now;
        }
    }

    /// Tries it again if its time has come; whether a link is to be made for that.
    pub(super) fn is_to_be_connected(&mut self, now: Duration) -> bool {
        let Some(assigned) = &mut self.assigned else {
            return false;
        };
        match assigned.link {
            Link::Left { until, is_up: true } if now >= until => {
                assigned.link = Link::Up;
                assigned.missed = now;
                assigned.last_contact = now;
                false
            }
            Link::Broken { until }
            | Link::Left {
                until,
                is_up: false,
            } => now >= until,
            Link::Connecting | Link::Up | Link::Left { is_up: true, .. } => false,
        }
    }

    pub(super) fn connecting(&mut self, now: Duration) {
        self.is_linked = true;
        if let Some(assigned) = &mut self.assigned {
            if matches!(assigned.link, Link::Left { .. }) {
                assigned.missed = now;
            }
            assigned.link = Link::Connecting;
            assigned.last_contact = now;
        }
    }

    /// Its name if it may be asked for the log.
    pub(super) fn ready(&self, now: Duration) -> Option<&NodeName> {
        let assigned = self.assigned.as_ref()?;
        (assigned.link == Link::Up && now >= assigned.pause_until).then_some(&assigned.name)
    }

    pub(super) fn streams_steadily(&mut self, uptime: Duration) {
        if let Some(assigned) = &mut self.assigned
            && uptime >= BACKOFF_RESET_UPTIME
        {
            assigned.rest = MIN_BACKOFF;
        }
    }

    /// Whether a link may stand that nobody needs; takes it for dropped.
    pub(super) fn is_of_no_use(&mut self) -> bool {
        self.assigned.is_none() && std::mem::take(&mut self.is_linked)
    }

    pub(super) fn discount_pause(&mut self, discount_pause: impl Fn(&mut Duration)) {
        if let Some(assigned) = &mut self.assigned {
            discount_pause(&mut assigned.last_contact);
            discount_pause(&mut assigned.missed);
        }
    }

    fn of_name(&mut self, name: &NodeName) -> Option<&mut Assigned> {
        self.assigned
            .as_mut()
            .filter(|assigned| assigned.name == *name)
    }
}
