//! The metrics of a hub: whether it serves, and how many calls it holds back or forwards.

meridian_runtime::declare_metrics! {
    /// 1 if this hub serves nodes, 0 while another region is the home.
    Gauge HUB_SERVING = "meridian_hub_serving";
    /// Calls waiting at this hub for the home to become available.
    Gauge CALLS_WAITING = "meridian_hub_calls_waiting";
    /// Times this hub held back calls because its etcd was slow to commit.
    Counter LOAD_SHED = "meridian_hub_load_shed_total";
    /// Calls that this hub forwarded to the home's hub.
    Counter CALLS_FORWARDED = "meridian_hub_calls_forwarded_total";
}
