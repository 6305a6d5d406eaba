//! SASL logins with DIGEST-MD5 (RFC 2831) and Kerberos (RFC 4752). As in ZooKeeper, they only identify the client:
//! later messages are neither signed nor encrypted.

use std::{
    collections::HashMap,
    io,
    net::SocketAddr,
    path::Path,
    time::{Duration, Instant},
};

use aws_lc_rs::constant_time::verify_slices_are_equal;
use bytes::Bytes;
use md5::{Digest, Md5};
use meridian_runtime::tls::{Reloading, TlsError};
use parking_lot::Mutex;

use crate::{
    client::Client,
    kerberos::{self, Acceptor, Keytab, ReplayCache},
    proto::{ClientRequest, Error},
    sessions::random_bytes,
    settings::SaslSettings,
};

/// The realm and the server name that ZooKeeper's clients use with DIGEST-MD5.
const REALM: &str = "zk-sasl-md5";

/// Kerberos tickets from Active Directory reach 48 kB.
const TOKEN_BYTES_MAX: usize = 64 << 10;

const WARNING_INTERVAL: Duration = Duration::from_secs(1);

/// The server side of SASL. It reloads its files when they change.
pub(crate) struct Sasl {
    pub(crate) config: SaslSettings,
    users: Option<Reloading<HashMap<String, String>>>,
    keytab: Option<Reloading<Keytab>>,
    replays: Mutex<ReplayCache>,
    warned: Mutex<Option<Instant>>,
}

/// A login that waits for the client's next token.
pub(crate) enum Exchange {
    Digest { nonce: String },
    Kerberos(Box<Acceptor>),
}

/// The token for the client, and the client's id if the login is complete.
type LoginStep = (Option<Bytes>, Option<String>);

impl Sasl {
    /// Loads the files.
    pub(crate) fn new(config: SaslSettings) -> Result<Self, TlsError> {
        Ok(Self {
            users: config.users_file.as_deref().map(load_users).transpose()?,
            keytab: config.keytab.as_deref().map(load_keytab).transpose()?,
            replays: Mutex::default(),
            warned: Mutex::default(),
            config,
        })
    }

    /// Returns the password that `users_file` has for `user` now.
    pub(crate) fn password_of(&self, user: &str) -> Option<String> {
        self.users.as_ref()?.current().get(user).cloned()
    }

    /// Answers a client's token. The protocol cannot carry the reason for a failure, so it is logged.
    pub(crate) fn step(
        &self,
        exchange: &mut Option<Exchange>,
        token: &[u8],
        client: SocketAddr,
    ) -> Result<LoginStep, Error> {
        self.try_step(exchange, token).map_err(|reason| {
            let mut warned = self.warned.lock();
            if warned.is_none_or(|time| time.elapsed() >= WARNING_INTERVAL) {
                *warned = Some(Instant::now());
                tracing::warn!(%client, reason, "ZooKeeper SASL login failed");
            }
            if self.config.required {
                Error::SaslRequired
            } else {
                Error::AuthFailed
            }
        })
    }

    fn try_step(
        &self,
        exchange: &mut Option<Exchange>,
        token: &[u8],
    ) -> Result<LoginStep, &'static str> {
        let users = || {
            self.users
                .as_ref()
                .ok_or("DIGEST-MD5 needs gateway.zookeeper.sasl.users_file")
        };
        // The protocol does not name the mechanism. Only Kerberos starts with a token of the client.
        let (next, challenge) = match exchange.take() {
            _ if token.len() > TOKEN_BYTES_MAX => return Err("the token is too large"),
            None if token.first() == Some(&kerberos::INITIAL_TOKEN) => {
                let keytab = self
                    .keytab
                    .as_ref()
                    .ok_or("Kerberos needs gateway.zookeeper.sasl.keytab")?;
                let (acceptor, challenge) = Acceptor::new(&keytab.current(), &self.replays, token)?;
                (Exchange::Kerberos(Box::new(acceptor)), challenge)
            }
            None => {
                let nonce = users().map(|_| new_nonce())?;
                let challenge = format!(
                    r#"realm="{REALM}",nonce="{nonce}",qop="auth",charset=utf-8,algorithm=md5-sess"#
                );
                (Exchange::Digest { nonce }, challenge.into())
            }
            Some(Exchange::Digest { nonce }) => {
                let verified = verify_digest(&users()?.current(), &nonce, token);
                return verified.ok_or("wrong user or password");
            }
            Some(Exchange::Kerberos(mut acceptor)) => match acceptor.step(token)? {
                Some(challenge) => (Exchange::Kerberos(acceptor), challenge),
                None => {
                    return Ok((
                        None,
                        Some(acceptor.id(self.config.remove_host, self.config.remove_realm)),
                    ));
                }
            },
        };
        *exchange = Some(next);
        Ok((Some(challenge.into()), None))
    }
}

fn load_users(file: &Path) -> Result<Reloading<HashMap<String, String>>, TlsError> {
    Reloading::list(file, parse_login, "write one USER:PASSWORD on each line")
}

fn load_keytab(file: &Path) -> Result<Reloading<Keytab>, TlsError> {
    const FORMAT: &str =
        "use a keytab with a key of type aes256-cts-hmac-sha1-96 or aes128-cts-hmac-sha1-96";
    let file = file.to_owned();
    Reloading::new(vec![file.clone()], move || {
        let bytes = std::fs::read(&file)
            .map_err(|error| TlsError::new(&file, error, "check its permissions"))?;
        Keytab::parse(bytes.into())
            .ok_or_else(|| TlsError::new(&file, "has unusable contents", FORMAT))
    })
}

/// Splits a line of the form `USER:PASSWORD`. Spaces around either part are not part of it.
pub(crate) fn parse_login(line: &str) -> Option<(String, String)> {
    let (user, password) = line.split_once(':')?;
    let [user, password] = [user, password].map(|part| part.trim().to_owned());
    (!password.is_empty()).then_some((user, password))
}

fn new_nonce() -> String {
    format!("{:032x}", u128::from_be_bytes(random_bytes()))
}

/// The `name=value` pairs of a DIGEST-MD5 message.
struct Directives(HashMap<String, String>);

impl Directives {
    fn parse(message: &[u8]) -> Option<Self> {
        let mut directives = HashMap::new();
        let mut rest = str::from_utf8(message).ok()?;
        while let Some((name, after)) = rest.split_once('=') {
            let mut characters = after.chars();
            let mut value = String::new();
            let mut is_quoted = false;
            while let Some(character) = characters.next() {
                match character {
                    '"' => is_quoted = !is_quoted,
                    '\\' if is_quoted => value.push(characters.next()?),
                    ',' if !is_quoted => break,
                    _ if is_quoted || !character.is_whitespace() => value.push(character),
                    _ => {}
                }
            }
            directives.insert(
                name.trim_matches([',', ' ', '\t', '\r', '\n'])
                    .to_ascii_lowercase(),
                value,
            );
            rest = characters.as_str();
        }
        Some(Self(directives))
    }

    fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    /// Returns the proof of the client (`method` is `AUTHENTICATE`) or of the server (it is empty).
    fn proof(&self, password: &str, method: &str, encode: fn(&str) -> Vec<u8>) -> String {
        let hex = |text: &[u8]| format!("{:032x}", u128::from_be_bytes(Md5::digest(text).into()));
        let [nonce, cnonce, count, uri] =
            ["nonce", "cnonce", "nc", "digest-uri"].map(|name| self.get(name));
        let login = [self.get("username"), self.get("realm"), password].map(encode);
        let acting_as = self
            .0
            .get("authzid")
            .map(|id| format!(":{id}"))
            .unwrap_or_default();
        let nonces = format!(":{nonce}:{cnonce}{acting_as}");
        let secret = hex(&[&Md5::digest(login.join(&b':'))[..], nonces.as_bytes()].concat());
        let target = hex(format!("{method}:{uri}").as_bytes());
        hex(format!("{secret}:{nonce}:{count}:{cnonce}:auth:{target}").as_bytes())
    }
}

/// The RFC hashes names and passwords in ISO 8859-1 if they fit. Some clients always use UTF-8.
fn latin1(text: &str) -> Vec<u8> {
    let bytes: Result<_, _> = text.chars().map(u8::try_from).collect();
    bytes.unwrap_or_else(|_| text.into())
}

/// Like ZooKeeper, this ignores an `authzid`: the client acts as the user whose password it has.
fn verify_digest(users: &HashMap<String, String>, nonce: &str, token: &[u8]) -> Option<LoginStep> {
    let response = Directives::parse(token).filter(|response| {
        response.get("nonce") == nonce && response.get("digest-uri").starts_with("zookeeper/")
    })?;
    let (user, password) = users.get_key_value(response.get("username"))?;
    let encodings: [fn(&str) -> Vec<u8>; 2] = [latin1, |text| text.into()];
    let encode = encodings.into_iter().find(|encode| {
        let expected = response.proof(password, "AUTHENTICATE", *encode);
        verify_slices_are_equal(expected.as_bytes(), response.get("response").as_bytes()).is_ok()
    })?;
    let proof = format!("rspauth={}", response.proof(password, "", encode));
    Some((Some(proof.into()), Some(user.clone())))
}

/// Reads a line of a users file and a DIGEST-MD5 response, for `fuzz/`.
#[doc(hidden)]
pub fn fuzz(input: &[u8]) {
    let _ = parse_login(&String::from_utf8_lossy(input));
    let users = HashMap::from([("alice".to_owned(), new_nonce())]);
    assert!(
        verify_digest(&users, "nonce", input).is_none(),
        "a login needs no password"
    );
}

impl Client {
    /// Logs in with DIGEST-MD5.
    pub async fn log_in_with_password(&mut self, user: &str, password: &str) -> io::Result<()> {
        let challenge = Directives::parse(&self.send_token(Vec::new()).await?);
        let challenge = challenge.filter(|challenge| !challenge.get("nonce").is_empty());
        let challenge =
            challenge.ok_or_else(|| io::Error::other("the server does not offer DIGEST-MD5"))?;
        let [user, realm, nonce] = [user, challenge.get("realm"), challenge.get("nonce")]
            .map(|text| text.replace('\\', "\\\\").replace('"', "\\\""));
        let response = format!(
            r#"charset=utf-8,username="{user}",realm="{realm}",nonce="{nonce}",cnonce="{}",nc=00000001,qop=auth,digest-uri="zookeeper/{REALM}""#,
            new_nonce()
        );
        let directives = Directives::parse(response.as_bytes()).expect("all values are escaped");
        let proof = |method| directives.proof(password, method, latin1);
        let reply = self
            .send_token(format!("{response},response={}", proof("AUTHENTICATE")).into())
            .await?;
        let is_proven =
            Directives::parse(&reply).is_some_and(|reply| reply.get("rspauth") == proof(""));
        if is_proven {
            Ok(())
        } else {
            Err(io::Error::other("the server rejected the login"))
        }
    }

    /// Logs in with the newest service ticket in the contents of a Kerberos credential cache.
    pub async fn log_in_with_ticket(&mut self, cache: Bytes) -> io::Result<()> {
        let missing = "the file has no AES service ticket. Get one with `kvno zookeeper/HOST`";
        let (key, token) = kerberos::initiate(cache).ok_or_else(|| io::Error::other(missing))?;
        let answer = key.answer_offer(&self.send_token(token).await?);
        let answer = answer.ok_or_else(|| io::Error::other("the server rejected the ticket"))?;
        self.send_token(answer).await.map(drop)
    }

    async fn send_token(&mut self, token: Vec<u8>) -> io::Result<Bytes> {
        let response = self
            .call(ClientRequest::Sasl {
                token: token.into(),
            })
            .await?;
        match response.header.error {
            0 => response.parse(),
            _ => Err(io::Error::other("the server rejected the login")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_and_stray_spaces_are_no_part_of_a_login() {
        let file = "# USER:PASSWORD\r\n#bob:former\r\n ann : two words:#1 \r\n";
        let expected = [("ann".to_owned(), "two words:#1".to_owned())];
        let logins = meridian_runtime::text::entries(file).map(parse_login);
        assert_eq!(logins.collect::<Option<Vec<_>>>().unwrap(), expected);
    }
}
