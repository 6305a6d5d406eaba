//! Refuses a request for a part of Consul that gateways lack, such as a namespace. Serving it would read or change other data than
//! the client means.

use http::Method;

use super::request::ApiRequest;
use crate::{
    decode::is_default_scope,
    error::{Result, ensure},
};

/// The parameters and headers that select a namespace or a partition.
const SCOPES: [(&str, &str); 3] = [
    ("ns", "x-consul-namespace"),
    ("partition", "x-consul-partition"),
    ("authmethod-ns", ""),
];

/// The start of a path, a parameter, the values that select nothing else, and what gateways lack.
const UNSUPPORTED: [(&str, &str, &[&str], &str); 5] = [
    ("/v1/", "sameness-group", &[""], "sameness groups"),
    ("/v1/", "sg", &[""], "sameness groups"),
    ("/v1/", "segment", &["", "_all"], "network segments"),
    ("/v1/agent/force-leave/", "wan", &["0", "false"], "WAN pool"),
    ("/v1/event/list", "filter", &[""], "filters of events"),
];

pub(super) fn check(request: &ApiRequest) -> Result<()> {
    // A read of all namespaces finds the only one.
    let is_only_one =
        |value: &str| is_default_scope(value) || value == "*" && request.method == Method::GET;
    for (parameter, header) in SCOPES {
        ensure!(
            request.params(parameter).all(is_only_one),
            BAD_REQUEST,
            "Invalid query parameter: {parameter:?} - Meridian has no namespaces or partitions. Remove it, and use a key prefix or a datacenter"
        );
        let mut values = request.headers.get_all(header).iter();
        ensure!(
            values.all(|value| value.to_str().is_ok_and(is_only_one)),
            BAD_REQUEST,
            "Invalid header: {header:?} - Meridian has no namespaces or partitions. Remove it, and use a key prefix or a datacenter"
        );
    }
    for (path, parameter, allowed, feature) in UNSUPPORTED {
        ensure!(
            !request.path.starts_with(path)
                || request
                    .params(parameter)
                    .all(|value| allowed.contains(&value)),
            BAD_REQUEST,
            "Invalid query parameter: {parameter:?} - Meridian has no {feature}. Remove it"
        );
    }
    Ok(())
}
