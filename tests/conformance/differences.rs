//! The cases that a target is known to fail. The run fails if a listed case passes, so the list stays current.

pub(crate) struct Difference {
    /// Prefixes of target names.
    targets: &'static [&'static str],
    cases: &'static [&'static str],
    /// Text that the error must contain, so that the entry cannot hide another failure.
    pub(crate) error: &'static str,
    pub(crate) reason: &'static str,
}

pub(crate) fn find(target: &str, case: &str) -> Option<&'static Difference> {
    KNOWN.iter().chain(RACES).find(|known| {
        known.cases.contains(&case)
            && known
                .targets
                .iter()
                .any(|prefix| target.starts_with(prefix))
    })
}

/// Whether the target fails the case only sometimes.
pub(crate) fn is_race(case: &str) -> bool {
    RACES.iter().any(|race| race.cases.contains(&case))
}

/// Bugs of etcd itself that depend on timing. No target with a gateway belongs here.
const RACES: &[Difference] = &[Difference {
    targets: ETCD_3_4,
    cases: &["watch_progress::progress_never_overtakes_events"],
    error: "but events only to",
    reason: "a progress notification can overtake events before 3.4.31 and 3.5.13",
}];

const ETCD_3_4: &[&str] = &["etcd-3.4"];

/// A gateway follows its home's release in these cases.
const HOME_3_4: &[&str] = &["etcd-3.4", "gateway-3.4", "region-3.4"];

const HOME_BEFORE_3_6: &[&str] = &["etcd-3.4", "gateway-3.4", "etcd-3.5", "gateway-3.5"];

const DEV: &[&str] = &["dev-"];

/// This target has managed etcd, a standby and authentication.
const MOVED: &[&str] = &["moved-"];

const KNOWN: &[Difference] = &[
    Difference {
        targets: MOVED,
        cases: &[
            "headers::defragment_has_no_header",
            "maintenance::defragment_leaves_the_keys",
            "maintenance::removing_an_unknown_member_is_refused",
            "maintenance::updating_an_unknown_member_is_refused",
            "maintenance::promoting_an_unknown_member_is_refused",
        ],
        error: "because Meridian manages this etcd cluster",
        reason: "clients cannot administer managed etcd",
    },
    Difference {
        targets: MOVED,
        cases: &["lease::longest_ttl_is_nine_billion_seconds"],
        error: "ttl: got 1500000000",
        reason: "sites limit a TTL to 47 years (decision 0019)",
    },
    Difference {
        targets: MOVED,
        cases: &[
            "wire::message_above_the_transport_limit_is_refused",
            "wire::connection_survives_an_oversized_message",
        ],
        error: "InvalidArgument \"etcdserver: request is too large\"",
        reason: "a hub with standbys refuses a write that they cannot store before etcd receives it",
    },
    Difference {
        targets: MOVED,
        cases: &["locks::waiting_lock_can_be_cancelled"],
        error: "2 in the queue, not 1",
        reason: "with authentication on, etcd itself leaves the key of a cancelled waiter until its lease ends",
    },
    Difference {
        targets: &["etcd-3.7", "gateway-3.7", "region-3.7", "moved-3.7"],
        cases: &["put::put_checks_the_lease_first_but_txn_the_key"],
        error: "a txn: want InvalidArgument",
        reason: "a transaction also checks the lease first since 3.7",
    },
    Difference {
        targets: &["dev-"],
        cases: &["wire::value_near_the_limit_is_stored"],
        error: "request is too large",
        reason: "a home with standbys leaves 4 KiB of the limit for their mirrors",
    },
    Difference {
        targets: &["etcd-3.4", "etcd-3.5"],
        cases: &["range::unknown_sort_order_is_refused"],
        error: "unexpected success: RangeResponse",
        reason: "3.4.23 and 3.5.37 do not validate the sort order",
    },
    Difference {
        targets: &["etcd-3.4", "etcd-3.5"],
        cases: &[
            "range::unknown_sort_target_is_refused",
            "range::unknown_sort_target_inside_a_txn_is_refused",
        ],
        error: "transport error",
        reason: "3.4.23 and 3.5.37 panic, so a gateway must not forward this request",
    },
    Difference {
        targets: ETCD_3_4,
        cases: &["watch_create::negative_start_is_refused"],
        error: "shape: got (true, false, 0, 0)",
        reason: "treated as the current revision before 3.4.38, 3.5.24 and 3.6.6",
    },
    Difference {
        targets: ETCD_3_4,
        cases: &["watch_history::deletion_at_the_compaction_is_seen"],
        error: "revisions: got",
        reason: "compaction drops the deletion before 3.4.36 and 3.5.18 (etcd #19179)",
    },
    Difference {
        targets: ETCD_3_4,
        cases: &["auth::authentication_is_disabled_by_default"],
        error: "invalid auth token",
        reason: "3.4.23 validates tokens even if authentication is disabled",
    },
    Difference {
        targets: HOME_BEFORE_3_6,
        cases: &[
            "json::url_safe_base64_is_accepted",
            "json::unpadded_base64_is_accepted",
        ],
        error: "base64",
        reason: "only padded standard base64 is accepted before 3.6",
    },
    Difference {
        targets: HOME_BEFORE_3_6,
        cases: &["json::get_is_not_allowed"],
        error: "Method Not Allowed",
        reason: "the response is plain text with status 405 before 3.6",
    },
    Difference {
        targets: HOME_BEFORE_3_6,
        cases: &["json::unknown_enum_name_is_ignored"],
        error: "400 Bad Request",
        reason: "rejected before 3.6",
    },
    Difference {
        targets: HOME_3_4,
        cases: &["json::failed_precondition_is_bad_request"],
        error: "status: got 412",
        reason: "the status is 412 in 3.4.23",
    },
    Difference {
        targets: HOME_BEFORE_3_6,
        cases: &["json::unknown_route_is_not_found"],
        error: "Not Found",
        reason: "the response is plain text before 3.6",
    },
    Difference {
        targets: HOME_3_4,
        cases: &["http::readiness_probes_are_served"],
        error: "404",
        reason: "added in 3.4.29 and 3.5.11",
    },
    Difference {
        targets: HOME_3_4,
        cases: &["auth::status_reports_disabled"],
        error: "unknown method AuthStatus",
        reason: "added in 3.5",
    },
    Difference {
        targets: HOME_3_4,
        cases: &["auth::member_list_requires_a_login"],
        error: "unexpected success: MemberListResponse",
        reason: "3.4.23 lists members for anonymous clients",
    },
    Difference {
        targets: DEV,
        cases: &[
            "auth::member_list_requires_a_login",
            "auth::enabling_without_root_is_refused",
            "auth::calls_without_a_valid_token_are_refused",
            "auth::token_grants_the_permissions_of_its_roles",
            "auth::watches_are_checked_when_created",
            "auth::enabling_directly_at_the_home_takes_effect",
            "auth::disabling_restores_anonymous_access",
            "auth::json_calls_carry_tokens",
            "auth::version_and_health_need_no_login",
        ],
        error: "implemented",
        reason: "the embedded home has no authentication",
    },
    Difference {
        targets: DEV,
        cases: &["maintenance::snapshot_is_complete"],
        error: "implemented",
        reason: "the embedded home has no etcd snapshots",
    },
    Difference {
        targets: DEV,
        cases: &["maintenance::nospace_alarm_refuses_puts_but_not_deletes"],
        error: "implemented",
        reason: "the embedded home has no quota and no alarms",
    },
];
