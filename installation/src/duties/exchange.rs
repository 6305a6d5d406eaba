//! The duty (control loop) that fetches the installation's record and settings from the hubs, and sends the hubs this machine's report.
//!
//! Every machine keeps one request open at every hub, and a hub responds when it has something new. The exchange with each
//! hub is a separate duty, which repeats these steps:
//!
//! 1. It sends the machine's report and the versions that the machine has, and waits. A new report restarts the request.
//! 2. It adopts the hub's record, and then merges the hub's settings. If the hub has refused the request, the duty reacts
//!    to the refusal instead, and ends if the machine has been removed.
//! 3. It pauses, unless the hub may have more news.
//!
//! All these duties start again whenever the record or the trust in a hub changes. A machine must never take settings from
//! a removed hub, nor from a hub that may be passing on what a removed hub has sent.

pub(crate) mod drive;
mod plan;
