//! Tests `RemoteHome` against every installed etcd release.
#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "test code")]

mod remote_etcd {
    mod cluster;
    mod etcd;
    mod single;
    mod tls;
}
