//! What a release's pods keep in a Secret, so that they serve only one installation (decision 0045).

use std::collections::BTreeMap;

use anyhow::Result;

use super::{
    api::{Api, Secret},
    context::Pod,
};

/// The public key of the volume that may found.
pub(super) const FOUNDER: &str = "founder";

/// The names in the value `restore` that can start no further restore, one per line.
pub(super) const RESTORES: &str = "restores";

/// The last of those names that has met a running installation.
pub(super) const REFUSED: &str = "refused";

/// The id of the installation that the pods serve. It is missing while one is being founded.
pub(super) const INSTALLATION: &str = "installation";

/// A volume of an installation that the release has since replaced.
#[derive(Debug, thiserror::Error)]
#[error(
    "this pod does not serve, because its volume belongs to another installation than the release's. \
    To keep one of them, see docs/kubernetes.md#an-old-volume-returns"
)]
pub(super) struct ForeignVolume;

/// Whether the value `restore` asks for a restore that has not been tried.
pub(super) fn is_new_restore(state: &BTreeMap<String, String>, name: &str) -> bool {
    let mut used = state.get(RESTORES).into_iter().flat_map(|all| all.lines());
    !name.is_empty() && !used.any(|old| old == name)
}

/// Returns whether the name was new.
pub(super) fn use_restore(state: &mut Secret, name: &str) -> bool {
    let is_new = is_new_restore(&state.data, name);
    if is_new {
        state.set(
            RESTORES,
            format!("{}{name}\n", state.get(RESTORES).unwrap_or_default()),
        );
    }
    is_new
}

/// Fails with [`ForeignVolume`] unless the pod's data is that of the release. The first pod with data decides which that is.
pub(super) async fn confirm_installation(pod: &Pod, api: &Api) -> Result<Secret> {
    let own = installation_of(pod)?;
    let mut state = api.secret(&pod.state_secret()).await?;
    if state.get(INSTALLATION).is_some_and(|stored| stored != own) {
        return Err(ForeignVolume.into());
    }
    state.set(INSTALLATION, own);
    api.store(&mut state).await?;
    Ok(state)
}

/// Makes the installation that the pod has just joined that of the release.
pub(super) async fn adopt_installation(pod: &Pod) -> Result<()> {
    let api = Api::new()?;
    let mut state = api.secret(&pod.state_secret()).await?;
    state.set(INSTALLATION, installation_of(pod)?);
    api.store(&mut state).await
}

fn installation_of(pod: &Pod) -> Result<String> {
    Ok(format!("{:x}", pod.dir.installation_id()?))
}
