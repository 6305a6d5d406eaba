//! Checks etcd's API behaviour against etcd itself, against gateways, and against `meridian dev`.
//!
//! The runs against etcd validate the cases. `differences.rs` lists the known deviations. Arguments select
//! targets and cases by substring, and all must match: `cargo test --test conformance -- gateway-3.6 watch`.
#![allow(clippy::print_stdout, reason = "tests report progress")]

mod auth;
mod delete;
mod differences;
mod grpc_proxy;
mod headers;
mod history;
mod http;
mod json;
mod keepalive;
mod kubernetes;
mod leader;
mod lease;
mod locks;
mod maintenance;
mod prelude;
mod put;
mod range;
mod range_sorted;
mod runner;
mod txn;
mod txn_compare;
mod txn_refused;
mod watch_create;
mod watch_events;
mod watch_history;
mod watch_progress;
mod wire;

const AREAS: &[&[runner::Case]] = &[
    range::CASES,
    range_sorted::CASES,
    history::CASES,
    put::CASES,
    delete::CASES,
    txn::CASES,
    txn_compare::CASES,
    txn_refused::CASES,
    headers::CASES,
    lease::CASES,
    keepalive::CASES,
    watch_create::CASES,
    watch_events::CASES,
    watch_history::CASES,
    watch_progress::CASES,
    grpc_proxy::CASES,
    json::CASES,
    http::CASES,
    auth::CASES,
    wire::CASES,
    maintenance::CASES,
    locks::CASES,
    leader::CASES,
    kubernetes::CASES,
];

#[tokio::main(worker_threads = 2)]
async fn main() -> anyhow::Result<()> {
    runner::run(&AREAS.concat()).await
}
