//! etcd users, roles and logins.

use std::{fs, path::Path};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use meridian_etcd_api::{authpb::Permission, etcdserverpb as pb};
use tonic::Response;

use crate::{
    client::Client,
    cluster::Cluster,
    request,
    wait::{TIMEOUT, eventually},
};

pub use crate::client::{PASSWORD, as_root};

/// Enables authentication and returns a client that logs in as root.
pub async fn enable(cluster: &Cluster) -> Result<Client> {
    enable_through(&cluster.connect(0)?).await?;
    Client::connect(&as_root(&cluster.endpoint(0)))
}

/// Adds root and enables authentication.
pub async fn enable_through(client: &Client) -> Result<()> {
    add(client, "root", "root").await?;
    client.auth_enable(pb::AuthEnableRequest {}).await?;
    Ok(())
}

/// Adds a user with one role.
pub async fn add(admin: &Client, user: &str, role: &str) -> Result<()> {
    let request = pb::AuthUserAddRequest {
        name: user.to_owned(),
        password: PASSWORD.to_owned(),
        ..Default::default()
    };
    admin.user_add(request).await?;
    grant_role(admin, user, role).await
}

/// Adds a user, and a role of the same name that may read `keys`.
pub async fn add_reader(admin: &Client, name: &str, keys: &[&'static str]) -> Result<()> {
    admin
        .role_add(pb::AuthRoleAddRequest { name: name.into() })
        .await?;
    for key in keys {
        let perm = Some(Permission {
            key: (*key).into(),
            ..Default::default()
        });
        let name = name.to_owned();
        admin
            .role_grant_permission(pb::AuthRoleGrantPermissionRequest { name, perm })
            .await?;
    }
    add(admin, name, name).await
}

pub async fn grant_role(admin: &Client, user: &str, role: &str) -> Result<()> {
    let user = user.to_owned();
    let role = role.to_owned();
    admin
        .user_grant_role(pb::AuthUserGrantRoleRequest { user, role })
        .await?;
    Ok(())
}

/// Revokes a role's permission for a range.
pub async fn revoke<K: Into<Bytes>>(
    admin: &Client,
    role: &str,
    key: K,
    range_end: K,
) -> Result<()> {
    let request = pb::AuthRoleRevokePermissionRequest {
        role: role.to_owned(),
        key: key.into(),
        range_end: range_end.into(),
    };
    admin.role_revoke_permission(request).await?;
    Ok(())
}

/// Sets the same password again, which invalidates the user's tokens.
pub async fn reset_password(admin: &Client, user: &str) -> Result<()> {
    set_password(admin, user, PASSWORD).await
}

pub async fn set_password(admin: &Client, user: &str, password: &str) -> Result<()> {
    let request = pb::AuthUserChangePasswordRequest {
        name: user.to_owned(),
        password: password.to_owned(),
        ..Default::default()
    };
    admin.user_change_password(request).await?;
    Ok(())
}

pub async fn delete(admin: &Client, user: &str) -> Result<()> {
    admin
        .user_delete(pb::AuthUserDeleteRequest { name: user.into() })
        .await?;
    Ok(())
}

/// Whether etcd accepts this password.
pub async fn accepts(client: &Client, user: &str, password: &str) -> Result<bool> {
    let name = user.to_owned();
    let password = password.to_owned();
    match client
        .authenticate(pb::AuthenticateRequest { name, password })
        .await
    {
        Err(status) if status.message().contains("authentication failed") => Ok(false),
        result => Ok(result.map(|_| true)?),
    }
}

/// Describes all users and roles.
pub async fn describe(admin: &Client) -> Result<Vec<String>> {
    let mut lines = Vec::new();
    for name in admin.user_list(pb::AuthUserListRequest {}).await?.users {
        let user = admin
            .user_get(pb::AuthUserGetRequest { name: name.clone() })
            .await?;
        lines.push(format!("user {name}: {:?}", user.roles));
    }
    let roles: Response<pb::AuthRoleListResponse> =
        admin.unary("/etcdserverpb.Auth/RoleList", ()).await?;
    for name in roles.into_inner().roles {
        let role = admin
            .role_get(pb::AuthRoleGetRequest { role: name.clone() })
            .await?;
        lines.push(format!("role {name}: {:?}", role.perm));
    }
    Ok(lines)
}

/// Logs in and returns the token.
pub async fn token(client: &Client, user: &str) -> Result<String> {
    let name = user.to_owned();
    let password = PASSWORD.to_owned();
    let request = pb::AuthenticateRequest { name, password };
    Ok(client.authenticate(request).await?.token)
}

/// Returns a clone of `client` with a token of `user` that is never renewed.
pub async fn login(client: &Client, user: &str) -> Result<Client> {
    client.with("token", &token(client, user).await?)
}

/// Returns etcd's flag for JWTs that are valid for `ttl`. Writes the key into `dir`.
pub fn jwt_flag(dir: &Path, ttl: &str) -> Result<String> {
    let key = dir.join("jwt.key");
    fs::write(&key, PASSWORD)?;
    let key = key.display();
    Ok(format!(
        "--auth-token=jwt,sign-method=HS256,priv-key={key},ttl={ttl}"
    ))
}

/// Whether a gateway answered from its replica.
pub fn is_local<T>(response: &Response<T>) -> bool {
    let served_by = response.metadata().get("meridian-served-by");
    served_by.is_some_and(|by| by == "local")
}

/// Waits until a gateway serves this client's linearizable reads of `key` from its replica.
pub async fn wait_for_local_reads(client: &Client, key: &'static str) -> Result<()> {
    eventually(TIMEOUT, "the read is local", || async {
        let response: Response<()> = client
            .unary("/etcdserverpb.KV/Range", request::get(key))
            .await?;
        ensure!(is_local(&response), "the home served it");
        Ok(())
    })
    .await
}

/// Writes `password` to `dir/name`, and returns the configuration lines that log in as root with it.
pub fn login_config(dir: &Path, name: &str, password: &str) -> Result<String> {
    let file = dir.join(name);
    fs::write(&file, format!("{password}\n")).context("write a password")?;
    Ok(format!("user = \"root\"\npassword_file = {file:?}"))
}
