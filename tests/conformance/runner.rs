//! Runs every case against every target, and compares the results with the known differences.

use std::{
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, future::BoxFuture, stream};
use meridian_tests::{
    client::Client,
    target::{Kind, Target},
    wait::within,
};

use crate::differences;

/// Allows for losing and restoring a quorum on a slow machine.
const CASE_TIMEOUT: Duration = Duration::from_secs(180);

const CONCURRENT_TARGETS: usize = 2;

/// The test that runs only these areas against `meridian dev`. All its cases need minutes of CPU time in a debug
/// build, and its reads come from the same replica as a region's.
const DEV_SAMPLE: &str = "dev-sample";
const DEV_SAMPLE_AREAS: &[&str] = &[
    "put",
    "delete",
    "txn",
    "lease",
    "watch_create",
    "locks",
    "json",
];

/// The groups of cases in execution order, and how many cases of each run concurrently.
const GROUPS: [(Isolation, usize); 3] = [
    (Isolation::Exclusive, 1),
    (Isolation::Shared, 6),
    (Isolation::Dedicated, 2),
];

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Isolation {
    /// The case counts revisions or compacts, so no other case may run at the same time.
    ///
    /// Leases that have keys must outlive the whole run, or their expiry would add a revision during a later case.
    Exclusive,
    /// The case depends only on its own keys.
    Shared,
    /// The case starts its own target.
    Dedicated,
}

#[derive(Clone, Copy)]
pub(crate) struct Case {
    /// `area::function`.
    pub(crate) name: &'static str,
    pub(crate) isolation: Isolation,
    pub(crate) run: fn(CaseContext) -> BoxFuture<'static, Result<()>>,
}

/// Declares the cases of a file: `cases!("area"; Exclusive: a, b; Shared: c;)`.
macro_rules! cases {
    ($area:literal; $($isolation:ident: $($case:ident),*;)*) => {
        pub(crate) const CASES: &[$crate::runner::Case] = &[$($($crate::runner::Case {
            name: concat!($area, "::", stringify!($case)),
            isolation: $crate::runner::Isolation::$isolation,
            run: |ctx| Box::pin($case(ctx)),
        },)*)*];
    };
}
pub(crate) use cases;

/// The target and the key prefix of a running case.
#[derive(Clone)]
pub(crate) struct CaseContext {
    pub(crate) target: Arc<Target>,
    name: &'static str,
}

impl CaseContext {
    /// Returns a client with a new connection.
    pub(crate) fn client(&self) -> Result<Client> {
        self.target.connect()
    }

    /// Starts another target of the same kind.
    pub(crate) async fn start_target(&self) -> Result<Target> {
        Target::start(self.target.kind).await
    }

    /// Returns a key that no other case uses.
    pub(crate) fn key(&self, name: &str) -> Bytes {
        format!("{}/{name}", self.name).into()
    }

    pub(crate) fn keys(&self, names: &[&str]) -> Vec<Bytes> {
        names.iter().map(|name| self.key(name)).collect()
    }

    pub(crate) fn prefix(&self) -> Bytes {
        self.key("")
    }
}

/// The error of a case that does not apply to its target.
#[derive(Debug)]
pub(crate) struct Skipped(pub(crate) &'static str);

impl fmt::Display for Skipped {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

/// Runs the cases that the command line selects.
///
/// The cases of a target share its processes, so for cargo-nextest each target is one test.
pub(crate) async fn run(cases: &[Case]) -> Result<()> {
    let (flags, filters): (Vec<_>, Vec<_>) = std::env::args()
        .skip(1)
        .partition(|arg| arg.starts_with('-'));
    let has_flag = |name| flags.iter().any(|flag| flag == name);
    if has_flag("--ignored") {
        return Ok(());
    }
    let mut runs = Vec::new();
    if has_flag("--list") {
        println!("{DEV_SAMPLE}: test");
    } else if filters == [DEV_SAMPLE] {
        let mut selected = cases.to_vec();
        selected.retain(|case| {
            let name = case.name.split_once("::");
            name.is_some_and(|(area, _)| DEV_SAMPLE_AREAS.contains(&area))
        });
        runs.push(run_target(Kind::DevEu, selected));
    }
    for kind in Kind::all()? {
        if has_flag("--list") {
            println!("{}: test", kind.name());
            continue;
        }
        let mut selected = cases.to_vec();
        selected.retain(|case| {
            filters
                .iter()
                .all(|filter| label(kind, case).contains(filter))
        });
        if !selected.is_empty() {
            runs.push(run_target(kind, selected));
        }
    }
    ensure!(
        !has_flag("--exact") || !runs.is_empty(),
        "no target is named {filters:?}"
    );
    let failures = stream::iter(runs)
        .buffer_unordered(CONCURRENT_TARGETS)
        .try_concat()
        .await?;
    ensure!(
        failures.is_empty(),
        "{} cases FAILED:\n{}",
        failures.len(),
        failures.join("\n")
    );
    Ok(())
}

fn label(kind: Kind, case: &Case) -> String {
    format!("{} {}", kind.name(), case.name)
}

/// Returns a message for each failed case.
async fn run_target(kind: Kind, cases: Vec<Case>) -> Result<Vec<String>> {
    let started = Instant::now();
    let name = kind.name();
    let target = Arc::new(
        Target::start(kind)
            .await
            .with_context(|| format!("cannot start {name}"))?,
    );
    let mut passed = 0;
    let mut different = 0;
    let mut skipped = 0;
    let mut failures = Vec::new();
    for (isolation, concurrency) in GROUPS {
        let group = cases.iter().filter(|case| case.isolation == isolation);
        let runs = group.map(async |case| (case, run_case(case, &target).await));
        let mut results = stream::iter(runs).buffer_unordered(concurrency);
        while let Some((case, result)) = results.next().await {
            let label = label(kind, case);
            match (result, differences::find(&name, case.name)) {
                (Ok(()), None) => passed += 1,
                (Ok(()), Some(_)) if differences::is_race(case.name) => passed += 1,
                (Ok(()), Some(_)) => failures.push(format!(
                    "{label}: passes now. Remove it from differences.rs."
                )),
                (Err(error), Some(known)) if format!("{error:#}").contains(known.error) => {
                    different += 1;
                    println!("differs {label}: {}", known.reason);
                }
                (Err(error), None) if error.is::<Skipped>() => {
                    skipped += 1;
                    println!("skipped {label}: {error}");
                }
                (Err(error), _) => failures.push(format!("{label}: {error:#}")),
            }
        }
    }
    let failed = failures.len();
    let elapsed = started.elapsed();
    println!(
        "{name}: {passed} passed, {different} known differences, {skipped} skipped, {failed} failed, {elapsed:.1?}"
    );
    if failed > 0
        && let Some(mut target) = Arc::into_inner(target)
    {
        println!("{}", target.log_tails());
    }
    Ok(failures)
}

async fn run_case(case: &Case, shared: &Arc<Target>) -> Result<()> {
    let test = (case.run)(CaseContext {
        target: shared.clone(),
        name: case.name,
    });
    // In a separate task, a panic fails only this case.
    tokio::spawn(within(CASE_TIMEOUT, case.name, test)).await??
}
