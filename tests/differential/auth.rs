//! Random grants, revokes, logins and reads. Each read goes to a gateway and to its home with the same
//! credential, and the results must be equal. Permitted reads must come from the replica.
//!
//! `MERIDIAN_SEQUENCES` sets the number of sequences for each setup, `MERIDIAN_SEED` the first seed.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use fastrand::Rng;
use meridian_etcd_api::{authpb::Permission, etcdserverpb as pb};
use meridian_tests::{
    campaign::{Campaign, env_number},
    client::Client,
    cluster::{Cluster, EtcdConfig, EtcdTls},
    expect,
    gateway::{Gateway, GatewayPlan},
    installation::{Installation, Plan},
    pki::Authority,
    release::Release,
    request,
    users::{self, PASSWORD},
    wait::{TIMEOUT, eventually},
    watching::{self, WatchStream},
};
use tonic::{Code, Status};

const SEQUENCES: u64 = 6;
const CHANGES_PER_SEQUENCE: usize = 12;
const READS_PER_CHANGE: usize = 5;

const USERS: [&str; 2] = ["ann", "bob"];
const ROLES: [&str; 2] = ["red", "blue"];
const KEYS: [&str; 7] = ["\0", "a", "a\0", "ab", "b", "c", "d"];

/// A key that every user may read, through the role of the same name.
const PUBLIC: &str = "public";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn simple_tokens_and_certificates_get_the_verdicts_of_every_etcd() -> Result<()> {
    for release in Release::tested()? {
        let dir = tempfile::tempdir()?;
        let ca = Authority::new(dir.path(), "ca")?;
        let trusted = ca.file();
        let own = ca.issue("no-name")?;
        let mut plan = EtcdConfig::new(release, 1);
        plan.tls = Some(EtcdTls {
            ca: ca.file(),
            server: own.clone(),
            client: own.clone(),
        });
        let home = Cluster::start(&plan).await?;
        users::enable_through(&home.connect(0)?).await?;
        let files = format!("cert = {:?}\nkey = {:?}", own.cert, own.key);
        let plan = GatewayPlan {
            home_lines: users::login_config(dir.path(), "password", PASSWORD)?,
            tables: format!(
                "[home.tls]\nca = {trusted:?}\n{files}\n[gateway.auth]\nclient_cert_auth = true\n\
                 [gateway.etcd.tls]\nclient_ca = {trusted:?}\n{files}"
            ),
            ..GatewayPlan::new(home.endpoints())
        };
        let gateway = Gateway::start(&plan).await?;
        let url = format!("https://{}", gateway.client);
        let mut callers = Vec::new();
        for name in ["", USERS[0], USERS[1]] {
            let identity = match name {
                "" => own.clone(),
                name => ca.issue_user(name)?,
            };
            callers.push(Caller {
                name: format!("certificate {name:?}"),
                etcd: Client::connect_tls(&home.endpoint(0), &trusted, Some(&identity))?,
                gateway: Client::connect_tls(&url, &trusted, Some(&identity))?,
            });
        }
        run(release, &callers).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_kinds_of_token_get_the_verdicts_of_etcd_behind_a_hub() -> Result<()> {
    let release = Release::newest()?;
    let dir = tempfile::tempdir()?;
    for tokens in [&users::jwt_flag(dir.path(), "1h")?, "--auth-token=simple"] {
        let etcd = EtcdConfig::new(release, 1).flag(tokens);
        let plan = Plan::one_site(&[("eu", 1)])?.with_wan(Default::default());
        let regions = Installation::start(&plan.with_etcd(etcd).with_users()).await?;
        let anonymous = Caller {
            name: "no certificate".to_owned(),
            etcd: Client::connect(&regions.clusters[0].endpoint(0))?,
            gateway: regions.gateways[0].connect_anonymously()?,
        };
        run(release, &[anonymous])
            .await
            .context(tokens.to_owned())?;
    }
    Ok(())
}

/// One credential, presented to both sides.
#[derive(Clone)]
struct Caller {
    name: String,
    etcd: Client,
    gateway: Client,
}

struct Sequence<'a> {
    release: &'a Release,
    random: Rng,
    /// Root, at the gateway.
    admin: &'a Client,
    without_token: &'a [Caller],
    with_token: Vec<Caller>,
    /// Reads that etcd refused and permitted.
    counts: &'a mut [u64; 2],
}

async fn run(release: &Release, without_token: &[Caller]) -> Result<()> {
    let gateway = &without_token[0].gateway;
    let admin = &users::login(gateway, "root").await?;
    for key in KEYS {
        admin.write(key, key).await?;
    }
    users::add_reader(admin, PUBLIC, &[PUBLIC]).await?;
    let campaign = Campaign::from_env();
    let started = Instant::now();
    let mut counts = [0; 2];
    let sequences = 0..env_number("MERIDIAN_SEQUENCES").unwrap_or(SEQUENCES);
    for n in sequences.take_while(|_| !campaign.is_over(started)) {
        let seed = campaign.seed.wrapping_add(n);
        let sequence = Sequence {
            release,
            random: Rng::with_seed(seed),
            admin,
            without_token,
            with_token: Vec::new(),
            counts: &mut counts,
        };
        let context = || format!("MERIDIAN_SEED={seed}, etcd {}", release.version);
        sequence.run().await.with_context(context)?;
    }
    println!("etcd {}: {counts:?} refused, permitted", release.version);
    ensure!(!counts.contains(&0), "all verdicts were the same");
    Ok(())
}

impl Sequence<'_> {
    async fn run(mut self) -> Result<()> {
        for (user, role) in USERS.into_iter().zip(ROLES) {
            self.replace_role(role).await?;
            self.replace_user(user).await?;
            users::grant_role(self.admin, user, role).await?;
            self.grant(role).await?;
        }
        for _ in 0..CHANGES_PER_SEQUENCE {
            self.change().await?;
            // The change applies at once, also to the token that was just in use.
            if let Some(last) = self.with_token.last().cloned() {
                self.compare(&last).await?;
            }
            let caller = self.caller().await?;
            // A gateway that has not checked the token yet forwards, and would prove nothing.
            if caller.etcd.range(request::get(PUBLIC)).await.is_ok() {
                users::wait_for_local_reads(&caller.gateway, PUBLIC).await?;
            }
            // Only etcd can decide about a range that ends before it starts, and that needs a token.
            if let Some(last) = self.with_token.last().cloned() {
                let mut inverted = self.get();
                (inverted.key, inverted.range_end) = (self.pick(&KEYS[2..]).into(), "a".into());
                let read = Read::Range(inverted);
                let ours = read.send(&last.gateway, self.release).await?.0;
                let theirs = read.send(&last.etcd, self.release).await?.0;
                expect::same(&format!("{read:?} by {}", last.name), ours, theirs)?;
            }
            for _ in 0..READS_PER_CHANGE {
                self.compare(&caller).await?;
            }
        }
        Ok(())
    }

    fn pick<T: Clone>(&mut self, all: &[T]) -> T {
        all[self.random.usize(..all.len())].clone()
    }

    /// A single key, an open range, or a bounded one that may be empty.
    fn range(&mut self) -> (Bytes, Bytes) {
        let key = self.pick(&KEYS);
        let other = self.pick(&KEYS);
        let bounded = (key.min(other), key.max(other));
        let (key, range_end) =
            self.pick(&[(key, ""), (key, ""), (key, "\0"), bounded, bounded, bounded]);
        (key.into(), range_end.into())
    }

    async fn replace_user(&self, user: &str) -> Result<()> {
        let name = user.to_owned();
        optional(
            self.admin
                .user_delete(pb::AuthUserDeleteRequest { name })
                .await,
        )?;
        users::add(self.admin, user, PUBLIC).await
    }

    async fn replace_role(&self, name: &str) -> Result<()> {
        let role = name.to_owned();
        let name = name.to_owned();
        optional(
            self.admin
                .role_delete(pb::AuthRoleDeleteRequest { role })
                .await,
        )?;
        self.admin.role_add(pb::AuthRoleAddRequest { name }).await?;
        Ok(())
    }

    async fn grant(&mut self, role: &str) -> Result<()> {
        let (key, mut range_end) = self.range();
        if range_end > "\0" && range_end == key {
            range_end.clear();
        }
        let request = pb::AuthRoleGrantPermissionRequest {
            name: role.to_owned(),
            perm: Some(Permission {
                perm_type: self.random.i32(0..3),
                key,
                range_end,
            }),
        };
        self.admin.role_grant_permission(request).await?;
        Ok(())
    }

    async fn change(&mut self) -> Result<()> {
        let user = self.pick(&USERS);
        let role = self.pick(&ROLES);
        let admin = self.admin;
        let role_or_root = self.pick(&[role, role, "root"]);
        match self.random.u8(..16) {
            0 => self.replace_user(user).await,
            1 => self.replace_role(role).await,
            2 => users::reset_password(admin, user).await,
            3..=5 => users::grant_role(admin, user, role_or_root).await,
            6 | 7 => {
                let name = user.to_owned();
                let role = role_or_root.to_owned();
                optional(
                    admin
                        .user_revoke_role(pb::AuthUserRevokeRoleRequest { name, role })
                        .await,
                )
            }
            8 | 9 => {
                let request = pb::AuthRoleGetRequest { role: role.into() };
                match self.random.choice(admin.role_get(request).await?.perm) {
                    Some(granted) => {
                        users::revoke(admin, role, granted.key, granted.range_end).await
                    }
                    None => Ok(()),
                }
            }
            _ => self.grant(role).await,
        }
    }

    /// A caller without a token, with an earlier token, or with a new one from either side.
    async fn caller(&mut self) -> Result<Caller> {
        let base = self.pick(self.without_token);
        let caller = match self.random.u8(..4) {
            0 => return Ok(base),
            1 if !self.with_token.is_empty() => self.pick(&self.with_token.clone()),
            _ => {
                let user = self.pick(&USERS);
                let token = users::token(self.pick(&[&base.etcd, &base.gateway]), user).await?;
                let value = format!("{}{token}", self.pick(&["", "", "", "", "Bearer ", "x"]));
                let header = self.pick(&["token", "authorization"]);
                Caller {
                    name: format!("{user} with {header}: {value} and {}", base.name),
                    etcd: base.etcd.with(header, &value)?,
                    gateway: base.gateway.with(header, &value)?,
                }
            }
        };
        self.with_token.push(caller.clone());
        Ok(caller)
    }

    fn get(&mut self) -> pb::RangeRequest {
        let (key, range_end) = self.range();
        pb::RangeRequest {
            range_end,
            limit: 10,
            // etcd itself would correct a wrong verdict on most linearizable reads.
            serializable: self.random.u8(..4) > 0,
            ..request::get(key)
        }
    }

    fn read(&mut self) -> Read {
        // etcd 3.4 does not check nested transactions, and checks an open watch as a single key.
        let is_fixed = self.release.since(3, 6);
        let get = self.get();
        match self.random.u8(..5) {
            0 if is_fixed || get.range_end != "\0" => Read::Watch(pb::WatchCreateRequest {
                range_end: get.range_end,
                ..watching::of_key(get.key)
            }),
            1 => {
                let mut txn = request::txn(vec![request::op_range(get)]);
                let other = self.get();
                match self.random.u8(..3) {
                    0 => txn.compare.push(request::unchanged_since(other.key, 3)),
                    1 if is_fixed => {
                        let nested = request::txn(vec![request::op_range(other)]);
                        txn.failure.push(request::op_txn(nested));
                    }
                    _ => txn.failure.push(request::op_range(other)),
                }
                Read::Txn(txn)
            }
            _ => Read::Range(get),
        }
    }

    async fn compare(&mut self, caller: &Caller) -> Result<()> {
        let read = self.read();
        let what = format!("{read:?} by {}", caller.name);
        let (ours, _) = read
            .send(&caller.gateway, self.release)
            .await
            .context(what.clone())?;
        let (theirs, _) = read.send(&caller.etcd, self.release).await?;
        expect::same(&what, &ours, &theirs)?;
        self.counts[usize::from(theirs.is_ok())] += 1;
        if theirs.is_err() {
            return Ok(());
        }
        let local = eventually(TIMEOUT, &what, || async {
            let (verdict, is_local) = read.send(&caller.gateway, self.release).await?;
            ensure!(is_local, "not served locally");
            Ok(verdict)
        });
        expect::same(&what, local.await?, theirs)
    }
}

#[derive(Clone, Debug)]
enum Read {
    Range(pb::RangeRequest),
    Txn(pb::TxnRequest),
    Watch(pb::WatchCreateRequest),
}

/// What was read, or the error.
type Verdict = Result<String, String>;

impl Read {
    /// Also returns false if the response shows that the home served it.
    async fn send(&self, client: &Client, release: &Release) -> Result<(Verdict, bool)> {
        let response = match self.clone() {
            Self::Range(range) => (client.unary("/etcdserverpb.KV/Range", range).await)
                .map(|response| response.map(client_keys)),
            Self::Txn(txn) => (client.unary("/etcdserverpb.KV/Txn", txn).await)
                .map(|response| response.map(|r: pb::TxnResponse| r.succeeded.to_string())),
            Self::Watch(create) => {
                let mut stream = WatchStream::open(client);
                stream.create(create);
                let response = stream.next().await?;
                // The reasons that etcd 3.4 gives differ between its patch releases.
                let reason = release.since(3, 5).then_some(response.cancel_reason);
                let verdict = (!response.canceled).then(String::new);
                return Ok((verdict.ok_or(reason.unwrap_or_default()), true));
            }
        };
        Ok(match response {
            Ok(response) => (Ok(response.get_ref().clone()), users::is_local(&response)),
            Err(status) => (
                Err(format!("{}: {}", status.code(), status.message())),
                true,
            ),
        })
    }
}

/// Accepts that there was nothing to remove.
fn optional<T>(outcome: Result<T, Status>) -> Result<()> {
    match outcome {
        Err(status) if status.code() != Code::FailedPrecondition => Err(status.into()),
        _ => Ok(()),
    }
}

/// Omits the reserved keys, which gateways hide. They sort after all keys of this test.
fn client_keys(mut response: pb::RangeResponse) -> String {
    response.kvs.retain(|kv| !kv.key.starts_with(b"meridian/"));
    format!("{:?}", response.kvs)
}
