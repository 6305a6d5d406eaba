//! The hub's side of `protocol`.

use std::{net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use futures_util::future::join_all;
use meridian_runtime::{
    TaskGroup, accept,
    limits::{ClientLimits, Limit, Limiter, Resource},
    tls::{self, Stream},
};
use tokio::{io::AsyncReadExt, time::timeout};

use crate::{
    directory::{CERTIFICATE, Directory},
    driver::{Driver, HubMachine},
    endorsement,
    etcd::split_name,
    keys::PublicKey,
    local::Commit,
    protocol::{
        Envelope, REQUEST_BYTES_MAX, RESPONSE_TIMEOUT, Refusal, Reply, Request, SettingsRequest,
        challenge, hash, receive, send,
    },
    record::{Address, Machine, Record, Role},
};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Each node keeps two connections to each hub.
const CONNECTIONS: Limit = Limit {
    per_client: 256,
    total: 3_072,
};

/// Serves the record to other nodes at `address`, and changes it for them. Hubs that join get the password in
/// `password_file`.
///
/// Fails unless `driver` has a record and a hub.
pub fn listen(
    driver: &Arc<Driver>,
    address: SocketAddr,
    password_file: Option<PathBuf>,
    tasks: &TaskGroup,
) -> Result<()> {
    let machine = driver.as_hub()?;
    let dir = &machine.local.dir;
    let listener = accept::bind(address).context("cannot open the hub's TCP port")?;
    let tls = tls::server_config(&dir.path(CERTIFICATE), &dir.path(Directory::NODE_KEY), None)?;
    let limiter = Limiter::new(ClientLimits::default().with(Resource::Connections, CONNECTIONS));
    let server = Arc::new(Server {
        machine,
        password_file,
    });
    accept::Server::new("installation", tasks).listen(
        listener,
        Some(Arc::new(tls)),
        &limiter,
        move |connection| {
            let server = server.clone();
            async move {
                let served = connection
                    .draining
                    .run_until_cancelled(server.serve(connection.stream))
                    .await;
                if let Some(Err(error)) = served {
                    tracing::debug!(peer = %connection.peer, %error, "installation request failed");
                }
            }
        },
    );
    Ok(())
}

pub(crate) struct Server {
    pub(crate) machine: HubMachine,
    pub(crate) password_file: Option<PathBuf>,
}

impl Server {
    async fn serve(&self, stream: Stream<tokio::net::TcpStream>) -> Result<()> {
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
        // A hub counts a machine as running for as long as this request is open.
        let ends_with_caller = matches!(request, Request::Settings(SettingsRequest::Sync { .. }));
        let response = tokio::select! {
            response = self.respond(&key, request) => response,
            _ = stream.read_u8(), if ends_with_caller => return Ok(()),
        };
        let reply = response.map(|reply| Reply {
            time: self.machine.local.now(),
            ..reply
        });
        timeout(RESPONSE_TIMEOUT, send(&mut stream, &reply)).await?
    }

    /// Handles a request from the machine that has `key`.
    pub(crate) async fn respond(
        &self,
        key: &PublicKey,
        request: Request,
    ) -> Result<Reply, Refusal> {
        let HubMachine { local, hub, .. } = &self.machine;
        let (commit, request) = match request {
            Request::DryRun(request) => (Commit::DryRun, *request),
            request => (Commit::Normal, request),
        };
        if local
            .get()
            .machine(key)
            .is_some_and(|caller| caller.role == Role::Witness)
        {
            local.observe_witness(key);
        }
        local.observe_gateway(key);
        if let Request::Fetch(version) = request
            && let Some(caller) = local.get().machine(key)
        {
            let mut records = local.subscribe();
            let _ = timeout(
                RESPONSE_TIMEOUT,
                records.wait_for(|record| is_news(&local.record_for(caller, record), version)),
            )
            .await;
        }
        let known = local.get();
        let mut reply = Reply {
            format: Record::FORMAT,
            ..Reply::default()
        };
        match (&request, known.machine(key)) {
            (Request::LastRecovery, _) => reply.recovery = Some(known.recovery_epoch()),
            (Request::MissedRecovery, _) => {
                let caller = known.removed.iter().find(|old| old.key == *key);
                if let Some(caller) = caller.filter(|caller| caller.role == Role::Site) {
                    local.report_second_home(caller, &local.me);
                }
            }
            _ if known.removed.iter().any(|old| old.key == *key) => return Err(Refusal::Removed),
            (
                Request::Join {
                    secret,
                    machine,
                    client_ca,
                    format,
                },
                _,
            ) if machine.key == *key => {
                let admit = |record: &mut Record| {
                    ensure!(
                        *format >= record.format,
                        "this machine has an older release than the installation. Upgrade it first"
                    );
                    let is_new_hub = machine.role == Role::Site && record.machine(key).is_none();
                    record.admit(
                        machine,
                        &hash(secret),
                        client_ca,
                        local.me.state.depth,
                        local.now(),
                    )?;
                    if is_new_hub {
                        local.dir.share_cas(record)?;
                    }
                    Ok(())
                };
                // A stranger must not cause requests to etcd.
                admit(&mut (*known).clone()).map_err(Refusal::rejected)?;
                let record = local.change(&**hub, commit, admit).await?;
                if commit != Commit::DryRun {
                    tracing::info!(node = %machine.id(), role = %machine.role, "machine joined");
                    reply = self
                        .welcome(machine, client_ca, record)
                        .map_err(Refusal::unavailable)?;
                }
            }
            (_, None) => return Err(Refusal::NotListed(known.recovery_epoch())),
            (Request::Fetch(version), Some(caller)) => {
                let record = local.record_for(caller, &known);
                reply.record = is_news(&record, *version).then(|| (*record).clone());
            }
            (Request::Settings(inner), Some(caller)) => {
                let exchange = self.machine.exchange().map_err(Refusal::unavailable)?;
                reply = exchange
                    .respond(caller, inner.clone(), commit == Commit::DryRun)
                    .await?;
            }
            (Request::Outlook, Some(caller)) if caller.role == Role::Site => {
                reply.outlook = Some(self.machine.outlook().await);
            }
            (Request::Move(address), Some(caller)) if caller.role == Role::Site => {
                reply.record = Some(self.set_address(caller, address, commit).await?);
            }
            (Request::Renew, Some(caller)) => {
                reply.chain = local
                    .dir
                    .certify(&known, caller, local.now())
                    .map_err(Refusal::unavailable)?;
            }
            (Request::Start, _) => {
                let start = |record: &mut Record| {
                    record.start(key);
                    Ok(())
                };
                reply.record = Some(local.change(&**hub, commit, start).await?);
            }
            (Request::Invite(new), Some(caller)) if caller.role == Role::Site => {
                let invite = |record: &mut Record| {
                    ensure!(record.machine(key).is_some(), "this machine was removed");
                    record.invite(new, local.now())
                };
                reply.record = Some(local.change(&**hub, commit, invite).await?);
            }
            (Request::RevokeToken(id), Some(caller)) if caller.role == Role::Site => {
                let revoke = |record: &mut Record| {
                    record.invitations.retain(|token| token.id() != *id);
                    Ok(())
                };
                reply.record = Some(local.change(&**hub, commit, revoke).await?);
            }
            (Request::Endorse(chain), Some(caller)) if caller.role == Role::Site => {
                let endorse = |record: &mut Record| {
                    endorsement::check(chain, &local.dir.newest_root()?)?;
                    match record.is_rotating() {
                        true => record.authorities.next_endorsement.clone_from(chain),
                        false => record.endorsement.clone_from(chain),
                    }
                    Ok(())
                };
                reply.record = Some(local.change(&**hub, commit, endorse).await?);
            }
            (Request::AddClients(new), Some(caller)) if caller.role == Role::Site => {
                let add = |record: &mut Record| record.add_clients(new, local.now());
                reply.record = Some(self.change_access(key, commit, add).await?);
            }
            (Request::RevokeClient(name), Some(caller)) if caller.role == Role::Site => {
                let revoke = |record: &mut Record| {
                    // It may be one that this hub has just issued. A full list must not prevent a revocation.
                    if !record.lists_client(name) {
                        local
                            .dir
                            .add_unlisted(&local.dir.unlisted_files(), record, local.now())?;
                    }
                    record.revoke_client(name, local.now())
                };
                reply.record = Some(self.change_access(key, commit, revoke).await?);
            }
            (
                Request::RemoveFormer {
                    id,
                    revokes_clients,
                },
                Some(caller),
            ) if caller.role == Role::Site => {
                let remove = |record: &mut Record| {
                    let removed = record.remove_former(id, *revokes_clients);
                    removed.with_context(|| {
                        format!("no machine named {id} has left or was removed. Omit --former")
                    })?;
                    record.lock_out(id)
                };
                reply.record = Some(self.change_access(key, commit, remove).await?);
            }
            (Request::RotateRoot, Some(caller)) if caller.role == Role::Site => {
                reply.record = Some(self.change_access(key, commit, Record::rotate_root).await?);
            }
            (Request::RetireRoot(next), Some(caller)) if caller.role == Role::Site => {
                let retire =
                    |record: &mut Record| record.retire_root(local.dir.root_in(record)?, next);
                reply.record = Some(self.change_access(key, commit, retire).await?);
            }
            (Request::Lagging(version), Some(caller)) if caller.role == Role::Site => {
                let exchange = self.machine.exchange().map_err(Refusal::unavailable)?;
                reply.lagging =
                    Some(exchange.with_reports(|reports, at| reports.lagging(*version, at)));
            }
            (Request::RaiseFormat, _) => reply.record = Some(self.raise_format(commit).await?),
            (
                Request::Remove {
                    id,
                    revokes_clients,
                    locks_out,
                },
                Some(caller),
            ) if caller.role == Role::Site || caller.id().to_string() == *id => {
                // A machine must not choose the root that locks it out.
                let locks_out = *locks_out && local.me.id().to_string() != *id;
                reply.record = Some(self.remove(id, *revokes_clients, locks_out, commit).await?);
            }
            _ => {
                return Err(Refusal::Rejected(
                    "only a machine with the role site may do that. Run the command there".into(),
                ));
            }
        }
        Ok(reply)
    }

    /// Changes fields that an older hub would drop, for the hub that has `key`.
    async fn change_access(
        &self,
        key: &PublicKey,
        commit: Commit,
        change: impl Fn(&mut Record) -> Result<()>,
    ) -> Result<Record, Refusal> {
        let HubMachine { local, hub, .. } = &self.machine;
        self.raise_format(commit).await?;
        let checked = |record: &mut Record| {
            ensure!(record.machine(key).is_some(), "this machine was removed");
            change(record)
        };
        local.change(&**hub, commit, checked).await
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
            let archive_key = local
                .dir
                .has(Directory::ARCHIVE_KEY)
                .then(|| local.dir.read(Directory::ARCHIVE_KEY));
            reply.archive_key = archive_key.transpose()?;
            reply.password = self
                .password_file
                .as_ref()
                .map(std::fs::read_to_string)
                .transpose()?;
        } else {
            // Only the record's entry has the token's restrictions.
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

    async fn raise_format(&self, commit: Commit) -> Result<Record, Refusal> {
        let HubMachine { local, hub, .. } = &self.machine;
        let known = local.get();
        if known.format >= Record::FORMAT {
            return Ok((*known).clone());
        }
        let mut probes = Vec::new();
        for other in known.hubs() {
            probes.push(async move {
                let reply = timeout(REQUEST_TIMEOUT, local.call(other, &Request::LastRecovery));
                (reply.await.ok()?.ok()?.format >= Record::FORMAT).then_some(&other.key)
            });
        }
        let upgraded = join_all(probes).await;
        let raise = |record: &mut Record| {
            for one in &record.machines {
                ensure!(
                    one.role != Role::Site || upgraded.contains(&Some(&one.key)),
                    "{0} runs an older release or does not respond. Upgrade and start it, or run `meridian remove {0}`",
                    one.id()
                );
            }
            record.format = record.format.max(Record::FORMAT);
            Ok(())
        };
        local.change(&**hub, commit, raise).await
    }

    async fn set_address(
        &self,
        caller: &Machine,
        address: &Address,
        commit: Commit,
    ) -> Result<Record, Refusal> {
        let HubMachine { local, hub, .. } = &self.machine;
        let moved = Machine {
            host: address.host.clone(),
            ..caller.clone()
        };
        moved.check().map_err(Refusal::rejected)?;
        // If that hub is the home, no other way leads to it.
        local.fetch_from(&moved).await;
        let known = local.get();
        if known
            .machine(&caller.key)
            .is_some_and(|one| one.host == address.host)
        {
            return Ok((*known).clone());
        }
        local
            .change(&**hub, commit, |record| {
                record.set_address(&caller.key, address)
            })
            .await
    }

    async fn remove(
        &self,
        id: &str,
        revokes_clients: bool,
        locks_out: bool,
        commit: Commit,
    ) -> Result<Record, Refusal> {
        let HubMachine { local, hub, .. } = &self.machine;
        let known = local.get();
        let remove = |record: &mut Record| {
            record.remove(id, self.machine.home().as_deref(), revokes_clients)?;
            if locks_out {
                record.lock_out(id)?;
            }
            Ok(())
        };
        tokio::try_join!(
            self.check_majority_without(id, &known),
            self.check_arbiter_without(id, &known)
        )?;
        let planned = local.change(&**hub, Commit::DryRun, remove).await?;
        if commit == Commit::DryRun {
            return Ok(planned);
        }
        if let Some(leaving) = known.machines.iter().find(|one| one.id().to_string() == id) {
            let removed = self.machine.remove_deciding_members(leaving, &known).await;
            match removed {
                // A thief must not be able to delay the revocation.
                Err(error) if revokes_clients => tracing::warn!("{error:#}"),
                result => result.map_err(Refusal::unavailable)?,
            }
        }
        local.change(&**hub, commit, remove).await
    }

    /// Delays the removal of the arbiter's only voter until the next holder of a seat has joined it.
    async fn check_arbiter_without(&self, id: &str, record: &Arc<Record>) -> Result<(), Refusal> {
        let (leaving, others): (Vec<_>, Vec<_>) =
            record.arbiter().partition(|one| one.id().to_string() == id);
        let (Some(leaving), Some(next), true) =
            (leaving.first(), others.first(), record.has_arbiter)
        else {
            return Ok(());
        };
        let silent = self
            .machine
            .silent_seats(record)
            .await
            .map_err(Refusal::unavailable)?;
        if silent.contains(&leaving.key) || silent.len() < others.len() {
            return Ok(());
        }
        Err(Refusal::Unavailable(format!(
            "{id} has the arbiter's only working member. Wait until {0} has joined it, or run `meridian remove {0}` first",
            next.id()
        )))
    }

    /// Refuses a removal after which the home's cluster would have no quorum.
    async fn check_majority_without(&self, id: &str, record: &Record) -> Result<(), Refusal> {
        let HubMachine { local, hub, .. } = &self.machine;
        let home = self.machine.home().unwrap_or_default();
        let (leaving, mut others): (Vec<_>, Vec<_>) = record
            .site(&home)
            .filter(|one| one.in_site_cluster())
            .partition(|one| one.id().to_string() == id);
        if leaving.is_empty() || others.is_empty() {
            return Ok(());
        }
        let members = hub
            .home_members()
            .await
            .context("the home does not list its members");
        let members = members.map_err(Refusal::unavailable)?;
        // A machine that has started may not have the data yet.
        others.retain(|other| {
            let mut voters = members.iter().filter(|member| !member.is_learner);
            voters.any(|voter| split_name(&voter.name).0 == other.member_name())
        });
        if others.is_empty() {
            return Err(Refusal::Rejected(format!(
                "{id} has the home's only copy of the data. Wait until the etcd of another machine there has caught up"
            )));
        }
        let mut probes = Vec::new();
        for other in &others {
            probes.push(
                async move { (!local.responds(other).await).then(|| other.id().to_string()) },
            );
        }
        let silent = Vec::from_iter(join_all(probes).await.into_iter().flatten());
        match silent.len() * 2 < others.len() {
            true => Ok(()),
            false => Err(Refusal::Rejected(format!(
                "without {id} the home would have no majority, because {0} does not respond. Start it, or run `meridian remove {0}` first",
                silent[0]
            ))),
        }
    }
}

/// Whether a caller at `version` may lack `record`. It may lack a recovery although its version is higher, if the former
/// home has made later changes.
fn is_news(record: &Record, version: i64) -> bool {
    record.version > version || record.recovery.is_some() && version != record.version
}
