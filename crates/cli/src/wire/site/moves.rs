//! What the admin port of a site shows and begins.
//!
//! Invariant: a move that was begun goes on though nobody reads its lines.

use std::{
    path::{Path, PathBuf},
    str::FromStr,
    sync::Arc,
    time::Duration,
};

use meridian_mirror::site::machine::Stage;
use meridian_mirror::{
    site::{Fitness, Loss, MoveRequest, SiteHandle, SiteStatus},
    status::{StatusTracker, MirrorStatus, Mode, State, metrics as mirror_metrics},
};
use meridian_runtime::{
    TaskGroup,
    admin::{Lines, MirrorRoutes, MoveRoutes},
};
use metrics::{describe_gauge, gauge};
use tokio::sync::mpsc;

use crate::{
    moving::{
        lines::{Line, tail_lines},
        loss,
    },
    wire::mirror::{self, VerifyRequest as AskedProof, Verification},
};

/// Lines on their way to a reader.
const LINES_MAX: usize = 64;

/// Why a site is not verified by etcd's own hash.
pub(crate) const NO_HASHKV: &str = "--hashkv leaves the mirror's guard on the home, and one that is a site \
                                    is to be a standby again; without it all keys are compared";

/// Looks at a site, and moves the home from or to it. Cloning shares it.
#[derive(Clone)]
pub(crate) struct MoveView {
    site: SiteHandle,
    drill_record: Arc<Path>,
    tasks: TaskGroup,
}

/// What is asked for, as a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MoveQuery {
    /// `switchover&to=REGION[&max_pause=TIME][&allow_direct_writes][&dry_run]`.
    Switchover {
        to: String,
        max_pause: Option<Duration>,
        allow_direct_writes: bool,
        dry_run: bool,
    },
    /// `failover&to=REGION[&accept_loss=LOSS][&force][&dry_run]`.
    Failover {
        to: String,
        accept_loss: Option<Loss>,
        force: bool,
        dry_run: bool,
    },
    /// `lost-tail`.
    LostTail,
}

/// Tells the recorder what is counted of a site.
pub(crate) fn describe_metrics() {
    describe_gauge!(
        "meridian_site_leads",
        "Whether this site's own cluster is the home: 1 or 0"
    );
    describe_gauge!(
        "meridian_site_epoch",
        "The highest epoch of the home that this site has seen"
    );
    describe_gauge!(
        "meridian_site_parted",
        "Whether this site's cluster has revisions that the home has not: 1 or 0"
    );
}

impl FromStr for MoveQuery {
    type Err = String;

    fn from_str(query: &str) -> Result<Self, String> {
        let mut words = query.split('&').filter(|word| !word.is_empty());
        let what = words.next().unwrap_or_default();
        let (mut to, mut max_pause, mut accept_loss, mut dry_run) = (None, None, None, false);
        let (mut allow_direct_writes, mut force) = (false, false);
        for word in words {
            match word.split_once('=') {
                Some(("to", region)) => to = Some(region.to_owned()),
                Some(("max_pause", pause)) => {
                    let pause = humantime::parse_duration(pause);
                    max_pause = Some(pause.map_err(|error| format!("max_pause {error}"))?);
                }
                Some(("accept_loss", word)) => accept_loss = Some(loss::parse(word)?),
                None if word == "allow_direct_writes" => allow_direct_writes = true,
                None if word == "force" => force = true,
                None if word == "dry_run" => dry_run = true,
                Some(_) | None => return Err(format!("{word:?} is no option of a move")),
            }
        }
        let to = to.ok_or_else(|| "to= names no region".to_owned());
        match what {
            "switchover" => Ok(Self::Switchover {
                to: to?,
                max_pause,
                allow_direct_writes,
                dry_run,
            }),
            "failover" => Ok(Self::Failover {
                to: to?,
                accept_loss,
                force,
                dry_run,
            }),
            "lost-tail" => Ok(Self::LostTail),
            other => Err(format!(
                "{other:?} is no move; switchover, failover and lost-tail are"
            )),
        }
    }
}

impl MoveQuery {
    /// As the words of a command, for people.
    pub(crate) fn words(&self) -> String {
        let query = self.query();
        let mut words = query.split('&');
        let mut text = words.next().unwrap_or_default().to_owned();
        for word in words {
            let (name, value) = word.split_once('=').unwrap_or((word, ""));
            let flag = name.replace('_', "-");
            text += format!(" --{flag} {value}").trim_end();
        }
        text
    }

    /// As a query.
    pub(crate) fn query(&self) -> String {
        let dry = |dry_run: bool| if dry_run { "&dry_run" } else { "" };
        match self {
            Self::Switchover {
                to,
                max_pause,
                allow_direct_writes,
                dry_run,
            } => {
                let pause = max_pause.map(|pause| format!("&max_pause={}ms", pause.as_millis()));
                let pause = pause.unwrap_or_default();
                let allow = if *allow_direct_writes {
                    "&allow_direct_writes"
                } else {
                    ""
                };
                format!("switchover&to={to}{pause}{allow}{}", dry(*dry_run))
            }
            Self::Failover {
                to,
                accept_loss,
                force,
                dry_run,
            } => {
                let loss = accept_loss.map(|loss| format!("&accept_loss={}", loss::text(loss)));
                let loss = loss.unwrap_or_default();
                let force = if *force { "&force" } else { "" };
                format!("failover&to={to}{loss}{force}{}", dry(*dry_run))
            }
            Self::LostTail => "lost-tail".to_owned(),
        }
    }
}

impl MoveView {
    /// Of a site whose last drill is kept in `drill_record`.
    pub(crate) fn new(site: SiteHandle, drill_record: PathBuf, tasks: &TaskGroup) -> Self {
        Self {
            site,
            drill_record: drill_record.into(),
            tasks: tasks.clone(),
        }
    }

    /// What it tells of itself.
    pub(crate) fn status(&self) -> SiteStatus {
        self.site.status()
    }

    /// The state of its cluster as a standby; `None` on the home.
    pub(crate) fn standby_status(&self) -> Option<MirrorStatus> {
        self.site.standby_status()
    }

    /// What is wrong with the site, apart from the state of its mirror.
    pub(crate) fn problems(&self) -> Vec<String> {
        self.site.problems()
    }

    /// Whether its own cluster could be the home.
    pub(crate) fn fitness(&self) -> Fitness {
        self.site.fitness()
    }

    /// Sets its metrics to what is so now.
    pub(crate) fn publish_metrics(&self) {
        let SiteStatus {
            stage,
            epoch,
            parted,
            ..
        } = self.site.status();
        let one = |flag: bool| f64::from(u8::from(flag));
        gauge!("meridian_site_leads").set(one(stage == Stage::Leading));
        gauge!("meridian_site_epoch").set(epoch as f64);
        gauge!("meridian_site_parted").set(one(parted.is_some()));
        match self.standby_status() {
            Some(status) => mirror_metrics::publish(&status),
            None => mirror_metrics::publish_inactive(),
        }
        mirror::publish_drill(&self.drill_record);
    }

    /// What the admin port answers for the mirror into its cluster, as of a node with `[mirror]`.
    pub(crate) fn mirror_routes(&self) -> MirrorRoutes {
        let (view, verifier) = (self.clone(), self.clone());
        let runtime = tokio::runtime::Handle::current();
        MirrorRoutes {
            status: Box::new(move || {
                let status = view
                    .standby_status()
                    .unwrap_or_else(|| idle(&view.status().region));
                serde_json::to_string_pretty(&status)
                    .expect("a status has text keys and plain values only")
            }),
            verify: Box::new(move |query| {
                let _entered = runtime.enter();
                verifier.verify(query.parse()?)
            }),
        }
    }

    fn verify(&self, request: AskedProof) -> Result<Lines, String> {
        if request.hashkv {
            return Err(NO_HASHKV.to_owned());
        }
        let verifiable = self.site.verifiable().ok_or_else(|| {
            let home = self.site.status().home;
            format!(
                "nothing is mirrored into this site's cluster{}: ask the hub of a site that stands by",
                home.map_or_else(String::new, |home| format!("; {home} is home"))
            )
        })?;
        let (source, standby, status) = verifiable;
        let verification = Verification::between(&source.home, &standby);
        Ok(verification.start(request, &status, &self.tasks))
    }

    /// What the admin port answers for it.
    pub(crate) fn routes(&self) -> MoveRoutes {
        let (view, mover) = (self.clone(), self.clone());
        let runtime = tokio::runtime::Handle::current();
        MoveRoutes {
            status: Box::new(move || {
                let mut status = serde_json::json!(view.status());
                // Hexadecimal as in /status.json: jq rounds a 64-bit number.
                if let Some(id) = status.pointer_mut("/record/cluster_id")
                    && let Some(number) = id.as_u64()
                {
                    *id = format!("{number:x}").into();
                }
                format!("{status:#}")
            }),
            act: Box::new(move |query| {
                // The admin port's own runtime only carries the lines.
                let _entered = runtime.enter();
                mover.start(query.parse()?)
            }),
        }
    }

    fn start(&self, request: MoveQuery) -> Result<Lines, String> {
        let moves = match request {
            MoveQuery::Switchover {
                to,
                max_pause,
                allow_direct_writes,
                dry_run,
            } => self.site.begin(
                MoveRequest::Switchover {
                    to,
                    max_pause,
                    allow_direct_writes,
                },
                dry_run,
            ),
            MoveQuery::Failover {
                to,
                accept_loss,
                force,
                dry_run,
            } => {
                let here = self.site.status().region;
                if to != here {
                    return Err(format!(
                        "this is the site of {here}: a failover to {to} is asked of a hub of {to} (--admin)"
                    ));
                }
                self.site
                    .begin(MoveRequest::Failover { accept_loss, force }, dry_run)
            }
            MoveQuery::LostTail => return Ok(self.lost_tail()),
        };
        let (sender, lines) = mpsc::channel(LINES_MAX);
        let mut moves = moves;
        self.tasks.spawn("move-lines", async move {
            while let Some(progress) = moves.recv().await {
                let line = Line::from(progress);
                let is_last = line.outcome().is_some();
                if sender.send(line.text()).await.is_err() || is_last {
                    return;
                }
            }
        });
        Ok(lines)
    }

    fn lost_tail(&self) -> Lines {
        let (sender, lines) = mpsc::channel(LINES_MAX);
        let site = self.site.clone();
        let stop = self.tasks.token();
        self.tasks.spawn("lost-tail", async move {
            stop.run_until_cancelled(tail_lines(&site, &sender)).await;
        });
        lines
    }
}

/// What is told of the mirror of a site whose cluster nothing is mirrored into.
fn idle(region: &str) -> MirrorStatus {
    MirrorStatus {
        state: State::Waiting,
        reason: "this site is the home, so nothing is mirrored into its cluster".to_owned(),
        ..StatusTracker::new(region, Mode::Parity).status()
    }
}

#[cfg(test)]
mod tests;
