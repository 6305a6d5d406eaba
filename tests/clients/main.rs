//! Real client programs must produce the same output with a gateway as with etcd.
#![allow(clippy::print_stdout, reason = "tests report progress")]

mod etcdctl;
mod python;
mod script;
