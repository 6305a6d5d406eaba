//! Names the etcd user of a call whose client has only a certificate (decision 0028).
//!
//! The name is a claim without proof. Only two places may set it: the etcd frontend, for a certificate that it has
//! verified, and a hub, for a node that has the right to act for that user.

use tonic::{
    Code,
    metadata::{MetadataMap, MetadataValue},
};

use crate::CallError;

/// The metadata that holds the name within one process. It is never accepted from the network.
pub const KEY: &str = "meridian-certificate-user-bin";

/// Marks a call as that of the user `name`.
pub fn set(metadata: &mut MetadataMap, name: &str) {
    metadata.insert_bin(KEY, MetadataValue::from_bytes(name.as_bytes()));
}

/// Returns the user of a call. As in etcd, a token takes precedence.
pub fn of(metadata: &MetadataMap) -> Option<String> {
    let name = metadata.get_bin(KEY)?.to_bytes().ok()?;
    let has_token = metadata.contains_key("token") || metadata.contains_key("authorization");
    if has_token {
        return None;
    }
    String::from_utf8(name.into()).ok()
}

/// Replaces etcd's refusal of a call that was sent without its user by one that states the `problem`.
pub fn explain(error: CallError, problem: &str) -> CallError {
    if !error.is_auth_required() && !error.is(crate::EtcdError::PERMISSION_DENIED) {
        return error;
    }
    let text = format!("meridian: cannot act for the user in the client's certificate: {problem}");
    CallError::new(Code::PermissionDenied, text, error.outcome)
}
