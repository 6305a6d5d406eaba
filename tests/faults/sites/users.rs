//! Changes users during a round, and checks that every cluster has each acknowledged change.

use std::time::Duration;

use anyhow::{Result, ensure};
use meridian_tests::{
    client::Client,
    deployment::{Component, Deployment, Roles, poll},
    sites::REGIONS,
    users::{self, PASSWORD},
};
use tokio::{
    sync::oneshot,
    task::JoinHandle,
    time::{sleep, timeout},
};

const INTERVAL: Duration = Duration::from_millis(500);
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const CHANGED: &str = "changed";

/// A user's password after each step. The last step deletes the user.
const STEPS: [Option<&str>; 3] = [Some(PASSWORD), Some(CHANGED), None];

/// A user, and the passwords that it may have. There are two if the outcome of its last step is unknown.
type Outcome = (String, &'static [Option<&'static str>]);

pub(super) struct Administrator {
    epoch: u64,
    /// Never logs in again.
    holder: Client,
    stop: oneshot::Sender<()>,
    task: JoinHandle<Vec<Outcome>>,
}

impl Administrator {
    /// Starts to change users through the gateway of `region`.
    pub(super) async fn start(
        sites: &Deployment,
        roles: Roles,
        region: usize,
        round: usize,
    ) -> Result<Self> {
        let at_home = sites.connect_anonymously(roles.home, Component::Gateway)?;
        let token = poll("root logs in", || users::token(&at_home, "root")).await?;
        let (stop, stopped) = oneshot::channel();
        let admin = sites.connect(region, Component::Gateway)?;
        Ok(Self {
            epoch: roles.epoch,
            holder: sites
                .connect_anonymously(region, Component::Gateway)?
                .with("token", &token)?,
            stop,
            task: tokio::spawn(change_users(admin, round, stopped)),
        })
    }

    /// Returns the number of users that were checked. The sites must have settled.
    pub(super) async fn check(self, sites: &Deployment, roles: Roles) -> Result<usize> {
        drop(self.stop);
        let outcomes = self.task.await?;
        // As without Meridian, a restart of the home's etcd ends its tokens.
        if roles.epoch != self.epoch {
            poll("a token survives the move", || {
                self.holder.write("probe", "x")
            })
            .await?;
        }
        for (region, name) in REGIONS.iter().enumerate() {
            let etcd = sites.connect_anonymously(region, Component::Etcd)?;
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
        let admin = sites.connect(roles.home, Component::Gateway)?;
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
        let (user, mut allowed) = (format!("user-{round}-{n}"), &STEPS[..0]);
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
        outcomes.extend((!allowed.is_empty()).then_some((user, allowed)));
    }
    outcomes
}
