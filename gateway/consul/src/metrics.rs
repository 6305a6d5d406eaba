//! The frontend's metrics. No label value comes from a client.

pub(crate) use meridian_catalog::metrics::{count, count_by};

meridian_runtime::declare_metrics! {
    /// 1 while this gateway ends no sessions, because the region's earlier gateways may still renew them.
    Gauge SESSIONS_BLOCKED = "meridian_consul_session_expiry_blocked";
    /// Sessions that this gateway ended.
    Counter SESSIONS_ENDED = "meridian_consul_sessions_ended_total" {
        reason: "destroyed" | "expired" | "invalidated" | "interrupted"
    };
    /// DNS packets ignored because they are not queries.
    Counter DNS_IGNORED = "meridian_consul_dns_ignored_total";
    /// UDP responses truncated by the rate limit.
    Counter DNS_RATE_LIMITED = "meridian_consul_dns_rate_limited_total";
    /// DNS queries that needed a recursor.
    Counter DNS_FORWARDED = "meridian_consul_dns_forwarded_total" { outcome: "ok" | "failed" | "rejected" };
    /// TCP connections to the DNS port opened.
    Counter DNS_OPENED = "meridian_consul_dns_connections_opened_total";
    /// TCP connections to the DNS port closed.
    Counter DNS_CLOSED = "meridian_consul_dns_connections_closed_total";
}
