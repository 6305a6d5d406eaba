//! The part of a verification that compares the users, roles and permissions of the home and the standby.
//!
//! If the mirror copies users, the hashes of the passwords are compared too, and a difference counts only if it lasts for a few
//! seconds. Otherwise the differences are only listed, because the operator maintains the standby's users.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    time::Duration,
};

use meridian_home::cluster::{AuthInventory, Cluster, DIRECT_ROLE};
use serde::{Deserialize, Serialize};

use tokio::time::{Instant, sleep};

use crate::{
    clusters::Side,
    users::{UserStore, UsersError},
};

/// The result of comparing users and roles.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "auth")]
pub enum AuthComparison {
    /// The users and roles were not compared.
    #[default]
    NotCompared,
    /// Both clusters were read.
    Compared {
        /// The number of users on the home.
        home_users: u64,
        /// The number of users on the standby.
        standby_users: u64,
        /// One line per difference.
        drift: Vec<String>,
    },
    /// One cluster could not be read.
    Unreadable {
        /// The cluster that could not be read.
        side: Side,
        /// The error and its fix.
        reason: String,
    },
}

const DRIFT_MAX: usize = 200;

/// How long a mirror of users gets to copy a change that was made during the comparison.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(250);

pub(super) async fn compare_auth(
    home: &Cluster,
    standby: &Cluster,
    is_mirrored: bool,
) -> AuthComparison {
    let stores = [home, standby].map(|cluster| UserStore::new(cluster.clone()));
    let mut deadline = None;
    loop {
        if !is_mirrored {
            break;
        }
        let (home, standby) = match tokio::join!(stores[0].read(), stores[1].read()) {
            (Err(UsersError::Unsupported), _) | (_, Err(UsersError::Unsupported)) => break,
            (home, standby) => (home, standby),
        };
        let comparison = match (home, standby) {
            (Ok((_, home)), Ok((_, standby))) => {
                let mut lines = Vec::new();
                if !standby.changes_to(&home).is_empty() {
                    lines = drift(&home.inventory, &standby.inventory);
                    let shared = home
                        .inventory
                        .users
                        .keys()
                        .filter(|name| standby.inventory.users.contains_key(*name));
                    let changed_passwords = shared
                        .filter(|name| home.passwords.get(*name) != standby.passwords.get(*name));
                    lines.extend(
                        changed_passwords
                            .take(DRIFT_MAX)
                            .map(|name| format!("user {name} has another password on the standby")),
                    );
                }
                compared(&home.inventory, &standby.inventory, lines)
            }
            (Err(error), _) => AuthComparison::Unreadable {
                side: Side::Home,
                reason: error.to_string(),
            },
            (_, Err(error)) => AuthComparison::Unreadable {
                side: Side::Standby,
                reason: error.to_string(),
            },
        };
        let is_equal =
            matches!(&comparison, AuthComparison::Compared { drift, .. } if drift.is_empty());
        if is_equal || Instant::now() > *deadline.get_or_insert(Instant::now() + SETTLE_TIMEOUT) {
            return comparison;
        }
        sleep(RETRY_DELAY).await;
    }
    let (home, standby) = tokio::join!(home.auth_inventory(), standby.auth_inventory());
    let unreadable = |side: Side, error: &dyn Display| AuthComparison::Unreadable {
        side,
        reason: format!(
            "{error}. If authentication is enabled, give the mirror's user the root role"
        ),
    };
    match (home, standby) {
        (Err(error), _) => unreadable(Side::Home, &error),
        (_, Err(error)) => unreadable(Side::Standby, &error),
        (Ok(mut home), Ok(mut standby)) => {
            // Skip the role of clients that use etcd directly. A site removes its write permission while it is a standby, so it
            // differs on purpose.
            for inventory in [&mut home, &mut standby] {
                inventory.roles.remove(DIRECT_ROLE);
            }
            compared(&home, &standby, drift(&home, &standby))
        }
    }
}

fn compared(home: &AuthInventory, standby: &AuthInventory, drift: Vec<String>) -> AuthComparison {
    AuthComparison::Compared {
        home_users: home.users.len() as u64,
        standby_users: standby.users.len() as u64,
        drift,
    }
}

fn drift(home: &AuthInventory, standby: &AuthInventory) -> Vec<String> {
    let mut lines = Vec::new();
    let state = |enabled| if enabled { "enabled" } else { "disabled" };
    if home.enabled != standby.enabled {
        let home = state(home.enabled);
        let standby = state(standby.enabled);
        lines.push(format!(
            "authentication is {home} on the home, {standby} on the standby"
        ));
    }
    diff(&mut lines, "user", "role", &home.users, &standby.users);
    diff(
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

fn diff<T: Ord + Display>(
    lines: &mut Vec<String>,
    kind: &str,
    item_kind: &str,
    home: &BTreeMap<String, BTreeSet<T>>,
    standby: &BTreeMap<String, BTreeSet<T>>,
) {
    for (name, on_home) in home {
        let Some(on_standby) = standby.get(name) else {
            lines.push(format!("{kind} {name} exists only on the home"));
            continue;
        };
        let only = |item, side| format!("{kind} {name} has {item_kind} {item} only on the {side}");
        lines.extend(on_home.difference(on_standby).map(|i| only(i, "home")));
        lines.extend(on_standby.difference(on_home).map(|i| only(i, "standby")));
    }
    let extra = standby.keys().filter(|name| !home.contains_key(*name));
    lines.extend(extra.map(|name| format!("{kind} {name} exists only on the standby")));
}

#[cfg(test)]
mod tests {
    use super::*;

    use meridian_home::cluster::{Access, Permission};

    fn inventory(enabled: bool, users: &[(&str, &[&str])], keys: &[(&str, &str)]) -> AuthInventory {
        let mut inventory = AuthInventory {
            enabled,
            ..AuthInventory::default()
        };
        for (user, roles) in users {
            let roles = roles.iter().map(|role| (*role).to_owned()).collect();
            inventory.users.insert((*user).to_owned(), roles);
        }
        for (role, key) in keys {
            let permission = Permission {
                access: Access::ReadWrite,
                key: key.as_bytes().to_vec(),
                range_end: Vec::new(),
            };
            let permissions = inventory.roles.entry((*role).to_owned()).or_default();
            permissions.insert(permission);
        }
        inventory
    }

    #[test]
    fn each_difference_is_one_line() {
        let home = inventory(
            true,
            &[("ann", &["app", "ops"]), ("bob", &[])],
            &[("app", "/a"), ("app", "/b")],
        );
        let standby = inventory(false, &[("ann", &["app"]), ("eve", &[])], &[("app", "/a")]);
        let expected = [
            "authentication is enabled on the home, disabled on the standby",
            "user ann has role ops only on the home",
            "user bob exists only on the home",
            "user eve exists only on the standby",
            "role app has permission readwrite /b only on the home",
        ];
        assert_eq!(drift(&home, &standby), expected);
    }
}
