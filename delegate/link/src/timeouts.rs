//! The timeouts of the search for a network path to another machine (`route/search.rs`), and how they depend on each other.
//!
//! A search tries UDP, direct TCP and detours through third machines, each with a head start over the next. The values
//! assume a round trip of up to 220 ms. The attempts of a new link start at these times:
//!
//! | attempt | normally | if the last link needed that path |
//! |---|---|---|
//! | UDP | 0 | 0 |
//! | direct TCP | `head_start` | 0 |
//! | first detour | `detour_delay` | `head_start` |
//! | each further detour | `head_start` later | `head_start` later |
//!
//! All attempts end at `handshake`. A direct TCP connection that starts at `head_start` fails at `head_start + hop`. That
//! is earlier than `handshake`, so the caller gets the connection's specific error instead of a general timeout.

use std::time::Duration;

pub(crate) struct Timeouts {
    /// The limit for a new link. It covers DNS, two round trips, and two lost packets at up to a second each.
    pub(crate) handshake: Duration,
    /// The limit for a direct TCP connection: two round trips, and a lost SYN.
    pub(crate) hop: Duration,
    /// The limit for a TCP connection through another machine, which takes two hops.
    pub(crate) detour: Duration,
    /// The head start of one attempt over the next. It is longer than a round trip.
    pub(crate) head_start: Duration,
    /// The head start of the direct paths over the first detour. A link over TCP needs three round trips.
    pub(crate) detour_delay: Duration,
    /// How long a handshake waits if its path should be used only when no other works. It is half of `handshake`.
    pub(crate) last_resort_delay: Duration,
    /// The limit for the one indirect attempt after a machine has refused a connection.
    pub(crate) after_refusal: Duration,
    /// How long a connection through a sibling (another machine of the target's site) waits for a direct connection that
    /// was started at the same time.
    pub(crate) sibling_wait: Duration,
    /// How long a search for the arbiter's connections tries to replace a connection through a sibling. This is enough for
    /// two rounds of attempts.
    pub(crate) sibling_replacement: Duration,
    /// A machine behind a load balancer counts as silent when it has not replied for this long.
    pub(crate) silence: Duration,
    /// How often a link that does not use UDP tries the better paths.
    pub(crate) link_probe_interval: Duration,
    /// How often a connection of the arbiter on a detour tests the direct path.
    pub(crate) arbiter_probe_interval: Duration,
    /// How long UDP is avoided after its flows have repeatedly fallen silent. The pause doubles each time, because each
    /// failed return to UDP interrupts the link.
    pub(crate) udp_pause_min: Duration,
    /// The longest time for which UDP is avoided.
    pub(crate) udp_pause_max: Duration,
    /// Lost UDP flows no longer count when UDP has worked for this long.
    pub(crate) udp_loss_expiry: Duration,
}

pub(crate) const TIMEOUTS: Timeouts = Timeouts {
    handshake: Duration::from_secs(3),
    hop: Duration::from_millis(2500),
    detour: Duration::from_secs(5),
    head_start: Duration::from_millis(300),
    detour_delay: Duration::from_secs(1),
    last_resort_delay: Duration::from_millis(1500),
    after_refusal: Duration::from_secs(1),
    sibling_wait: Duration::from_millis(20),
    sibling_replacement: Duration::from_millis(600),
    silence: Duration::from_secs(1),
    link_probe_interval: Duration::from_secs(3),
    arbiter_probe_interval: Duration::from_secs(5),
    udp_pause_min: Duration::from_secs(60),
    udp_pause_max: Duration::from_hours(1),
    udp_loss_expiry: Duration::from_secs(60),
};
