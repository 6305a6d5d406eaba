//! A site's operator actions. A move continues even if its client disconnects.
//!
//! A hub forwards a move to the site that has to run it, or to the machine in a leading `on=REGION/NAME&`. A hub that is
//! not elected relays actions to the elected one. Each of these happens at most once.

use std::sync::Arc;

use futures_util::{
    FutureExt, StreamExt,
    future::join,
    stream::{self, BoxStream},
};
use meridian_admin::{
    moves as protocol,
    server::{Action, Lines, Operator},
    verification as lines,
};
use meridian_advice::Advice;
use meridian_installation::Driver;
use meridian_runtime::TaskGroup;
use meridian_site::{FORWARDED, MoveProgress, Site, SiteHandle};
use tokio::sync::mpsc;

use super::verification::{Verification, VerifyRequest};

// Prefixes of relayed requests. The query follows the prefix.
const MOVE: &str = "move?";
const VERIFY: &str = "verify?";

/// Returns the actions behind `POST /move` and `POST /mirror/verify`, and lets the site's other hubs run them here.
pub(crate) fn actions(
    site: &Arc<Site>,
    driver: Option<Arc<Driver>>,
    tasks: &TaskGroup,
) -> [(&'static str, Action); 2] {
    let commands = Commands {
        site: site.clone(),
        driver,
        tasks: tasks.clone(),
    };
    let server = commands.clone();
    site.serve_commands(Box::new(move |request| server.run_relayed(request)));
    [("/move", MOVE), ("/mirror/verify", VERIFY)].map(|(path, prefix)| {
        let commands = commands.clone();
        (
            path,
            Arc::new(move |query: &str, _: Operator| commands.dispatch(format!("{prefix}{query}")))
                as Action,
        )
    })
}

/// Returns the action behind [`RECOVER_PATH`](crate::RECOVER_PATH).
pub(crate) fn recover(driver: Arc<Driver>, tasks: &TaskGroup) -> Action {
    let tasks = tasks.clone();
    Arc::new(move |query, _| {
        let order = query.parse();
        let order = order.map_err(|error| format!("invalid order: {error}"))?;
        let (steps, mut progress) = mpsc::channel(1);
        let (output, lines) = mpsc::channel(1);
        let driver = driver.clone();
        let command = async move { driver.execute(order, steps).await };
        let forward = async move {
            loop {
                let step = tokio::select! {
                    step = progress.recv() => step,
                    () = output.closed() => None,
                };
                let Some(step) = step else { return };
                let line =
                    serde_json::to_string(&step).expect("serializing plain data cannot fail");
                let _ = output.send(line + "\n").await;
            }
        };
        let both = tasks
            .token()
            .run_until_cancelled_owned(join(command, forward));
        tasks.spawn("recover", both.map(drop));
        Ok(lines)
    })
}

#[derive(Clone)]
struct Commands {
    site: Arc<Site>,
    driver: Option<Arc<Driver>>,
    tasks: TaskGroup,
}

impl Commands {
    fn verify(&self, site: &SiteHandle, request: VerifyRequest) -> Result<Lines, String> {
        let inputs = site.verification_inputs().ok_or_else(|| {
            let home = site.status().home;
            format!(
                "this site is not a standby{}. Run the command on a machine of a standby site",
                home.map_or_else(String::new, |home| format!("; the home is {home}"))
            )
        })?;
        let (source, standby, status) = inputs;
        let verification = Verification::between(&source.home, &standby);
        Ok(verification.start(request, &status, &self.tasks))
    }

    fn run_here(&self, request: &str) -> Result<Lines, String> {
        match (request.strip_prefix(MOVE), request.strip_prefix(VERIFY)) {
            (Some(query), _) => protocol::serve(query, &self.site, &self.tasks),
            (_, Some(query)) => self.verify(&protocol::driver(&self.site)?, query.parse()?),
            _ => Err("the elected hub does not support this command".to_owned()),
        }
    }

    /// Runs an operator's command where it has to run.
    fn dispatch(&self, request: String) -> Result<Lines, String> {
        let Some(query) = request.strip_prefix(MOVE) else {
            return self.run_in_site(&request);
        };
        if let Some((machine, query)) = query
            .strip_prefix("on=")
            .and_then(|rest| rest.split_once('&'))
        {
            let (region, name) = machine
                .split_once('/')
                .ok_or("name the machine as REGION/NAME")?;
            return self.forward(region.to_owned(), Some(name.to_owned()), query);
        }
        match query
            .parse::<protocol::Query>()?
            .site(self.site.status().home)
        {
            Some(region) if region != self.site.config().region => {
                self.forward(region, None, query)
            }
            Some(_) | None => self.run_in_site(&request),
        }
    }

    fn forward(&self, region: String, name: Option<String>, query: &str) -> Result<Lines, String> {
        if !self.site.config().sites.contains_key(&region) {
            return Err(format!(
                "{region} is not a site. `{}` lists the machines",
                Advice::Status
            ));
        }
        let site = self.site.clone();
        let query = query.to_owned();
        let output = async move {
            let lines = site.forward_command(&region, name.as_deref(), &query).await;
            lines.unwrap_or_else(|| {
                let target = name.map_or(region.clone(), |name| format!("{region}/{name}"));
                stream::iter([refusal(format!(
                    "the command has to run at {target}, which this machine cannot reach"
                ))])
                .boxed()
            })
        };
        Ok(self.pass_on(output.flatten_stream().boxed()))
    }

    /// Runs a command on the elected hub. If the link fails, the output ends without its result line,
    /// which the client reports as an error.
    fn run_in_site(&self, request: &str) -> Result<Lines, String> {
        if let Some((query, driver)) = request.strip_prefix(MOVE).zip(self.driver.clone())
            && let saved = self.site.saved_tails(driver.unacknowledged())
            && let Some(lines) =
                protocol::serve_saved(query, saved, move || driver.acknowledge(), &self.tasks)
        {
            return Ok(lines);
        }
        match self.site.relay_command(request) {
            Some(relayed) => Ok(self.pass_on(relayed)),
            None => self.run_here(request),
        }
    }

    fn pass_on(&self, mut relayed: BoxStream<'static, String>) -> Lines {
        let (output, lines) = mpsc::channel(1);
        let stop = self.tasks.token();
        self.tasks.spawn("relay", async move {
            let relay = async {
                while let Some(line) = relayed.next().await {
                    output.send(line).await.ok()?;
                }
                Some(())
            };
            tokio::select! {
                _ = stop.run_until_cancelled(relay) => {}
                () = output.closed() => {}
            }
        });
        lines
    }

    /// Runs a command that another hub has forwarded or relayed.
    fn run_relayed(&self, request: &str) -> Lines {
        let started = match request.strip_prefix(FORWARDED) {
            Some(query) => self.run_in_site(&format!("{MOVE}{query}")),
            None => self.run_here(request),
        };
        started.unwrap_or_else(|reason| {
            let (output, lines) = mpsc::channel(1);
            let _ = output.try_send(if request.starts_with(VERIFY) {
                lines::Line::Failed { reason }.to_json()
            } else {
                refusal(reason)
            });
            lines
        })
    }
}

/// The only line of a move that was not started.
fn refusal(why: String) -> String {
    let failed = MoveProgress::Failed {
        why,
        what_to_do: "Nothing was changed".to_owned(),
        elapsed_ms: 0,
    };
    protocol::Line::Progress(failed).to_json()
}
