//! What the DNS port counts.

use hickory_proto::op::ResponseCode;
use metrics::{Unit, counter, describe_counter};

const ANSWERS: &str = "meridian_consul_dns_answers_total";
const UNREAD: &str = "meridian_consul_dns_unread_total";
const RATE_LIMITED: &str = "meridian_consul_dns_rate_limited_total";
const FORWARDED: &str = "meridian_consul_dns_forwarded_total";
const CONNECTIONS_OPENED: &str = "meridian_consul_dns_connections_opened_total";
const CONNECTIONS_CLOSED: &str = "meridian_consul_dns_connections_closed_total";

/// Tells the recorder what they are.
pub fn describe() {
    describe_counter!(
        RATE_LIMITED,
        Unit::Count,
        "UDP responses truncated by the response rate limit"
    );
    describe_counter!(
        ANSWERS,
        Unit::Count,
        "DNS answers, by kind of name and code"
    );
    describe_counter!(
        UNREAD,
        Unit::Count,
        "DNS packets that were no query and got no reply"
    );
    describe_counter!(
        FORWARDED,
        Unit::Count,
        "DNS questions passed on to resolvers, by outcome"
    );
    describe_counter!(
        CONNECTIONS_OPENED,
        Unit::Count,
        "TCP connections to the DNS port opened"
    );
    describe_counter!(
        CONNECTIONS_CLOSED,
        Unit::Count,
        "TCP connections to the DNS port closed"
    );
}

pub(super) fn answered(kind: &'static str, code: ResponseCode) {
    let code = match code {
        ResponseCode::NoError => "noerror",
        ResponseCode::FormErr => "formerr",
        ResponseCode::ServFail => "servfail",
        ResponseCode::NXDomain => "nxdomain",
        ResponseCode::NotImp => "notimp",
        ResponseCode::Refused => "refused",
        _ => "other",
    };
    counter!(ANSWERS, "kind" => kind, "code" => code).increment(1);
}

pub(super) fn rate_limited() {
    counter!(RATE_LIMITED).increment(1);
}

pub(super) fn unread() {
    counter!(UNREAD).increment(1);
}

pub(super) fn forwarded(outcome: &'static str) {
    counter!(FORWARDED, "outcome" => outcome).increment(1);
}

/// A TCP connection, counted while this lives.
pub(super) struct OpenConnection(());

impl OpenConnection {
    pub(super) fn opened() -> Self {
        counter!(CONNECTIONS_OPENED).increment(1);
        Self(())
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        counter!(CONNECTIONS_CLOSED).increment(1);
    }
}
