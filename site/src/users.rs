//! What a hub stores about etcd's users and their logins (decision 0020).

pub(crate) mod change;
pub(crate) mod logins;
pub(crate) mod own;
pub(crate) mod state;
