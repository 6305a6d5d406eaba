//! Reads `[admin]` and the security settings that all listeners share.

use std::path::Path;

use super::NO_DEFAULT;
use crate::{
    Admin, AdminAddress, Browsers, ClientAuth, DnsTls, FilePair, ServerTls,
    section::{Raw, Section, Wrong},
    values,
};

pub(super) fn admin(admin: &mut Section<'_>, folder: &Path) -> Option<Admin> {
    let listen = admin.required("listen", NO_DEFAULT, |raw| {
        match values::text(raw, "")
            .ok()
            .and_then(|text| text.strip_prefix("unix:"))
        {
            None | Some("") => values::address(raw).map(AdminAddress::Tcp),
            Some(path) => Ok(AdminAddress::Unix(folder.join(path))),
        }
    });
    let token_file = admin.optional("token_file", |raw| {
        values::readable(
            raw,
            folder,
            "give the path of a readable file with one token per line",
        )
    });
    let operators = admin.list("operators", |raw| {
        values::text(raw, "give the common name of a client certificate").map(str::to_owned)
    });
    // Health probes have no client certificate.
    let tls = admin.section("tls", |tls| {
        tls_with_default(tls, folder, ClientAuth::Optional)
    });
    let browsers = browsers(admin);
    let read = Admin {
        listen: listen?,
        token_file: token_file?,
        operators: operators?.unwrap_or_default(),
        tls: tls?,
        browsers: browsers?,
    };
    let report = |key, problem: &str, fix: &str| admin.report(key, false, Wrong::new(problem, fix));
    // The CA may issue certificates to nodes and applications too, so it is not enough by itself.
    let has_ca = read.tls.as_ref().is_some_and(|tls| tls.client_ca.is_some());
    match (has_ca, read.operators.is_empty()) {
        (true, true) => report(
            "operators",
            "is missing",
            "list the common names of the operators' client certificates",
        ),
        (false, false) => report(
            "operators",
            "has no effect without a CA",
            "set admin.tls.client_ca",
        ),
        _ => {}
    }
    if read.tls.is_some() && read.listen.tcp().is_none() {
        report(
            "tls",
            "has no effect on a Unix socket",
            "remove it, or listen on a TCP address",
        );
    }
    Some(read)
}

pub(super) fn tls(tls: &mut Section<'_>, folder: &Path) -> Option<ServerTls> {
    tls_with_default(tls, folder, ClientAuth::Required)
}

fn tls_with_default(
    tls: &mut Section<'_>,
    folder: &Path,
    default: ClientAuth,
) -> Option<ServerTls> {
    for key in ["client_auth", "client_crl"] {
        if tls.has(&[key]) && !tls.has(&["client_ca"]) {
            tls.report(
                key,
                false,
                Wrong::new("has no effect without a CA", "set client_ca"),
            );
        }
    }
    let file = |raw: &Raw| values::file(raw, folder);
    let cert = tls.required("cert", "give the server's certificate", file);
    let key = tls.required("key", "give the key that cert belongs to", file);
    let client_ca = tls.optional("client_ca", file);
    let client_auth = tls.optional("client_auth", client_auth);
    let client_crl = tls.optional("client_crl", file);
    let client_ca = client_ca?;
    Some(ServerTls {
        identity: FilePair {
            cert: cert?,
            key: key?,
        },
        client_auth: client_auth?.or(client_ca.is_some().then_some(default)),
        client_ca,
        client_crl: client_crl?,
    })
}

pub(super) fn dns_tls(section: &mut Section<'_>, folder: &Path) -> Option<DnsTls> {
    let listen = section.required(
        "listen",
        "give an address, as in \"0.0.0.0:853\"",
        values::address,
    );
    let tls = tls(section, folder);
    Some(DnsTls {
        listen: listen?,
        tls: tls?,
    })
}

pub(super) fn browsers(section: &mut Section<'_>) -> Option<Browsers> {
    let origins = section.list("allowed_origins", origin);
    let hosts = section.list("allowed_hosts", host);
    Some(Browsers {
        allowed_origins: origins?.unwrap_or_default(),
        allowed_hosts: hosts?.unwrap_or_default(),
    })
}

fn client_auth(raw: &Raw) -> Result<ClientAuth, Wrong> {
    const FIX: &str = "give \"required\" or \"optional\"";
    match values::text(raw, FIX)? {
        "required" => Ok(ClientAuth::Required),
        "optional" => Ok(ClientAuth::Optional),
        other => Err(Wrong::new(format!("{other:?} is not a known mode"), FIX)),
    }
}

/// Returns the origin as a browser sends it: in lowercase and without a default port.
fn origin(raw: &Raw) -> Result<String, Wrong> {
    const FIX: &str =
        "give SCHEME://HOST[:PORT] without a path, as in \"https://ui.example.org\", or \"*\"";
    let text = values::text(raw, FIX)?.to_ascii_lowercase();
    match text.split_once("://") {
        Some((scheme, host)) if !host.is_empty() && !host.contains(['/', '*', '@', ' ']) => {
            let default_port = if scheme == "https" { ":443" } else { ":80" };
            Ok(text.trim_end_matches(default_port).to_owned())
        }
        _ if text == "*" => Ok(text),
        _ => Err(Wrong::new(format!("{text:?} is not an origin"), FIX)),
    }
}

fn host(raw: &Raw) -> Result<String, Wrong> {
    const FIX: &str =
        "give a name without a port, as in \"etcd.example.org\" or \"*.example.org\", or \"*\"";
    let text = values::text(raw, FIX)?.to_ascii_lowercase();
    let is_label = |label: &str| {
        !label.is_empty()
            && label
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_'))
    };
    if text == "*"
        || text
            .strip_prefix("*.")
            .unwrap_or(&text)
            .split('.')
            .all(is_label)
    {
        Ok(text)
    } else {
        Err(Wrong::new(format!("{text:?} is not a host name"), FIX))
    }
}
