//! The counters of mirrors. The binary derives their gauges from the status.

meridian_runtime::declare_metrics! {
    /// Pipelined transactions that arrived out of order and changed nothing. Normal under load.
    Counter REORDERED = "meridian_mirror_reordered_transactions_total";
    /// Revisions sent as raft proposals to the standby's peer ports.
    Counter PROPOSALS = "meridian_mirror_proposals_total";
    /// Transactions written by a logical mirror.
    Counter LOGICAL_TRANSACTIONS = "meridian_mirror_logical_transactions_total";
    /// Puts and deletes written by a logical mirror.
    Counter LOGICAL_OPERATIONS = "meridian_mirror_logical_operations_total";
    /// Times that a forged or malformed key under meridian/v1/mirror/ was ignored.
    Counter KEYS_IGNORED = "meridian_reserved_keys_ignored_total";
}
