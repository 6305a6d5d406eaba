//! Changes users during a round, and checks that every cluster has each acknowledged change.

use std::time::Duration;

use anyhow::{Result, ensure};
use meridian_tests::{
    client::Client,
    users::{self, PASSWORD},
    wait::poll,
};
use tokio::{
    sync::oneshot,
    task::JoinHandle,
    time::{sleep, timeout},
};

use super::deployment::{Deployment, Roles};

const INTERVAL: Duration = Duration::from_secs(3);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const CHANGED: &str = "changed";

/// A user's password after each step. The last step deletes the user.
const STEPS: [Option<&str>; 3] = [Some(PASSWORD), Some(CHANGED), None];

/// A user, and the passwords that it may have. There are two if the outcome of its last step is unknown.
type Outcome = (String, &'static [Option<&'static str>]);

pub(super) struct Administrator {
    epoch: u64,
    token: String,
    stop: oneshot::Sender<()>,
    task: JoinHandle<Vec<Outcome>>,
}

impl Administrator {
    /// Starts to change users through `machine`.
    pub(super) async fn start(
        world: &Deployment,
        roles: &Roles,
        machine: usize,
        round: usize,
    ) -> Result<Self> {
        let anonymous = Client::connect(&world.ports[machine].anonymous())?;
        let token = poll("root logs in", || users::token(&anonymous, "root")).await?;
        let (stop, stopped) = oneshot::channel();
        let admin = world.ports[machine].root()?;
        Ok(Self {
            epoch: roles.epoch,
            token,
            stop,
            task: tokio::spawn(change_users(admin, round, stopped)),
        })
    }

    /// Returns the number of users that were checked. The sites must have settled.
    pub(super) async fn check(self, world: &Deployment, roles: &Roles) -> Result<usize> {
        drop(self.stop);
        let outcomes = self.task.await?;
        // As without Meridian, a restart of the home's etcd ends its tokens.
        if roles.epoch != self.epoch {
            let holder = Client::connect(&world.ports[roles.hub].anonymous())?;
            let holder = holder.with("token", &self.token)?;
            poll("a token survives the move", || holder.write("probe", "x")).await?;
        }
        let mut members = world.members();
        members.dedup_by_key(|n| &world.machine(*n).region);
        for member in members {
            let name = &world.machine(member).id;
            let etcd = Client::connect(&world.ports[member].member)?;
            poll(
                &format!("{name} has all acknowledged changes of users"),
                || async {
                    for (user, allowed) in &outcomes {
                        let mut found = None;
                        for password in [PASSWORD, CHANGED] {
                            found = found.or(users::accepts(&etcd, user, password)
                                .await?
                                .then_some(password));
                        }
                        ensure!(
                            allowed.contains(&found),
                            "{user} has {found:?} instead of {allowed:?}"
                        );
                    }
                    Ok(())
                },
            )
            .await?;
        }
        let admin = world.ports[roles.hub].root()?;
        for (user, _) in &outcomes {
            // Keeps the cost of a round constant.
            let _ = users::delete(&admin, user).await;
        }
        Ok(outcomes.len())
    }
}

async fn change_users(
    admin: Client,
    round: usize,
    mut stopped: oneshot::Receiver<()>,
) -> Vec<Outcome> {
    let mut outcomes = Vec::new();
    for n in (0..).take_while(|_| stopped.try_recv() == Err(oneshot::error::TryRecvError::Empty)) {
        let user = format!("user-{round}-{n}");
        let mut allowed = &STEPS[..0];
        for step in 0..=n % STEPS.len() {
            sleep(INTERVAL).await;
            let change = async {
                match step {
                    0 => users::add(&admin, &user, "root").await,
                    1 => users::set_password(&admin, &user, CHANGED).await,
                    _ => users::delete(&admin, &user).await,
                }
            };
            if !matches!(timeout(CALL_TIMEOUT, change).await, Ok(Ok(()))) {
                allowed = &STEPS[step.saturating_sub(1)..(2 * step).min(STEPS.len())];
                break;
            }
            allowed = &STEPS[step..=step];
        }
        if !allowed.is_empty() {
            outcomes.push((user, allowed));
        }
    }
    outcomes
}
