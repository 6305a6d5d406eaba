//! Fills an empty volume: the pod founds the installation, restores it, or joins it.

use std::{collections::BTreeMap, process, thread, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use meridian_advice::Advice;
use meridian_installation::{Directory, Key, Role, Token};

use super::{
    address,
    api::Api,
    context::{Pod, ReportLimit},
    settings,
    state::{self, FOUNDER, INSTALLATION, REFUSED},
    values::Values,
};
use crate::{
    command::{Exit, Signals, block_on, show_note, show_warning},
    setup::{ArchiveInUse, Start, found},
};

const RETRY_DELAY: Duration = Duration::from_secs(2);
const SITE_PODS_MAX: u64 = 3;

/// Why a pod must not found an installation.
#[derive(Debug, PartialEq, Eq)]
enum Obstacle {
    Joins,
    Invites,
    HasExisted,
    RestoreRefused,
    SiteRuns,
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
    retry(pod, || attempt(pod));
    Ok(())
}

fn retry(pod: &Pod, step: impl Fn() -> Result<()>) {
    let mut limit = ReportLimit::default();
    while let Err(error) = step() {
        let problem = format!("{error:#}");
        if limit.allows(&problem) {
            show_warning(&problem);
            if let Err(error) = block_on(async |_| pod.report("NoData", &problem).await) {
                show_warning(&format!("cannot report that as an event: {error:#}"));
            }
        }
        thread::sleep(RETRY_DELAY);
    }
}

fn attempt(pod: &Pod) -> Result<()> {
    let values = pod.values()?;
    if let Some(obstacle) = block_on(async |_| claim(pod, &values).await)? {
        join(pod, &values).with_context(|| obstacle.explain(pod, &values))?;
        retry(pod, || {
            block_on(async |_| state::adopt_installation(pod).await)
        });
        return Ok(());
    }
    // Until there are other regions, a site can do without an address.
    let mut options = Vec::from_iter(block_on(async |_| address::option(&values).await)?);
    options.extend_from_slice(&values.init_options);
    let options = pod.parse_options(&values, &options)?;
    let founded = found(&pod.dir, &options, || Ok(()));
    // Another attempt would succeed as soon as that installation pauses.
    if !values.restore.is_empty()
        && founded
            .as_ref()
            .is_err_and(|error| error.is::<ArchiveInUse>())
    {
        retry(pod, || {
            block_on(async |_| give_up_restore(pod, &values).await)
        });
        bail!(Obstacle::RestoreRefused.explain(pod, &values));
    }
    founded.context(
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
    let obstacle = Obstacle::find(values, pod.ordinal, stored, &volume);
    if obstacle != Some(Obstacle::Joins) && pod.finds_node(values, 0..SITE_PODS_MAX).await {
        return Ok(Some(Obstacle::SiteRuns));
    } else if obstacle.is_some() {
        return Ok(obstacle);
    }
    pod.dir.write(Directory::NODE_KEY, key.to_pem())?;
    state.set(FOUNDER, volume);
    state.data.remove(INSTALLATION);
    state::use_restore(&mut state, &values.restore);
    api.store(&mut state).await?;
    Ok(None)
}

async fn give_up_restore(pod: &Pod, values: &Values) -> Result<()> {
    let api = Api::new()?;
    let mut state = api.secret(&pod.state_secret()).await?;
    state.data.remove(FOUNDER);
    state.set(REFUSED, values.restore.clone());
    api.store(&mut state).await
}

/// Tries the site's own token, which names the current hubs, and then the one from another region.
fn join(pod: &Pod, values: &Values) -> Result<()> {
    let mut options = values.join_options.clone();
    // Otherwise the pod gets the address of the site's running pods, which have checked it.
    if !block_on(async |_| Ok(pod.finds_node(values, 0..SITE_PODS_MAX).await))? {
        let address = block_on(async |_| address::option(values).await)?;
        ensure!(
            address.is_some() || !values.joins(),
            address::missing(values)
        );
        options.extend(address);
    }
    let start: Start = pod.parse_options(values, &options)?;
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
    if values.joins() {
        names.push(values.join_secret.clone());
    }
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
            let is_founder = state.get(FOUNDER).is_some_and(|founder| founder == volume);
            let was_interrupted = is_founder && !state.contains_key(INSTALLATION);
            was_interrupted || state::is_new_restore(state, &values.restore)
        });
        if values.joins() {
            Some(Self::Joins)
        } else if values.invites() {
            // Only the values outlive the loss of the whole cluster.
            Some(Self::Invites)
        } else if ordinal > 0 {
            Some(Self::NotFirst)
        } else if state.is_some_and(|state| state.get(REFUSED) == Some(&values.restore)) {
            Some(Self::RestoreRefused)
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
            Self::RestoreRefused => "this pod has given up the restore, because an installation still writes to the archive. \
                 To join that, see docs/kubernetes.md#rebuild-a-region. Once it is gone for good, give the value `restore` a new name".to_owned(),
            Self::SiteRuns => format!("this pod waits to join the other pods of its site. If most of them have lost their volumes, \
                 run `{}` in one that has not", Advice::Recover),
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
                (state::RESTORES.into(), restore.into()),
            ]
            .into(),
        )
    }

    fn with(key: &str, value: &str) -> Option<BTreeMap<String, String>> {
        let mut state = claimed("mine", "first")?;
        state.insert(key.into(), value.into());
        Some(state)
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
            (claimed("lost", "first\nsecond"), "first", Some(HasExisted)),
            (with(REFUSED, "first"), "first", Some(RestoreRefused)),
            (with(REFUSED, "first"), "second", None),
            // A pod with data has returned during the restore.
            (with(INSTALLATION, "1"), "first", Some(HasExisted)),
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
