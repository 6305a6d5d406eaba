//! End-to-end tests of the `meridian` binary with a real etcd.
#![allow(clippy::print_stdout, reason = "tests report progress")]

mod abandoned;
mod auth;
mod bootstrap;
mod cli;
mod dev;
mod drain;
mod history;
mod levels;
mod limits;
mod member;
mod observers;
mod ports;
mod quotas;
mod region;
mod reserved;
mod restarted;
mod setup;
mod tls;
mod watchers;
mod websocket;
