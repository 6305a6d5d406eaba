//! Users, roles and permissions of both clusters side by side.
//!
//! They are not mirrored (passwords cannot be read), so a client that fails over needs them made on
//! the standby by hand: what differs is reported, and what to do. Pure but for the two reads.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
};

use meridian_home::cluster::{AuthInventory, Cluster};
use serde::{Deserialize, Serialize};

use super::Side;

/// What was seen of users and roles.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "auth")]
pub enum AuthComparison {
    /// Not looked at.
    NotCompared,
    /// Both could be read; each line is one thing that differs.
    Compared {
        /// Users compared on the home.
        home_users: u64,
        /// Users compared on the standby.
        standby_users: u64,
        /// What differs; empty is what is wanted.
        drift: Vec<String>,
    },
    /// One could not be read.
    Unread {
        /// Which.
        place: Side,
        /// Why, and what to do.
        reason: String,
    },
}

/// How much drift is listed.
const DRIFT_MAX: usize = 200;

/// Reads and compares.
pub(super) async fn compare(home: &Cluster, standby: &Cluster) -> AuthComparison {
    let (home, standby) = tokio::join!(home.auth_inventory(), standby.auth_inventory());
    let unread = |place: Side, error: &dyn Display| AuthComparison::Unread {
        place,
        reason: format!(
            "{error}; where authentication is enabled, give the mirror a user with the role root"
        ),
    };
    match (home, standby) {
        (Err(error), _) => unread(Side::Home, &error),
        (_, Err(error)) => unread(Side::Standby, &error),
        (Ok(home), Ok(standby)) => AuthComparison::Compared {
            home_users: home.users.len() as u64,
            standby_users: standby.users.len() as u64,
            drift: drift(&home, &standby),
        },
    }
}

fn drift(home: &AuthInventory, standby: &AuthInventory) -> Vec<String> {
    let mut lines = Vec::new();
    let state = |enabled: bool| if enabled { "on" } else { "off" };
    if home.enabled != standby.enabled {
        let (home, standby) = (state(home.enabled), state(standby.enabled));
        lines.push(format!(
            "authentication is {home} on the home, {standby} on the standby"
        ));
    }
    maps(&mut lines, "user", "role", &home.users, &standby.users);
    maps(
        &mut lines,
        "role",
        "permission",
        &home.roles,
        &standby.roles,
    );
    let more = lines.len().saturating_sub(DRIFT_MAX);
    if more > 0 {
        lines.truncate(DRIFT_MAX);
        lines.push(format!("and {more} more"));
    }
    lines
}

/// Owners that one side lacks, and what owners of both sides have on one side only.
fn maps<T: Ord + Display>(
    lines: &mut Vec<String>,
    owner: &str,
    owned: &str,
    home: &BTreeMap<String, BTreeSet<T>>,
    standby: &BTreeMap<String, BTreeSet<T>>,
) {
    for (name, on_home) in home {
        let Some(on_standby) = standby.get(name) else {
            lines.push(format!("{owner} {name} is on the home alone"));
            continue;
        };
        let of = |what: &T, place: Side| {
            format!("{owner} {name} has {owned} {what} on the {place} alone")
        };
        lines.extend(on_home.difference(on_standby).map(|t| of(t, Side::Home)));
        lines.extend(
            on_standby
                .difference(on_home)
                .map(|t| of(t, Side::Standby)),
        );
    }
    let extra = standby.keys().filter(|name| !home.contains_key(*name));
    lines.extend(extra.map(|name| format!("{owner} {name} is on the standby alone")));
}

#[cfg(test)]
mod tests;
