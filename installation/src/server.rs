//! Handles the requests about the installation that arrive at a hub's TCP port. `protocol.rs` defines those requests.
//!
//! 1. The hub reads the request over TLS, and checks the caller's signature.
//! 2. It looks the caller's key up in the *record* (the installation's list of machines), and checks the request against
//!    the table in `permissions.rs`.
//! 3. It answers from its own state, or changes the record in the home's etcd.
//!
//! A machine can be removed while its request is in progress. So the caller is checked again after a request has waited,
//! and for most changes also against the newest record. A caller without a valid token must never cause a request to etcd
//! or to DNS.

use std::{
    net::{IpAddr, Ipv4Addr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use meridian_advice::Advice;
use meridian_link::route::Service;
use meridian_macros::async_trait;
use meridian_runtime::{
    TaskGroup, connect,
    limits::{ClientLimits, Limiter},
    tls::{self, Stream},
};
use tokio::{io::AsyncReadExt, time::timeout};

use crate::{
    directory::{CERTIFICATE, Directory},
    duties::{Driver, HubMachine, removal::drive as removal},
    endorsement,
    keys::PublicKey,
    local::{Commit, LocalRecord},
    permissions::Standing,
    protocol::{
        EndStep, Envelope, HubRequest, LastRecovery, REQUEST_BYTES_MAX, RESPONSE_TIMEOUT, Refusal,
        Reply, challenge, receive, send, token_hash,
    },
    record::{Address, Machine, Record, Role},
};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves the record to other nodes at the machine's port, and changes the record for them. Hubs that join get the password
/// in `password_file`.
///
/// Fails unless `driver` has a record and a hub.
pub fn listen(
    driver: &Arc<Driver>,
    password_file: Option<PathBuf>,
    tasks: &TaskGroup,
) -> Result<()> {
    let server = Server {
        machine: driver.as_hub()?,
        password_file,
    };
    accept_requests(&driver.local, Arc::new(server), tasks)
}

/// Handles the requests at a machine's port. This is the machine's hub, or a minimal handler once the installation has ended.
#[async_trait]
pub(crate) trait Responder: Send + Sync {
    /// Handles a request that `key` has signed. `source` is `None` if another machine has passed the connection on.
    async fn respond(
        &self,
        key: &PublicKey,
        source: Option<IpAddr>,
        request: HubRequest,
    ) -> Result<Reply, Refusal>;
}

pub(crate) fn accept_requests(
    local: &Arc<LocalRecord>,
    server: Arc<dyn Responder>,
    tasks: &TaskGroup,
) -> Result<()> {
    let local = local.clone();
    let dir = &local.dir;
    let mut connections = dir.router()?.accept(Service::Installation);
    let tls = tls::server_config(&dir.path(CERTIFICATE), &dir.path(Directory::NODE_KEY), None)?;
    let tls = Arc::new(tls);
    // Machines and strangers have separate limits, because behind a load balancer they have the same source address.
    let [members, strangers] = [(); 2].map(|()| Limiter::new(ClientLimits::default()));
    let requests = tasks.child("installation");
    tasks.spawn_until_stopped("installation requests", async move {
        while let Some(incoming) = connections.recv().await {
            let source = incoming.source();
            let limiter = if incoming.is_stranger() {
                &strangers
            } else {
                &members
            };
            let account = limiter.account(source.unwrap_or(Ipv4Addr::UNSPECIFIED.into()));
            let server = server.clone();
            let local = local.clone();
            let tls = tls.clone();
            let handler = move |stream, _| async move {
                if let Err(error) = serve(&*server, &local, stream, source).await {
                    tracing::debug!(?source, %error, "installation request failed");
                }
            };
            let stop = requests.token();
            requests.spawn("request", async move {
                let serving = incoming.serve(|stream| tls::serve(Some(&tls), stream, handler));
                // Meter the work per source address, so that expensive requests delay only their own sender.
                stop.run_until_cancelled(account.meter(Box::pin(serving)))
                    .await;
            });
        }
    });
    Ok(())
}

async fn serve(
    server: &dyn Responder,
    local: &LocalRecord,
    stream: Stream<connect::Stream>,
    source: Option<IpAddr>,
) -> Result<()> {
    let Stream::Right(mut stream) = stream else {
        return Ok(());
    };
    let Envelope {
        key,
        signature,
        request,
    } = timeout(REQUEST_TIMEOUT, receive(&mut stream, REQUEST_BYTES_MAX)).await??;
    ensure!(
        key.has_signed(&challenge(stream.get_ref().1)?, &signature),
        "the signature is wrong"
    );
    // End a `Sync` request as soon as its caller disconnects, because the hub counts the caller as running while the
    // request is open.
    let ends_with_caller = matches!(request, HubRequest::Sync(_));
    let response = tokio::select! {
        response = server.respond(&key, source, request) => response,
        _ = stream.read_u8(), if ends_with_caller => return Ok(()),
    };
    let reply = response.map(|reply| Reply {
        time: local.now(),
        ..reply
    });
    timeout(RESPONSE_TIMEOUT, send(&mut stream, &reply)).await?
}

pub(crate) struct Server {
    pub(crate) machine: HubMachine,
    pub(crate) password_file: Option<PathBuf>,
}

#[async_trait]
impl Responder for Server {
    async fn respond(
        &self,
        key: &PublicKey,
        source: Option<IpAddr>,
        request: HubRequest,
    ) -> Result<Reply, Refusal> {
        let local = &self.machine.local;
        let (commit, request) = match request {
            HubRequest::DryRun(request) => (Commit::DryRun, *request),
            request => (Commit::Normal, request),
        };
        let known = self.authorize(key, &request)?;
        let mut reply = Reply::default();
        match &request {
            HubRequest::LastRecovery => reply.recovery = Some(LastRecovery::of(&known)),
            HubRequest::MissedRecovery => {
                // Report a second home only if the caller was not stolen. The operator must not be offered the home of a stolen machine
                // as a choice.
                let mut hubs = known
                    .removed
                    .iter()
                    .filter(|old| old.role == Role::Site && !old.state.is_stolen);
                if let Some(caller) = hubs.find(|old| old.key == *key) {
                    local.report_second_home(caller, &local.me);
                }
            }
            HubRequest::Join { machine, .. } => {
                reply = self.join(key, source, &request, commit).await?;
                if commit == Commit::DryRun && machine.role != Role::Gateway {
                    reply.etcd_version = self.machine.driver.etcd_version().await;
                }
            }
            _ => {
                let caller = known.machine(key).ok_or(Refusal::Removed)?;
                reply = self.respond_to_member(caller, &request, commit).await?;
                // Check the caller again, because it may have been removed while the request has waited.
                if matches!(request, HubRequest::Sync(_) | HubRequest::Settings(_)) {
                    self.authorize(key, &request)?;
                }
            }
        }
        Ok(reply)
    }
}

impl Server {
    /// Fails unless `key` may make `request`. Returns the record that allows it.
    fn authorize(&self, key: &PublicKey, request: &HubRequest) -> Result<Arc<Record>, Refusal> {
        let local = &self.machine.local;
        let known = local.get();
        let standing = local.standing(key, &known);
        standing.check(request, known.recovery_epoch())?;
        if standing == Standing::Witness {
            local.observe_witness(key);
        }
        local.observe_gateway(key);
        Ok(known)
    }

    async fn respond_to_member(
        &self,
        caller: &Machine,
        request: &HubRequest,
        commit: Commit,
    ) -> Result<Reply, Refusal> {
        let HubMachine { driver, local, hub } = &self.machine;
        let is_dry_run = commit == Commit::DryRun;
        let mut reply = Reply::default();
        match request {
            HubRequest::Sync(_) | HubRequest::LockOut(_) if is_dry_run => {}
            HubRequest::Sync(inner) => reply = driver.exchange.serve(caller, inner).await,
            HubRequest::Settings(inner) => {
                reply = self
                    .machine
                    .serve_settings(caller, inner, is_dry_run)
                    .await?;
            }
            HubRequest::Outlook => reply.outlook = Some(self.machine.outlook().await),
            HubRequest::CatchUp => {
                reply.settings = Some((*driver.exchange.current()).clone());
                reply.outlook = Some(self.machine.outlook().await);
            }
            HubRequest::Lagging(version) => {
                reply.lagging =
                    Some(driver.with_reports(|reports, at| reports.lagging(*version, at)));
            }
            HubRequest::Renew => {
                let chain = local.dir.certify(&local.get(), caller, local.now());
                reply.chain = chain.map_err(Refusal::unavailable)?;
            }
            HubRequest::Move(address) => {
                reply.record = Some(self.set_address(caller, address, commit).await?)
            }
            HubRequest::Leave => {
                reply.record = Some(removal::let_leave(&self.machine, caller, commit).await?)
            }
            HubRequest::End(step) => {
                reply.record = Some(self.machine.end(caller, *step, commit).await?);
                if matches!(step, EndStep::StopServing) {
                    return Err(Refusal::Unavailable(format!(
                        "{} has not stopped serving yet",
                        local.me.id()
                    )));
                }
            }
            HubRequest::Remove {
                id,
                is_stolen,
                is_former,
            } => {
                let known = local.get();
                let forgotten = if *is_stolen {
                    known.region_of_forgotten(id)
                } else {
                    None
                };
                let record = match (known.removals_of(id, *is_former, *is_stolen), forgotten) {
                    (Ok(removals), _) => {
                        removal::remove(&self.machine, caller, removals, commit).await?
                    }
                    (Err(_), Some(region)) => {
                        let remove = |record: &mut Record| record.remove_forgotten(region);
                        local.change(&**hub, commit, remove).await?
                    }
                    (Err(error), None) => return Err(Refusal::rejected(error)),
                };
                reply.record = Some(record);
            }
            HubRequest::LockOut(id) => removal::lock_out(&self.machine, id).await?,
            _ => {
                let change = |record: &mut Record| {
                    // Check the caller again. The home may have a newer record than the record that has allowed the request.
                    local
                        .standing(&caller.key, record)
                        .check(request, record.recovery_epoch())?;
                    self.apply(&caller.key, request, record)
                };
                reply.record = Some(local.change(&**hub, commit, change).await?);
            }
        }
        Ok(reply)
    }

    /// Makes the change of `record` that the machine with `key` has asked for.
    fn apply(&self, key: &PublicKey, request: &HubRequest, record: &mut Record) -> Result<()> {
        let local = &self.machine.local;
        match request {
            HubRequest::Start => record.start(key),
            HubRequest::Resume => record.resume(key),
            HubRequest::Invite(new) => record.invite(new, local.now())?,
            HubRequest::RevokeToken(id) => record.revoke_tokens(std::slice::from_ref(id)),
            HubRequest::RemoveGatewaysOf(token) => record.remove_gateways_of(token)?,
            HubRequest::Endorse(chain) => {
                endorsement::check(chain, &local.dir.newest_root()?)?;
                if record.is_rotating() {
                    record.authorities.next_endorsement.clone_from(chain);
                } else {
                    record.endorsement.clone_from(chain);
                }
            }
            HubRequest::SetClientCa(pem) => record.set_own_client_ca(pem)?,
            HubRequest::AddClients(new) => record.add_clients(new, local.now())?,
            HubRequest::RevokeClient(name) => {
                // The name may belong to a certificate that this hub has just issued, so add those certificates first. Do
                // that only for an unknown name, because a full list must not prevent a revocation.
                if !record.lists_client(name) {
                    local
                        .dir
                        .add_unlisted(&local.dir.unlisted_files(), record, local.now())?;
                }
                record.revoke_client(name, local.now())?;
            }
            HubRequest::RotateRoot => record.rotate_root()?,
            HubRequest::RetireRoot(next) => {
                let settings = self.machine.driver.exchange.current();
                ensure!(
                    !record.is_rotating()
                        || !settings.lacks_secrets(record.rotations)
                            && !settings.uses_exposed_archive_key(),
                    "the archive would store the new root under a key from before the rotation. If you have set archive.key_file, run \
                     `{}` with new values first. Otherwise repeat this command",
                    Advice::ConfigSetTo(&"archive.url=URL archive.key_file=FILE")
                );
                record.retire_root(local.dir.root_in(record)?, next)?;
            }
            _ => bail!("the request is no change of the record"),
        }
        Ok(())
    }

    async fn join(
        &self,
        key: &PublicKey,
        source: Option<IpAddr>,
        request: &HubRequest,
        commit: Commit,
    ) -> Result<Reply, Refusal> {
        let HubMachine { local, hub, .. } = &self.machine;
        let (secret, machine, client_ca, format) = match request {
            HubRequest::Join {
                secret,
                machine,
                client_ca,
                format,
            } if machine.key == *key => (secret, machine, client_ca, format),
            _ => return Err(Refusal::Rejected("a machine joins with its own key".into())),
        };
        let token = &token_hash(secret);
        let admit = |record: &mut Record, is_address_unproven, old: Option<&Machine>| {
            ensure!(
                *format >= record.format,
                "this machine has an older release than the installation. Upgrade it first"
            );
            let is_new = record.machine(key).is_none();
            let mut new = machine.clone();
            new.state.is_address_unproven = is_address_unproven;
            record.revoke_tokens(&local.missed_revocations());
            let add = |record: &mut Record| {
                record.admit(&new, token, client_ca, local.me.state.depth, local.now())
            };
            match old {
                Some(old) if is_new => record.replace(&old.key, hub.newest_home(), add)?,
                Some(_) | None => add(record)?,
            }
            if is_new && machine.role == Role::Site {
                local.dir.share_cas(record)?;
            }
            Ok(())
        };
        let mut known = (*local.get()).clone();
        known.revoke_tokens(&local.missed_revocations());
        let old = known.predecessor(machine, token, local.now());
        // A stranger must not cause requests to etcd or to DNS, so the token is checked against the local record first. A
        // machine with a predecessor has already passed that check.
        let needed = match old {
            Some(old) => removal::check_replacement(&self.machine, old, &known).await?,
            None => Commit::Normal,
        };
        let mut planned = known.clone();
        admit(&mut planned, false, old).map_err(Refusal::rejected)?;
        let commit = match (commit, needed) {
            // End the dry run here. Even reading the record may wait for the standby that this machine replaces.
            (Commit::DryRun, Commit::WithoutStandby) => return Ok(Reply::default()),
            (Commit::DryRun, _) => Commit::DryRun,
            (_, needed) => needed,
        };
        let is_unproven =
            machine.role != Role::Site && !local.proves_address(&machine.host, source).await;
        // A private address normally needs no proof. But it must not be the address of a site's load balancer, at which
        // clients may reach that site.
        let host = &machine.host;
        let is_granted = planned
            .machine(key)
            .is_some_and(|new| new.grant.has_host(host));
        if is_unproven && !is_granted && local.is_balancer(host).await {
            return Err(Refusal::Rejected(format!(
                "--address {host} belongs to a site's load balancer. If it is this machine's too, join with a token \
                 that was created with --host {host}"
            )));
        }
        let record = local
            .change(&**hub, commit, |record| admit(record, is_unproven, old))
            .await?;
        if commit == Commit::DryRun {
            return Ok(Reply::default());
        }
        tracing::info!(node = %machine.id(), role = %machine.role, replaces = old.is_some(), "machine joined");
        self.welcome(machine, client_ca, record)
            .map_err(Refusal::unavailable)
    }

    /// Returns the certificates and secrets for a machine that has joined.
    fn welcome(&self, new: &Machine, client_ca: &str, record: Record) -> Result<Reply> {
        let local = &self.machine.local;
        let mut reply = Reply {
            root: local.dir.read(Directory::ROOT)?,
            ..Reply::default()
        };
        if new.role == Role::Site {
            reply.chain = local
                .dir
                .certify_ca(&record, &PublicKey::of_pem(client_ca)?)?;
            if local.dir.has(Directory::ARCHIVE_KEY) {
                reply.archive_key = Some(local.dir.read(Directory::ARCHIVE_KEY)?);
            }
            reply.password = self
                .password_file
                .as_ref()
                .map(meridian_runtime::text::read)
                .transpose()?;
        } else {
            // Certify the record's entry, and not the entry in the request. Only the record's entry has the token's restrictions.
            let admitted = record.machine(&new.key).context("it has not joined")?;
            reply.chain = local.dir.certify(&record, admitted, local.now())?;
        }
        let settings = local.dir.settings()?;
        reply.settings = record
            .machine(&new.key)
            .map(|listed| settings.visible_to(listed));
        reply.record = Some(record);
        Ok(reply)
    }

    async fn set_address(
        &self,
        caller: &Machine,
        address: &Address,
        commit: Commit,
    ) -> Result<Record, Refusal> {
        let HubMachine { local, hub, .. } = &self.machine;
        let moved = address.assign_to(caller);
        moved.check().map_err(Refusal::rejected)?;
        // Fetch the record from the new address first. If the moved hub is the home, this hub cannot reach the home until
        // it has that record.
        local.fetch_from(&moved).await;
        let known = local.get();
        if known
            .machine(&caller.key)
            .is_some_and(|listed| Address::of(listed) == *address)
        {
            return Ok((*known).clone());
        }
        local
            .change(&**hub, commit, |record| {
                record.set_address(&caller.key, address)
            })
            .await
    }
}
