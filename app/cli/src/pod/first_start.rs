//! Fills an empty volume: the pod founds the installation, restores it, or joins it.

use std::{collections::BTreeMap, process, thread, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use meridian_installation::{Directory, Key, Role, Token};

use super::{
    api::Api,
    context::{Pod, ReportLimit},
    settings,
    values::Values,
};
use crate::{
    command::{Exit, Signals, block_on, show_note, show_warning},
    setup::{Start, found},
};

const RETRY_DELAY: Duration = Duration::from_secs(2);
const SITE_PODS_MAX: u64 = 3;

/// The keys in the release's state: the public key of the volume that may found, and the request for a restore that it has used up.
const FOUNDER: &str = "founder";
const RESTORE: &str = "restore";

/// Why a pod must not found an installation.
#[derive(Debug, PartialEq, Eq)]
enum Obstacle {
    Joins,
    Invites,
    HasExisted,
    NotFirst,
}

/// Returns when the directory is set up. A signal ends the process, because each step can be repeated.
pub(super) fn run(pod: &Pod) -> Result<()> {
    // The first process of a container ignores the signals that it does not handle.
    thread::Builder::new().spawn(|| {
        if block_on(async |_| Ok(Signals::listen()?.next().await)).is_ok() {
            process::exit(Exit::Success as i32);
        }
    })?;
    show_note("This pod has no data yet.");
    let mut limit = ReportLimit::default();
    while let Err(error) = attempt(pod) {
        let problem = format!("{error:#}");
        if limit.allows(&problem) {
            show_warning(&problem);
            if let Err(error) = block_on(async |_| pod.report("NoData", &problem).await) {
                show_warning(&format!("cannot report that as an event: {error:#}"));
            }
        }
        thread::sleep(RETRY_DELAY);
    }
    Ok(())
}

fn attempt(pod: &Pod) -> Result<()> {
    let values = pod.values()?;
    if let Some(obstacle) = block_on(async |_| claim(pod, &values).await)? {
        return join(pod, &values).with_context(|| obstacle.explain(pod, &values));
    }
    let options = pod.parse_options(&values, &values.init_options)?;
    found(&pod.dir, &options, || Ok(())).context(
        "cannot found the installation. To restore one, see docs/kubernetes.md#restore-a-backup",
    )?;
    show_note("Founded the installation.");
    if let Err(error) = block_on(async |_| settings::apply_stopped(&pod.dir, &values).await) {
        show_warning(&format!("the node starts without its settings: {error:#}"));
    }
    Ok(())
}

/// Gives this volume the right to found, which no other one gets afterwards, unless there is an obstacle.
async fn claim(pod: &Pod, values: &Values) -> Result<Option<Obstacle>> {
    let api = Api::new()?;
    let mut state = api.secret(&pod.state_secret()).await?;
    let key = if pod.dir.path(Directory::NODE_KEY).exists() {
        pod.dir.key(Directory::NODE_KEY)?
    } else {
        Key::generate()?
    };
    let volume = String::from(key.public());
    let stored = state.exists().then_some(&state.data);
    if let Some(obstacle) = Obstacle::find(values, pod.ordinal, stored, &volume) {
        return Ok(Some(obstacle));
    }
    if pod.finds_node(values, 1..SITE_PODS_MAX).await {
        return Ok(Some(Obstacle::HasExisted));
    }
    pod.dir.write(Directory::NODE_KEY, key.to_pem())?;
    state.set(FOUNDER, volume);
    state.set(RESTORE, values.restore.clone());
    api.store(&mut state).await?;
    Ok(None)
}

/// Tries the site's own token, which names the current hubs, and then the one from another region.
fn join(pod: &Pod, values: &Values) -> Result<()> {
    let start: Start = pod.parse_options(values, &values.join_options)?;
    let join_with = |name: &str| {
        let secret = block_on(async |_| Api::new()?.secret(name).await)?;
        let token: Token = secret
            .get("site")
            .context("there is no token for a site")?
            .parse()?;
        ensure!(
            token.role == Role::Site && token.region == values.region,
            "its token is for a {} in {}",
            token.role,
            token.region
        );
        start.try_join(&pod.dir, token)
    };
    let mut names = vec![format!("{}-tokens", pod.release)];
    names.extend(values.joins().then(|| values.join_secret.clone()));
    let mut problems = Vec::new();
    for name in names {
        match join_with(&name) {
            Ok(()) => {
                show_note("Joined the installation.");
                return Ok(());
            }
            Err(error) => problems.push(format!("with the Secret {name}, {error:#}")),
        }
    }
    bail!(problems.join("; "))
}

impl Obstacle {
    fn find(
        values: &Values,
        ordinal: u64,
        state: Option<&BTreeMap<String, String>>,
        volume: &str,
    ) -> Option<Self> {
        let is_allowed = state.is_none_or(|state| {
            let was_interrupted = state.get(FOUNDER).is_some_and(|founder| founder == volume);
            let restores =
                !values.restore.is_empty() && state.get(RESTORE) != Some(&values.restore);
            was_interrupted || restores
        });
        if values.joins() {
            Some(Self::Joins)
        } else if values.invites() {
            // Only the values outlive the loss of the whole cluster.
            Some(Self::Invites)
        } else if ordinal > 0 {
            Some(Self::NotFirst)
        } else {
            (!is_allowed).then_some(Self::HasExisted)
        }
    }

    fn explain(&self, pod: &Pod, values: &Values) -> String {
        let advice = match self {
            Self::Joins => format!(
                "this pod waits to join. It needs a current copy of the Secret {} from the release that invites it",
                values.join_secret
            ),
            Self::Invites => "this pod founds no installation, because the regions in the value `invite` may have one. \
                 If they do, see docs/kubernetes.md#rebuild-a-region. For a first install, or for \
                 docs/kubernetes.md#restore-a-backup, remove `invite` until this pod runs"
                .to_owned(),
            Self::HasExisted => format!(
                "this pod founds no installation, because this release has had one. If all its volumes are lost, give the \
                 value `restore` a new name (docs/kubernetes.md#restore-a-backup). To start empty instead, delete the Secret {}",
                pod.state_secret()
            ),
            Self::NotFirst => format!("this pod waits to join. See the log of {}-0", pod.release),
        };
        format!("{advice}. It cannot join now")
    }
}

#[cfg(test)]
mod tests {
    use super::{Obstacle::*, *};
    use crate::pod::values::WantedToken;

    fn claimed(founder: &str, restore: &str) -> Option<BTreeMap<String, String>> {
        Some(
            [
                (FOUNDER.into(), founder.into()),
                (RESTORE.into(), restore.into()),
            ]
            .into(),
        )
    }

    #[test]
    fn each_installation_and_each_restore_has_one_founder() {
        for (state, restore, expected) in [
            (None, "", None),
            (None, "first", None),
            (claimed("mine", ""), "", None),
            (claimed("mine", "first"), "first", None),
            (claimed("lost", ""), "", Some(HasExisted)),
            (claimed("lost", ""), "first", None),
            (claimed("lost", "first"), "first", Some(HasExisted)),
            (claimed("lost", "first"), "", Some(HasExisted)),
            (claimed("lost", "first"), "second", None),
            // A site that has joined.
            (Some(BTreeMap::new()), "", Some(HasExisted)),
        ] {
            let find =
                |values: &Values, ordinal| Obstacle::find(values, ordinal, state.as_ref(), "mine");
            let mut values = Values {
                restore: restore.to_owned(),
                ..Values::default()
            };
            assert_eq!(find(&values, 0), expected, "{state:?}, {restore:?}");
            assert_eq!(find(&values, 1), Some(NotFirst));

            values.join_secret = "token".into();
            assert_eq!(find(&values, 0), Some(Joins));

            values.join_secret.clear();
            let token = WantedToken {
                role: Role::Site,
                region: "eu".into(),
                hosts: Vec::new(),
            };
            values
                .tokens
                .insert("eu".into(), [("site".into(), token)].into());
            assert_eq!(find(&values, 0), Some(Invites));
        }
    }
}
