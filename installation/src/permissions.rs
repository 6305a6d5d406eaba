//! The table of which machine may make which request to a hub. Every other combination is refused.
//!
//! The hub looks up the key that has signed a request in the installation's record, which yields the caller's [`Standing`].
//! This one table limits what the thief of a gateway or witness can do: only the machines of sites may change tokens,
//! settings or the certificates of clients.

use meridian_advice::Advice;
use meridian_revlog::Epoch;

use crate::{
    keys::PublicKey,
    protocol::{HubRequest, Refusal, SettingsRequest},
    record::{Record, Role, removal::Removal},
};

/// What the record says about the key that has signed a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    Stranger,
    Removed,
    Gateway,
    Witness,
    /// A site's machine that has missed the removal of another hub. It may pass whatever it gets on to that removed hub.
    Suspended,
    Site,
}

impl Standing {
    /// Looks `key` up. `missed` has the removals that this hub enforces although `record` lacks them.
    pub(crate) fn of(key: &PublicKey, record: &Record, missed: &[Removal]) -> Self {
        let Some(machine) = record.machine(key) else {
            return if record.has_revoked(key) {
                Self::Removed
            } else {
                Self::Stranger
            };
        };
        match machine.role {
            _ if machine.is_among(missed) => Self::Removed,
            Role::Gateway => Self::Gateway,
            Role::Witness => Self::Witness,
            Role::Site if machine.state.suspended_in.is_some() => Self::Suspended,
            Role::Site => Self::Site,
        }
    }

    /// Whether [`HubRequest::Sync`] also exchanges settings and a report with this caller.
    pub(crate) fn gets_settings(self) -> bool {
        matches!(self, Self::Gateway | Self::Witness | Self::Site)
    }

    /// Fails unless this caller may make `request`. `recovery` is the epoch of the hub's last recovery.
    pub(crate) fn check(self, request: &HubRequest, recovery: Epoch) -> Result<(), Refusal> {
        if callers(request).contains(&self) {
            return Ok(());
        }
        Err(match self {
            Self::Stranger => Refusal::NotListed(recovery),
            Self::Removed => Refusal::Removed,
            Self::Suspended => Refusal::Unavailable(format!(
                "this machine has missed the removal of a hub, and has to catch up first. See `{}`",
                Advice::Status
            )),
            Self::Gateway | Self::Witness => Refusal::Rejected(
                "only a machine with the role site may do that. Run the command there".into(),
            ),
            Self::Site => Refusal::Rejected("the request is not meant for this machine".into()),
        })
    }
}

fn callers(request: &HubRequest) -> &'static [Standing] {
    use SettingsRequest as Settings;
    use Standing::{Gateway, Removed, Site, Stranger, Suspended, Witness};
    match request {
        HubRequest::LastRecovery => &[Stranger, Removed, Gateway, Witness, Suspended, Site],
        HubRequest::MissedRecovery => &[Removed],
        HubRequest::Join { .. } => &[Stranger, Gateway, Witness, Suspended, Site],
        HubRequest::Start | HubRequest::Sync(_) | HubRequest::Leave => {
            &[Gateway, Witness, Suspended, Site]
        }
        HubRequest::Renew | HubRequest::Settings(Settings::Show | Settings::Turn) => {
            &[Gateway, Witness, Site]
        }
        HubRequest::Outlook | HubRequest::Move(_) | HubRequest::CatchUp | HubRequest::Resume => {
            &[Suspended, Site]
        }
        HubRequest::Settings(Settings::Edit(_)) => {
            planted!(GatewayChangesSettings, return &[Gateway, Site]);
            &[Site]
        }
        HubRequest::Invite(_)
        | HubRequest::RevokeToken(_)
        | HubRequest::Endorse(_)
        | HubRequest::SetClientCa(_)
        | HubRequest::Remove { .. }
        | HubRequest::RemoveGatewaysOf(_)
        | HubRequest::End(_)
        | HubRequest::LockOut(_)
        | HubRequest::AddClients(_)
        | HubRequest::RevokeClient(_)
        | HubRequest::RotateRoot
        | HubRequest::RetireRoot(_)
        | HubRequest::Lagging(_)
        | HubRequest::Settings(Settings::Switchover(_)) => &[Site],
        // The server unwraps a dry run before it checks the request. So this is a dry run inside a dry run, which no
        // caller may make.
        HubRequest::DryRun(_) => &[],
    }
}
