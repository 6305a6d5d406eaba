//! Runs the script checks of `service_files`. Each is registered as a TTL check, so its command never reaches the
//! catalog, and no record there can make a gateway run one.

use std::{io, process::Stdio, time::Duration};

use rustix::process::{Pid, Signal, kill_process_group};
use serde::Deserialize;
use serde_json::Value;
use tokio::{
    io::AsyncReadExt,
    net::unix::pipe::pipe,
    process::{Child, Command},
    time::{sleep, timeout},
};

use super::{register, request::ApiRequest};
use crate::{go, model::Status, service_files::field};

/// Consul's default.
const TIMEOUT: Duration = Duration::from_secs(30);
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The check becomes critical if a result is this much later than the latest possible one.
const TTL_MARGIN: Duration = Duration::from_secs(10);
const OUTPUT_BYTES_MAX: u64 = 4096;

pub(super) struct Script {
    args: Vec<String>,
    interval: Duration,
    timeout: Duration,
}

impl Script {
    /// Converts a valid definition of a script check into that of a TTL check.
    pub(super) fn take(check: &mut Value) -> Option<Self> {
        let duration = |text: &Value| go::parse_duration(text.as_str()?).ok().map(go::to_duration);
        let args = field(check, "args").or(field(check, "scriptargs"))?;
        let args = Vec::<String>::deserialize(args).ok()?;
        let limit = field(check, "timeout").map_or(Some(Duration::ZERO), duration)?;
        let script = Self {
            args: Some(args).filter(|args| !args.is_empty())?,
            interval: duration(field(check, "interval")?)?.max(INTERVAL_MIN),
            timeout: if limit.is_zero() { TIMEOUT } else { limit },
        };
        let fields = check.as_object_mut()?;
        fields.retain(|key, _| {
            !matches!(
                &*key.to_lowercase().replace('_', ""),
                "args" | "scriptargs" | "interval" | "timeout"
            )
        });
        let ttl = script.interval + script.timeout + TTL_MARGIN;
        check["ttl"] = format!("{}s", ttl.as_secs()).into();
        Some(script)
    }

    /// Runs the script at its interval, and reports to the check that `request` names.
    pub(super) async fn run(self, request: ApiRequest) {
        loop {
            let result = timeout(self.timeout, self.execute()).await;
            let (status, output) = (result.unwrap_or_else(|elapsed| Err(elapsed.into())))
                .unwrap_or_else(|error| (Status::Critical, format!("{}: {error}", self.args[0])));
            // If results cannot be reported, the TTL expires.
            let _ = register::heartbeat(&request, status, &output).await;
            sleep(self.interval).await;
        }
    }

    async fn execute(&self) -> io::Result<(Status, String)> {
        let (sender, mut output) = pipe()?;
        let sender = sender.into_blocking_fd()?;
        let mut start = Vec::new();
        let mut command = Command::new(&self.args[0]);
        command.args(&self.args[1..]).stdin(Stdio::null());
        command.stdout(sender.try_clone()?).stderr(sender);
        let mut group = ProcessGroup(command.process_group(0).spawn()?);
        // It holds the pipe open.
        drop(command);
        let mut limited = (&mut output).take(OUTPUT_BYTES_MAX);
        limited.read_to_end(&mut start).await?;
        tokio::io::copy(&mut output, &mut tokio::io::sink()).await?;
        let status = match group.0.wait().await?.code() {
            Some(0) => Status::Passing,
            Some(1) => Status::Warning,
            _ => Status::Critical,
        };
        Ok((status, String::from_utf8_lossy(&start).into_owned()))
    }
}

/// Kills a script that has not finished, and its children, when it is dropped.
struct ProcessGroup(Child);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(group) = self.0.id().and_then(|id| Pid::from_raw(id as i32)) {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}
