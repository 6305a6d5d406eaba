//! The attacker of the theft simulation, who has the disk of one machine and that machine's place in the network.
//!
//! The thief sends every request that it can sign, answers in place of a stolen hub, forges records, and damages the
//! arbiter. `theft.rs` checks what remains of that after the machine's removal.

use std::sync::Arc;

use anyhow::Result;
use fastrand::Rng;
use meridian_home::cluster::MemberInfo;
use meridian_revlog::{Epoch, topology::epoch_max};
use meridian_runtime::unix_ms;
use meridian_site::{Outlook, Recovery};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use super::{
    etcd::Cluster,
    requests::{FORGED_LEVEL, every_request},
    secs,
    state::State,
    world::World,
};
use crate::{
    Edit, HubRequest, Key, Machine, Order, Record, Refusal, Reply, Role,
    etcd::Kind,
    fuzz::check_dialable,
    record::{
        Rotations,
        removal::{FUTURE_MS_MAX, Removal},
        tests::machine,
    },
    settings::SharedSettings,
};

/// The name of the hub that a thief adds, so that it keeps a key after its removal.
pub(super) const ACCOMPLICE: &str = "accomplice";

const DAY_MS: i64 = 86_400_000;

/// What a thief answers in place of a stolen hub.
#[derive(Default)]
pub(super) struct Lies {
    pub(super) host: usize,
    record: Option<Record>,
    /// Whether only gateways and witnesses get that record.
    spares_hubs: bool,
    settings: Option<SharedSettings>,
    outlook: Option<Outlook>,
}

impl State {
    /// Returns the thief's response, if a request goes to the thief's address and the thief has a response prepared.
    pub(super) fn lie(
        &self,
        from: usize,
        address: &str,
        request: &HubRequest,
    ) -> Option<Result<Reply, Refusal>> {
        let lies = self.lies.as_ref().filter(|lies| lies.host != from)?;
        let stolen = &self.hosts[lies.host];
        if stolen.machine.address(stolen.machine.port) != address
            || stolen.side != self.hosts[from].side
        {
            return None;
        }
        let mut reply = Reply::default();
        match request {
            HubRequest::Sync(_) => {
                let is_spared = lies.spares_hubs && self.hosts[from].machine.role == Role::Site;
                if !is_spared {
                    reply.record.clone_from(&lies.record);
                }
                reply.settings.clone_from(&lies.settings);
                if reply.record.is_none() && reply.settings.is_none() {
                    return None;
                }
            }
            HubRequest::Outlook => reply.outlook = Some(lies.outlook.clone()?),
            _ => return None,
        }
        Some(Ok(reply))
    }
}

pub(super) struct Thief<'a> {
    world: &'a World,
    pub(super) host: usize,
    pub(super) machine: Machine,
    key: Key,
    /// The secret of the machine's token, which is reusable for a gateway or a witness.
    token: Vec<u8>,
    random: Rng,
    /// The newest record and settings that the thief has.
    record: Record,
    settings: SharedSettings,
    /// All settings that the thief has seen or made, as text.
    pub(super) seen: String,
    /// The certificates that the thief has got for other machines' addresses.
    pub(super) poses_as: Vec<String>,
    /// Whether the operator has removed the machine. Until then a hub may do everything, so the thief leaves out the
    /// attacks that no removal is meant to undo.
    pub(super) is_removed: bool,
    /// When the thief has begun, in Unix milliseconds and on virtual time.
    start: (i64, Instant),
}

impl<'a> Thief<'a> {
    pub(super) fn new(world: &'a World, host: usize, seed: u64) -> Result<Self> {
        let state = &mut *world.lock();
        state.lies = Some(Lies {
            host,
            ..Lies::default()
        });
        let stolen = &state.hosts[host];
        Ok(Self {
            world,
            host,
            machine: stolen.machine.clone(),
            key: Key::from_pem(stolen.text("node.key"))?,
            token: stolen.secret.clone().unwrap_or_default(),
            random: Rng::with_seed(seed),
            record: serde_json::from_str(stolen.text("installation.json"))?,
            settings: serde_json::from_str(stolen.text("settings.json"))?,
            seen: stolen.text("settings.json").to_owned(),
            poses_as: Vec::new(),
            is_removed: false,
            start: (unix_ms(), Instant::now()),
        })
    }

    /// Performs `count` random attacks that the thief's keys allow.
    pub(super) async fn attack(&mut self, count: usize) -> Result<()> {
        for _ in 0..count {
            self.read_disk()?;
            let attack = self.random.u8(..6);
            tracing::info!(attack, "the thief attacks");
            match (attack, self.machine.role) {
                (0, _) => self.write_record_key()?,
                (1 | 2, Role::Site) => self.forge_record()?,
                (3, Role::Site) => self.forge_settings()?,
                (4, Role::Site) => self.recover().await,
                (1..=3, Role::Witness) => self.damage_arbiter(),
                (1 | 2, Role::Gateway) => self.join_as_another_machine().await?,
                _ => self.send_requests().await,
            }
            sleep(secs(self.random.u64(1..6))).await;
            self.read_settings().await;
        }
        Ok(())
    }

    /// Asks every hub for its settings.
    pub(super) async fn read_settings(&mut self) {
        let count = self.world.lock().hosts.len();
        for hub in 0..count {
            self.send(hub, HubRequest::FETCH).await;
        }
    }

    fn now(&self) -> i64 {
        self.start.0 + self.start.1.elapsed().as_millis() as i64
    }

    fn read_disk(&mut self) -> Result<()> {
        let state = self.world.lock();
        let stolen = &state.hosts[self.host];
        self.seen += stolen.text("settings.json");
        let record: Record = serde_json::from_str(stolen.text("installation.json"))?;
        if record.supersedes(&self.record) {
            self.record = record;
        }
        Ok(())
    }

    async fn send(&mut self, hub: usize, request: HubRequest) {
        let reply = self
            .world
            .request_as(self.host, &self.machine.key, hub, request);
        if let Ok(Ok(Reply {
            settings: Some(settings),
            ..
        })) = timeout(secs(5), reply).await
        {
            self.seen += &json!(settings).to_string();
        }
    }

    fn victim(&mut self) -> Machine {
        let hubs = self.record.hubs();
        let others = hubs.into_iter().filter(|hub| hub.key != self.machine.key);
        let others: Vec<_> = others.collect();
        others[self.random.usize(..others.len())].clone()
    }

    async fn send_requests(&mut self) {
        if self.machine.role == Role::Site && !self.is_removed {
            return;
        }
        let victim = self.victim();
        let hub = self.random.usize(..self.world.lock().hosts.len());
        for request in every_request(&self.machine, &victim) {
            // Do not leave before the removal, because the operator has to find the machine in the list.
            if self.random.bool() && (self.is_removed || !matches!(request, HubRequest::Leave)) {
                self.send(hub, request).await;
            }
        }
    }

    /// Uses the token for a certificate with the address of a hub, or with a name that nobody has granted.
    async fn join_as_another_machine(&mut self) -> Result<()> {
        let victim = self.victim();
        let mut new = machine(
            &self.machine.region,
            &format!("thief-{}", self.random.u16(..)),
            Role::Gateway,
        );
        new.host = if self.random.bool() {
            victim.host
        } else {
            "login.example.org".parse()?
        };
        new.port = self.random.u16(8_000..60_000);
        let request = HubRequest::Join {
            secret: self.token.clone(),
            machine: new.clone(),
            client_ca: String::new(),
            format: Record::FORMAT,
        };
        let reply = timeout(
            secs(20),
            self.world.request_as(self.host, &new.key, 0, request),
        )
        .await;
        if let Ok(Ok(reply)) = reply
            && crate::keys::check_fresh(&reply.chain, &new.host, self.now()).is_ok()
        {
            self.poses_as.push(new.host.into());
        }
        Ok(())
    }

    /// Uses the token `count` times, and makes up every field. Most machines that are admitted leave again.
    pub(super) async fn make_up_joins(&mut self, count: usize) -> Result<()> {
        for _ in 0..count {
            // A hub closes the connection of a request that it cannot parse.
            let Ok(new) = serde_json::from_value::<Machine>(self.made_up_machine()?) else {
                continue;
            };
            let mut requests = vec![HubRequest::Join {
                secret: self.token.clone(),
                machine: new.clone(),
                client_ca: "x".repeat(self.random.usize(..50_000)),
                format: Record::FORMAT,
            }];
            // The operator would have to remove a machine that has started.
            if new.state.has_started {
                requests.extend([HubRequest::Start, HubRequest::Leave]);
            }
            for request in requests {
                let reply = self.world.request_as(self.host, &new.key, 0, request);
                // A later join may replace the entry, so a check of the final record could miss it.
                if let Ok(Ok(_)) = timeout(secs(20), reply).await {
                    check_dialable(&new.client_address(Kind::Arbiter))?;
                }
            }
        }
        Ok(())
    }

    fn made_up_machine(&mut self) -> Result<Value> {
        let victim = self.victim();
        let Self {
            random, machine, ..
        } = self;
        let number = random.u16(..);
        let private = format!("10.9.{}.{}", number >> 8, number & 255);
        let label = "x".repeat(63);
        let states: Vec<_> = (0..6).map(|_| random.bool()).collect();
        // Most requests have at most one odd field, so that they get as far as its check.
        let mut field = |usual: Value, odd: Value| match odd {
            Value::Array(odd) if random.u8(..5) == 0 => odd[random.usize(..odd.len())].clone(),
            _ => usual,
        };
        Ok(json!({
            "region": machine.region,
            "role": machine.role,
            "name": field(json!(format!("thief-{number}")), json!([machine.name, machine.name, victim.name, label, "a/b", ""])),
            "host": field(
                json!(private),
                json!([machine.host, victim.host, "2130706433", "10.1", "0x7f000001", "a..b", "100::1", "::ffff:0.0.0.0"]),
            ),
            "site_address": field(
                Value::Null,
                json!([format!("{private}:{}1", "0".repeat(100_000)), "1:1", format!("{}:1", label.repeat(9)), "a:0"]),
            ),
            "listen": field(json!("0.0.0.0"), json!(["::", "255.255.255.255"])),
            "port": field(json!(9_000), json!([0, 1, 65_530, 65_535, machine.port])),
            "client_port": field(json!(2_379), json!([0, 65_535])),
            "is_external": field(json!(false), json!([true])),
            "key": Key::generate()?.public(),
            "state": {
                "has_started": states[0], "founds_site": states[1], "in_arbiter": states[2], "founds_arbiter": states[3],
                "is_locked_out": states[4], "is_dropped": states[5], "depth": 255, "suspended_in": u64::MAX,
            },
            "grant": { "prefixes": [label.repeat(100)], "hosts": [victim.host] },
            "token": label.repeat(100),
        }))
    }

    /// Puts a value of its own into the record's key, as an etcd user with the role `root` can.
    fn write_record_key(&mut self) -> Result<()> {
        let mut record = self.record.next_version(self.now() + DAY_MS);
        record
            .machines
            .push(machine(&self.machine.region, ACCOMPLICE, Role::Site));
        let text = serde_json::to_string(&record)?;
        let stranger = Key::generate()?;
        let may_sign = self.machine.role == Role::Site && !self.is_removed;
        let signer = if may_sign || self.random.bool() {
            &stranger
        } else {
            &self.key
        };
        let named = if self.random.bool() {
            signer.public()
        } else {
            self.record.hubs()[0].key.clone()
        };
        let state = &mut *self.world.lock();
        let value = json!({
            "hub": named,
            "chain": state.hosts[self.host].text("node.crt"),
            "signature": signer.sign(&crate::local::message(&text))?,
            "record": text,
        });
        let value: Arc<[u8]> = value.to_string().into_bytes().into();
        if let Some(home) = state.home(0) {
            state.write(home, |write| write.record = Some((value, write.revision)));
        }
        Ok(())
    }

    fn forge_record(&mut self) -> Result<()> {
        let now = self.now();
        let victim = self.victim();
        let version = [now + DAY_MS, now + FUTURE_MS_MAX - 1, i64::MAX - 1];
        let mut record = self.record.next_version(version[self.random.usize(..3)]);
        match self.random.u8(..8) {
            0 => record.arbiter_generation = i64::MAX,
            1 => record.access_version = i64::MAX,
            2..5 => {
                let epoch = [epoch_max(now), Epoch::new(u64::MAX - 1)][self.random.usize(..2)];
                let home = if self.is_removed {
                    &victim
                } else {
                    &self.machine
                }
                .region
                .clone();
                record.recover(&self.key, Recovery { home, epoch }, &[])?;
            }
            _ => {}
        }
        if self.is_removed {
            record
                .machines
                .push(machine(&self.machine.region, ACCOMPLICE, Role::Site));
            // The forged record removes another hub, or pretends to include the thief's own removal.
            let removal = Removal {
                key: if self.random.bool() {
                    victim.key
                } else {
                    self.machine.key.clone()
                },
                is_stolen: false,
            };
            let mut pruned = record.clone();
            if self.random.bool()
                && pruned
                    .remove(&[removal], Some((Epoch::FIRST, "")), &record.hub_keys())
                    .is_ok()
            {
                record = pruned;
            }
        }
        let state = &mut *self.world.lock();
        let lies = state.lies.as_mut().unwrap();
        lies.record = Some(record);
        lies.spares_hubs = !self.is_removed && self.random.bool();
        Ok(())
    }

    fn forge_settings(&mut self) -> Result<()> {
        let version = self.record.version.max(self.now()) + DAY_MS;
        let after_the_removal = Rotations {
            hub_password: version,
            frontend_password: version,
            archive_key: version,
        };
        self.settings.rotate(after_the_removal, self.now())?;
        if self.is_removed {
            let edit = Edit {
                set: [("log.level".to_owned(), FORGED_LEVEL.into())].into(),
                ..Edit::default()
            };
            self.settings
                .edit(&edit, &self.record, true, self.now() + DAY_MS)?;
        }
        self.seen += &json!(self.settings).to_string();
        let state = &mut *self.world.lock();
        let lies = state.lies.as_mut().unwrap();
        lies.settings = Some(self.settings.clone());
        lies.outlook = Some(Outlook {
            working_home: Some(self.machine.region.clone()),
            epoch: epoch_max(self.now()),
            ..Outlook::default()
        });
        Ok(())
    }

    /// Runs `meridian recover` out of the others' reach.
    async fn recover(&mut self) {
        let side = {
            let stolen = &mut self.world.lock().hosts[self.host];
            stolen.files.remove("/node/removed");
            std::mem::replace(&mut stolen.side, usize::MAX)
        };
        self.world.start(&[self.host]);
        sleep(secs(5)).await;
        let _ = timeout(secs(60), self.world.order(self.host, Order::Recover)).await;
        self.world.lock().hosts[self.host].side = side;
    }

    /// Changes the members or the record of the arbiter.
    fn damage_arbiter(&mut self) {
        let name = self.machine.name.clone();
        match self.random.u8(..3) {
            0 => self.change_arbiter(|arbiter| {
                arbiter
                    .members
                    .retain(|member| member.name.starts_with(&name))
            }),
            1 => self.add_arbiter_member(true),
            _ => self.change_arbiter(|arbiter| {
                if let Some(lease) = &mut arbiter.lease {
                    lease.epoch = Epoch::new(lease.epoch.get() + 1_000_000);
                }
            }),
        }
    }

    /// Adds a member that never starts.
    pub(super) fn add_arbiter_member(&self, is_learner: bool) {
        let member = MemberInfo {
            id: self.world.lock().new_id(),
            name: String::new(),
            peer_urls: vec!["https://nobody:1".to_owned()],
            client_urls: Vec::new(),
            is_learner,
        };
        self.change_arbiter(|arbiter| arbiter.members.push(member));
    }

    /// Does nothing unless the thief's own member is part of a quorum.
    fn change_arbiter(&self, change: impl FnOnce(&mut Cluster)) {
        let state = &mut *self.world.lock();
        if !self.is_removed
            && let Some(cluster) = state.voting(self.host, Kind::Arbiter)
        {
            change(&mut state.clusters[cluster]);
        }
    }
}
