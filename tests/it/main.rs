//! The gateway as a whole, as a process before a real etcd and over a bad network.
#![allow(clippy::print_stdout, reason = "a test tells what it saw")]

mod auth;
mod bootstrap;
mod bounds;
mod configuration;
mod dev;
mod dev_killed;
mod drain;
mod drill;
mod flood;
mod levels;
mod limits;
mod member;
mod neighbours;
mod ports;
mod region;
mod reserved;
mod restarted;
mod status;
mod survey;
mod tls;
mod tour;
