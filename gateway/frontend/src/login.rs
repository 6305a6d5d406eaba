//! The etcd users that a frontend can act as.

use meridian_conf::{Conf, Login};
use meridian_home::cluster::{FRONTEND_USER, HUB_USER};

/// The login in `[home]`, unless it is the built-in one.
pub fn operators_login(conf: &Conf) -> Option<&Login> {
    conf.home
        .as_ref()?
        .login
        .as_ref()
        .filter(|login| login.user != HUB_USER)
}

/// The user that an installation creates for its frontends.
pub fn builtin_frontend_login(conf: &Conf) -> Option<Login> {
    Some(Login {
        user: FRONTEND_USER.to_owned(),
        password_file: conf.gateway.as_ref()?.frontend_password_file.clone()?,
    })
}

/// The login of frontends without one of their own. They share it, so the clients of an open port must not get it by accident.
pub fn default_frontend_login(conf: &Conf) -> Option<Login> {
    let is_open = conf
        .protocols()
        .any(|protocol| protocol.is_open(conf.acl()));
    if is_open {
        None
    } else {
        builtin_frontend_login(conf)
    }
}
