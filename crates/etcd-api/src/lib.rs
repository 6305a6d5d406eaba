//! etcd's v3 API up to 3.7: messages, methods, errors and their JSON form. This crate does no I/O.
//!
//! Every `bytes` field is a [`bytes::Bytes`], so a decoded message shares its input buffer.

pub mod convert;
mod error;
pub mod fields;
mod json;
pub mod method;
mod proto;

pub use error::EtcdError;
pub use json::{DecodeError, Dialect, JsonError, request_from_json, response_to_json};
pub use method::{Effect, Latency, Method, Service, Shape};
pub use proto::{authpb, etcdserverpb, mvccpb, raftpb, v3electionpb, v3lockpb};
