//! The protocol with which machines make requests about the installation to a hub, and the tokens with which machines join.
//!
//! 1. The caller connects to the hub's TCP port with TLS. It verifies the hub by the hub's key if it knows that key, and
//!    otherwise by the installation's root.
//! 2. The caller signs keying material of the TLS session with its node key. The signature is therefore useless in any
//!    other session.
//! 3. The caller sends one line of JSON with its key, the signature and a [`HubRequest`]. The hub responds with one line: a
//!    [`Reply`] or a [`Refusal`].
//!
//! The caller needs no certificate, so a new machine can join, and a node whose certificate has expired can renew it.
//! `server.rs` is the hub's side.

use std::{fmt, net::IpAddr, str::FromStr, sync::Arc, time::Duration};

use anyhow::{Context, Result, anyhow};
use aws_lc_rs::digest::{SHA256, digest};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use meridian_advice::Advice;
use meridian_link::route::{Router, Service};
use meridian_macros::async_trait;
use meridian_revlog::Epoch;
use meridian_runtime::{tls::provider, unix_ms};
use rustls::{ClientConfig, ConnectionCommon, version::TLS13};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader},
    time::{Instant, sleep, timeout},
};
use tokio_rustls::TlsConnector;

use crate::{
    clients::Clients,
    invitation::{Grant, Invitation},
    keys::{HUB_NAME, Key, PUBLIC_KEY_BYTES, PublicKey},
    record::{
        Address, INVITATION_MS_MAX, Machine, Record, Role,
        removal::{Departure, RecoveryAuthor},
    },
    settings::{
        Digest, Edit, SharedSettings,
        progress::{Lagging, MachineReport, Summary, TurnRefusal},
    },
};

/// How long a hub may take to respond, and how long it holds a [`HubRequest::Sync`].
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The largest request. Enough for a change of settings with a few certificates.
pub const REQUEST_BYTES_MAX: u64 = 128 << 10;

pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(500);
const REPLY_BYTES_MAX: u64 = 4 << 20;
const SECRET_BYTES: usize = 16;
const TOKEN_HUBS_MAX: usize = 4;

const OTHER_ROOT: &str = "its CA is not the one in the token, so the token is damaged or belongs to another installation";

/// A token that lets machines join. As text, it is `ROLE:REGION:BASE64`.
#[derive(Clone)]
pub struct Token {
    /// The role that the token allows.
    pub role: Role,
    /// The region that the token allows.
    pub region: String,
    /// The key of the root CA.
    pub root: PublicKey,
    /// Proves that the token is genuine.
    pub secret: Vec<u8>,
    /// The addresses of some hubs.
    pub hubs: Vec<String>,
}

impl Token {
    /// The longest lifetime of a token that is not reusable. Hubs shorten any longer lifetime.
    pub const LIFETIME_MAX: Duration = Duration::from_millis(INVITATION_MS_MAX.unsigned_abs());

    /// Creates a token on the machine that has the key `inviter`. The token is valid for `lifetime`, once a hub has stored
    /// the invitation.
    pub fn new(
        record: &Record,
        inviter: &PublicKey,
        root: PublicKey,
        (role, region): (Role, &str),
        lifetime: Duration,
    ) -> Result<(Self, Invitation)> {
        let mut secret = vec![0; SECRET_BYTES];
        aws_lc_rs::rand::fill(&mut secret).context("cannot create a secret")?;
        let expires = unix_ms().saturating_add(lifetime.as_millis().try_into()?);
        let invitation = Invitation {
            hash: token_hash(&secret),
            kept_id: None,
            region: region.to_owned(),
            role,
            expires,
            is_reusable: false,
            grant: Grant::default(),
        };
        // Choose the hubs to name. The inviter comes first, because only the inviter is known to run. One hub of each site
        // follows, so that the token survives the loss of a region.
        let mut hubs = record.hubs();
        let mut regions = std::collections::BTreeSet::new();
        hubs.sort_by_cached_key(|hub| (hub.key != *inviter, !regions.insert(hub.region.clone())));
        let mut entries = std::collections::BTreeSet::new();
        hubs.retain(|hub| entries.insert(hub.entry_from(region)));
        hubs.truncate(TOKEN_HUBS_MAX);
        // Put the hubs with short certificate chains first. The first hub that responds certifies the machine, and chains
        // have a limited length.
        hubs.sort_by_key(|hub| hub.state.depth);
        let hubs = hubs.iter().map(|hub| hub.entry_from(region)).collect();
        Ok((
            Self {
                role,
                region: region.to_owned(),
                root,
                secret,
                hubs,
            },
            invitation,
        ))
    }

    /// Returns what `record` stores of this token, unless the token has been used or revoked.
    pub fn invitation<'a>(&self, record: &'a Record) -> Option<&'a Invitation> {
        let hash = token_hash(&self.secret);
        record
            .invitations
            .iter()
            .find(|invitation| invitation.hash == hash)
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = [&self.root.0, &self.secret, self.hubs.join(",").as_bytes()].concat();
        write!(
            f,
            "{}:{}:{}",
            self.role,
            self.region,
            URL_SAFE_NO_PAD.encode(bytes)
        )
    }
}

impl FromStr for Token {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        // Mail programs and terminals wrap long lines.
        let text: String = text.split_whitespace().collect();
        let parse = || {
            let (role, rest) = text.split_once(':')?;
            let (region, rest) = rest.split_once(':')?;
            let bytes = URL_SAFE_NO_PAD.decode(rest).ok()?;
            let (root, rest) = bytes.split_at_checked(PUBLIC_KEY_BYTES)?;
            let (secret, hubs) = rest.split_at_checked(SECRET_BYTES)?;
            Some(Self {
                role: serde_json::from_value(role.into()).ok()?,
                region: region.to_owned(),
                root: PublicKey(root.to_vec()),
                secret: secret.to_vec(),
                hubs: str::from_utf8(hubs)
                    .ok()?
                    .split(',')
                    .map(str::to_owned)
                    .collect(),
            })
        };
        parse().context(format!(
            "the token is malformed. Copy all of it from the output of `{}`, on one line",
            Advice::Token
        ))
    }
}

pub(crate) fn hash(bytes: &[u8]) -> Vec<u8> {
    digest(&SHA256, bytes).as_ref().to_vec()
}

/// Returns the *ticket* of a token: a hash of its secret, which a caller shows before TLS begins.
///
/// The ticket proves that the caller has the token. It cannot be derived from the record (the installation's list of machines), and
/// is not enough to join.
pub(crate) fn ticket(secret: &[u8]) -> Vec<u8> {
    hash(secret)
}

/// Returns what the record stores of a token's secret.
pub(crate) fn token_hash(secret: &[u8]) -> Vec<u8> {
    hash(&ticket(secret))
}

/// A request to a hub. Each request can be repeated. The module `permissions` says who may make which request.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HubRequest {
    /// Adds the caller to the installation.
    Join {
        /// The secret from the token.
        secret: Vec<u8>,
        /// The caller.
        machine: Machine,
        /// The client CA of a new hub. The hub's intermediate CA has the same key.
        client_ca: String,
        /// The caller's [`Record::FORMAT`].
        format: u32,
    },
    /// Reports the caller's first start.
    Start,
    /// Asks for the record, and for the settings that the caller may have. This is a long poll: the hub delays its reply while the
    /// caller's copies of both are current.
    Sync(SyncRequest),
    /// Asks for a new certificate.
    Renew,
    /// Makes tokens valid.
    Invite(Vec<Invitation>),
    /// Ends the token with this [`Invitation::id`].
    RevokeToken(String),
    /// Sets [`Record::endorsement`].
    Endorse(String),
    /// Replaces the operator's own CA for client certificates with these PEM certificates. Empty text removes that CA.
    SetClientCa(String),
    /// Removes the caller.
    Leave,
    /// Performs a step of `meridian leave --all`, which keeps the caller's site.
    End(EndStep),
    /// Removes a machine whose keys may be in other hands.
    Remove {
        /// `REGION/NAME`.
        id: String,
        /// Whether everything that the machine has issued or known becomes invalid. Nothing may delay such a removal.
        is_stolen: bool,
        /// Whether the removal is meant for the earlier machines with that name, and not for the present machine.
        is_former: bool,
    },
    /// Ends the token with this [`Invitation::id`], and removes all gateways that have joined with it as stolen.
    RemoveGatewaysOf(String),
    /// Makes this hub refuse the stolen machine with this name, and remove that machine when it can. This works without a home.
    LockOut(String),
    /// Asks for the settings and the outlook (a hub's report of its data and of the home). A suspended hub sends this once it has
    /// received the removal that it had missed.
    CatchUp,
    /// Ends the caller's suspension.
    Resume,
    /// Adds client certificates to the record.
    AddClients(Clients),
    /// Revokes the certificates of the client with this name.
    RevokeClient(String),
    /// Creates a new root.
    RotateRoot,
    /// Makes the new root, which has this key, the only root.
    RetireRoot(PublicKey),
    /// Asks which machines do not enforce this [`Record::access_version`] yet.
    Lagging(i64),
    /// Asks for the last recovery that the hub knows.
    LastRecovery,
    /// Reports a conflict: the hub has removed the caller, but the caller follows a recovery that the hub has missed.
    MissedRecovery,
    /// Reports that the caller has a new address.
    Move(Address),
    /// Asks whether the hub sees a working home, and which data its machine has.
    Outlook,
    /// Checks a request and changes nothing.
    DryRun(Box<HubRequest>),
    /// Shows, changes or rolls out the shared settings.
    Settings(SettingsRequest),
}

impl HubRequest {
    /// Gets the record and the settings at once.
    pub const FETCH: Self = Self::Sync(SyncRequest {
        version: None,
        settings: None,
        report: None,
    });
}

/// The steps that end an installation, in their order.
#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EndStep {
    /// Removes all machines outside the caller's site, which must be the home. That site goes on serving.
    RemoveOthers,
    /// Makes the site's machines restart without their hubs and gateways.
    ///
    /// The request triggers the restart, and fails as unavailable until the machine has restarted. The caller repeats it until then.
    StopServing,
    /// Stops the node of such a machine for good.
    Exit,
}

/// What the caller of [`HubRequest::Sync`] has.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct SyncRequest {
    /// The version of the caller's record.
    pub(crate) version: Option<i64>,
    /// The digest of the settings that this hub has last sent to the caller.
    pub(crate) settings: Option<Digest>,
    /// The caller's state. The hub counts the caller as running while this request is open.
    pub(crate) report: Option<MachineReport>,
}

/// A request about the shared settings. These requests work without a home.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SettingsRequest {
    /// Changes the settings, and asks for a [`Summary`].
    Edit(Edit),
    /// Asks for a [`Summary`] of the settings that the caller may have.
    Show,
    /// Asks whether the caller may restart now.
    Turn,
    /// Moves the home to this region, before or after a restart.
    Switchover(String),
}

impl HubRequest {
    /// Returns the token's secret, if this is a request to join or its dry run.
    fn join_secret(&self) -> Option<&[u8]> {
        match self {
            Self::Join { secret, .. } => Some(secret),
            Self::DryRun(inner) => inner.join_secret(),
            _ => None,
        }
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Envelope {
    pub(crate) key: PublicKey,
    pub(crate) signature: String,
    pub(crate) request: HubRequest,
}

/// A hub's response.
#[derive(Default, Serialize, Deserialize)]
pub struct Reply {
    /// The hub's clock, in Unix milliseconds.
    pub time: i64,
    /// The record, unless the caller has it.
    pub record: Option<Record>,
    /// The root certificate, for a machine that joins.
    pub root: String,
    /// The chain of the caller's certificate, or of a new hub's intermediate CA.
    pub chain: String,
    /// The password of [`Record::user`], for a new hub.
    pub password: Option<String>,
    /// The key of [`Record::archive`], for a new hub.
    pub archive_key: Option<String>,
    /// The version of the hub's etcd program, for a site's machine or a witness that checks whether it can join.
    pub etcd_version: Option<String>,
    /// The answer to [`HubRequest::LastRecovery`].
    pub recovery: Option<LastRecovery>,
    /// The settings that the caller may have, if it has asked for them or joins.
    pub settings: Option<SharedSettings>,
    /// The answer to [`SettingsRequest::Edit`] or [`SettingsRequest::Show`].
    pub summary: Option<Summary>,
    /// The answer to [`SettingsRequest::Turn`].
    pub(crate) turn: Option<Result<(), TurnRefusal>>,
    /// The answer to [`HubRequest::Lagging`].
    pub lagging: Option<Lagging>,
    /// The answer to [`EndStep::StopServing`]: the shell command that starts the machine's member as plain etcd, if it has one.
    pub plain_etcd: Option<String>,
    /// The answer to [`HubRequest::Outlook`].
    pub outlook: Option<meridian_site::Outlook>,
}

/// The last recovery that a hub knows.
#[derive(Serialize, Deserialize)]
pub struct LastRecovery {
    /// The recovery's epoch, or zero if there was no recovery.
    pub(crate) epoch: Epoch,
    pub(crate) author: Option<RecoveryAuthor>,
}

impl LastRecovery {
    pub(crate) fn of(record: &Record) -> Self {
        Self {
            epoch: record.recovery_epoch(),
            author: record.recovered_by.clone(),
        }
    }
}

/// Why a request failed.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum Refusal {
    /// The request may succeed later, or at another hub.
    #[error("{0}")]
    Unavailable(String),
    /// Repeating the request does not help.
    #[error("{0}")]
    Rejected(String),
    /// The hub's record does not list the caller, which may just mean that the record is outdated. The value is the epoch
    /// of the record's last recovery.
    #[error("the installation does not list this machine")]
    NotListed(Epoch),
    /// The caller is no longer part of the installation.
    #[error("{}", Departure::Removed)]
    Removed,
}

impl Refusal {
    pub(crate) fn rejected(error: anyhow::Error) -> Self {
        Self::Rejected(error.to_string())
    }

    pub(crate) fn unavailable(error: impl Into<anyhow::Error>) -> Self {
        Self::Unavailable(format!("{:#}", error.into()))
    }
}

/// Returns the bytes that the caller signs. They are unique to the TLS session.
pub(crate) fn challenge<T>(session: &ConnectionCommon<T>) -> Result<Vec<u8>> {
    let material =
        session.export_keying_material([0; 32], b"EXPORTER-meridian-installation", None)?;
    Ok([b"meridian request 1\0".as_slice(), &material].concat())
}

pub(crate) async fn send(
    stream: &mut (impl AsyncWrite + Unpin),
    message: &impl Serialize,
) -> Result<()> {
    stream
        .write_all((serde_json::to_string(message)? + "\n").as_bytes())
        .await?;
    Ok(stream.flush().await?)
}

pub(crate) async fn receive<T: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
    limit: u64,
) -> Result<T> {
    let mut line = Vec::new();
    BufReader::new(stream.take(limit))
        .read_until(b'\n', &mut line)
        .await?;
    serde_json::from_slice(&line)
        .context("the message is incomplete or from an incompatible release")
}

/// A hub's address and, if it is known, its key.
pub(crate) type HubAddress = (String, Option<PublicKey>);

/// The sender of a request.
#[derive(Clone, Copy)]
pub(crate) struct Caller<'a> {
    pub(crate) key: &'a Key,
    /// The hub must have a certificate from this CA, unless the hub's key is known.
    pub(crate) root: &'a PublicKey,
}

/// Carries requests to hubs.
#[async_trait]
pub(crate) trait Network: Send + Sync {
    async fn call(
        &self,
        caller: Caller<'_>,
        hub: &HubAddress,
        request: &HubRequest,
    ) -> Result<Reply, Refusal>;

    /// Resolves a DNS name or an IP address. Returns an empty list if that fails.
    async fn resolve(&self, host: &str) -> Vec<IpAddr>;

    /// Whether the host at `address` refuses a connection, which shows that it is up and that no node runs there.
    async fn refuses(&self, address: &str) -> bool;

    /// Tries `hubs` in turn until one of them accepts or rejects the request, like the function [`call_any`].
    async fn call_any(
        &self,
        caller: Caller<'_>,
        hubs: &[HubAddress],
        request: &HubRequest,
        limit: Duration,
    ) -> Result<Reply, Refusal> {
        let deadline = Instant::now() + limit;
        loop {
            let mut problems = Vec::new();
            for hub in hubs {
                match self.call(caller, hub, request).await {
                    Err(problem @ (Refusal::Unavailable(_) | Refusal::NotListed(_))) => {
                        problems.push(problem.to_string())
                    }
                    decided => return decided,
                }
            }
            if Instant::now() >= deadline
                && let Some(problem) = problems.iter().find(|problem| problem.contains(OTHER_ROOT))
            {
                return Err(Refusal::Unavailable(format!(
                    "{problem}. Copy the token again, or create a new one with `{}`",
                    Advice::Token
                )));
            }
            if Instant::now() >= deadline {
                let token = match request.join_secret() {
                    Some(_) => {
                        "that you have copied the token up to its end, which has the addresses, "
                    }
                    None => "",
                };
                return Err(Refusal::Unavailable(format!(
                    "no hub can serve the request: {}. Check {token}that `{run}` runs there, that the port is open and that the clocks agree. \
                     A change also needs a working home: see `{status}`",
                    problems.join("; "),
                    run = Advice::Run,
                    status = Advice::Status
                )));
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

#[async_trait]
impl Network for Router {
    async fn call(
        &self,
        caller: Caller<'_>,
        hub: &HubAddress,
        request: &HubRequest,
    ) -> Result<Reply, Refusal> {
        call(self, caller, hub, request).await
    }

    async fn resolve(&self, host: &str) -> Vec<IpAddr> {
        let found = timeout(CONNECT_TIMEOUT, tokio::net::lookup_host((host, 0))).await;
        let addresses = found.into_iter().flatten().flatten();
        addresses.map(|address| address.ip()).collect()
    }

    async fn refuses(&self, address: &str) -> bool {
        self.is_stopped(address).await
    }
}

async fn call(
    router: &Router,
    Caller { key, root }: Caller<'_>,
    (address, hub_key): &HubAddress,
    request: &HubRequest,
) -> Result<Reply, Refusal> {
    let exchange = async {
        let builder =
            ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13])?;
        let config = match hub_key {
            Some(known) => builder
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(known.clone())),
            None => builder.with_root_certificates(root.as_root()?),
        };
        let config = config.with_no_client_auth();
        let connect = async {
            let stream = router.open(address, Service::Installation).await?;
            let connector = TlsConnector::from(Arc::new(config));
            match connector.connect(HUB_NAME.try_into()?, stream).await {
                Err(error) if request.join_secret().is_some() && has_other_root(&error) => {
                    Err(anyhow!(OTHER_ROOT))
                }
                result => Ok(result?),
            }
        };
        let mut stream = timeout(CONNECT_TIMEOUT, connect)
            .await
            .map_err(|_| anyhow!("cannot connect in time"))??;
        let session = stream.get_ref().1;
        let signature = key.sign(&challenge(session)?)?;
        send(
            &mut stream,
            &Envelope {
                key: key.public(),
                signature,
                request: request.clone(),
            },
        )
        .await?;
        timeout(
            RESPONSE_TIMEOUT + CONNECT_TIMEOUT,
            receive(&mut stream, REPLY_BYTES_MAX),
        )
        .await?
    };
    let result: Result<Result<Reply, Refusal>> = exchange.await;
    result
        .with_context(|| format!("the hub at {address} (TCP)"))
        .map_err(Refusal::unavailable)?
}

/// Whether a TLS handshake has failed because the caller's root has not signed the hub's certificate.
fn has_other_root(error: &std::io::Error) -> bool {
    use rustls::{
        CertificateError::{BadSignature, UnknownIssuer},
        Error::InvalidCertificate,
    };
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(
        cause,
        Some(InvalidCertificate(BadSignature | UnknownIssuer))
    )
}

/// Tries `hubs` in turn until one of them accepts or rejects the request, or until `limit` has passed. Each address is
/// dialled directly.
pub async fn call_any(
    key: &Key,
    root: &PublicKey,
    hubs: &[(String, Option<PublicKey>)],
    request: &HubRequest,
    limit: Duration,
) -> Result<Reply, Refusal> {
    let router = Router::default();
    if let Some(secret) = request.join_secret() {
        router.set_ticket(ticket(secret));
    }
    router
        .call_any(Caller { key, root }, hubs, request, limit)
        .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::tests::machine;

    #[test]
    fn token_names_the_inviter_and_a_hub_of_each_site() {
        let mut record = Record::default();
        for region in ["us", "eu", "ap"] {
            for name in ["a", "b", "c"] {
                let hub = machine(region, name, Role::Site);
                record.machines.push(hub.clone());
                record.start(&hub.key);
            }
        }
        let inviter = &record.machines[8].key;
        let invited = (Role::Site, "us");
        let (token, _) =
            Token::new(&record, inviter, inviter.clone(), invited, Duration::ZERO).unwrap();
        assert_eq!(
            token.hubs,
            ["c.ap:7379", "a.us:7379", "a.eu:7379", "a.ap:7379"]
        );
        let text = token.to_string();
        let wrapped = format!(" {}\r\n  {}\n", &text[..72], &text[72..]);
        assert_eq!(wrapped.parse::<Token>().unwrap().to_string(), text);
    }
}
