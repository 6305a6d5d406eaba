//! What a hub stores about etcd's users and their logins, which are not in the revision log (decision 0020).
//!
//! - `state` tracks which sites have the home's current users.
//! - `change` makes sure that a client's change of users runs to its end.
//! - `logins` keeps clients' tokens valid across moves of the home.
//! - `own` protects the users with which Meridian's own nodes log in.

pub(crate) mod change;
pub(crate) mod logins;
pub(crate) mod own;
pub(crate) mod state;
