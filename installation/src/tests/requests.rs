//! Tests the hubs' table of permissions, by sending every request with every kind of key in the simulated installation.

use anyhow::{Result, ensure};
use tokio::time::timeout;

use super::{Shape, secs, simulate};
use crate::{
    Clients, Edit, EndStep, Grant, HubRequest, Invitation, Machine, Record, Refusal, Role,
    SettingsRequest,
    permissions::Standing,
    protocol::{SyncRequest, token_hash},
    record::Address,
    settings::progress::MachineReport,
};

/// The secret of the token that [`every_request`] asks for.
pub(super) const FORGED_TOKEN: [u8; 1] = [66];

/// The value that [`every_request`] tries to give `log.level`.
pub(super) const FORGED_LEVEL: &str = "trace";

/// Returns one request of each kind from `caller`. The requests that harm a machine are aimed at `victim`.
pub(super) fn every_request(caller: &Machine, victim: &Machine) -> Vec<HubRequest> {
    let id = victim.id().to_string();
    let token = Invitation {
        hash: token_hash(&FORGED_TOKEN),
        kept_id: None,
        region: caller.region.clone(),
        role: Role::Site,
        expires: Invitation::NEVER,
        is_reusable: true,
        grant: Grant::default(),
    };
    let edit = Edit {
        set: [("log.level".to_owned(), FORGED_LEVEL.into())].into(),
        ..Edit::default()
    };
    vec![
        HubRequest::LastRecovery,
        HubRequest::MissedRecovery,
        HubRequest::Join {
            secret: Vec::new(),
            machine: caller.clone(),
            client_ca: String::new(),
            format: Record::FORMAT,
        },
        HubRequest::Start,
        HubRequest::Sync(SyncRequest {
            report: Some(MachineReport::default()),
            ..SyncRequest::default()
        }),
        HubRequest::Leave,
        HubRequest::End(EndStep::RemoveOthers),
        HubRequest::Renew,
        HubRequest::Outlook,
        HubRequest::Move(Address::of(caller)),
        HubRequest::CatchUp,
        HubRequest::Resume,
        HubRequest::Invite(vec![token]),
        HubRequest::RevokeToken(String::new()),
        HubRequest::RemoveGatewaysOf(String::new()),
        HubRequest::Endorse(String::new()),
        HubRequest::SetClientCa(String::new()),
        HubRequest::Remove {
            id: id.clone(),
            is_stolen: true,
            is_former: false,
        },
        HubRequest::LockOut(id),
        HubRequest::AddClients(Clients::default()),
        HubRequest::RevokeClient("app".to_owned()),
        HubRequest::RotateRoot,
        HubRequest::RetireRoot(caller.key.clone()),
        HubRequest::Lagging(0),
        HubRequest::DryRun(Box::new(HubRequest::DryRun(Box::new(HubRequest::Start)))),
        HubRequest::Settings(SettingsRequest::Edit(edit)),
        HubRequest::Settings(SettingsRequest::Show),
        HubRequest::Settings(SettingsRequest::Turn),
        HubRequest::Settings(SettingsRequest::Switchover(victim.region.clone())),
    ]
}

/// Returns the variant's name, with that of a [`SettingsRequest`].
fn name_of(request: &HubRequest) -> String {
    let mut value = serde_json::to_value(request).unwrap();
    let mut name = String::new();
    if let Some(inner) = value.get("settings") {
        name += "settings.";
        value = inner.clone();
    }
    name + value
        .as_str()
        .or(value
            .as_object()
            .and_then(|object| Some(object.keys().next()?.as_str())))
        .unwrap()
}

#[test]
fn list_has_every_request() {
    let machine = crate::record::tests::machine("us", "a", Role::Site);
    let listed: Vec<_> = every_request(&machine, &machine)
        .iter()
        .map(name_of)
        .collect();
    // The parser's error names all variants.
    for (json, prefix) in [(r#""""#, ""), (r#"{"settings":""}"#, "settings.")] {
        let error = serde_json::from_str::<HubRequest>(json)
            .err()
            .unwrap()
            .to_string();
        let variants: Vec<_> = error.split('`').skip(3).step_by(2).collect();
        assert!(variants.len() > 3, "{error}");
        for variant in variants
            .into_iter()
            .filter(|variant| *variant != "settings")
        {
            assert!(
                listed.contains(&format!("{prefix}{variant}")),
                "{variant} is missing"
            );
        }
    }
}

#[test]
fn each_role_may_make_only_its_requests() -> Result<()> {
    const OF_OTHER_ROLES: &str =
        "last_recovery join start sync leave renew settings.show settings.turn";
    simulate(Shape(&[1, 3], true), 1, async |world| {
        let gateway = world.add("eu", Role::Gateway).await?;
        world.settle().await?;
        world.lose(&[2, 3]);
        world.remove(0, 3).await?;
        let stranger = world.add_with(Some(Vec::new()), "eu", Role::Site)?;
        world.lose(&[stranger]);
        let victim = world.lock().hosts[4].machine.clone();
        for (host, standing, expected) in [
            (stranger, Standing::Stranger, Some("last_recovery join")),
            (3, Standing::Removed, Some("last_recovery missed_recovery")),
            (gateway, Standing::Gateway, Some(OF_OTHER_ROLES)),
            (4, Standing::Witness, Some(OF_OTHER_ROLES)),
            (
                2,
                Standing::Suspended,
                Some("last_recovery join start sync leave outlook move catch_up resume"),
            ),
            (1, Standing::Site, None),
        ] {
            let caller = world.lock().hosts[host].machine.clone();
            let record = world.lock().driver(0).unwrap().record();
            ensure!(
                Standing::of(&caller.key, &record, &[]) == standing,
                "{host} is not {standing:?}"
            );
            let fetched = world
                .request_as(host, &caller.key, 0, HubRequest::FETCH)
                .await;
            ensure!(
                fetched.is_ok_and(|reply| reply.settings.is_some())
                    == [gateway, 4, 1].contains(&host),
                "{standing:?} gets the wrong settings"
            );
            for request in every_request(&caller, &victim) {
                let name = name_of(&request);
                let is_allowed = match expected {
                    Some(names) => names.split(' ').any(|allowed| allowed == name),
                    None => !["missed_recovery", "dry_run"].contains(&name.as_str()),
                };
                // The table's refusal for this standing.
                let closed = standing.check(
                    &HubRequest::DryRun(Box::new(HubRequest::Start)),
                    record.recovery_epoch(),
                );
                let closed = closed.map_err(|refusal| refusal.to_string()).err();
                let dry_run = HubRequest::DryRun(Box::new(request.clone()));
                let requests = if is_allowed {
                    vec![dry_run]
                } else {
                    vec![dry_run, request]
                };
                for request in requests {
                    let reply =
                        timeout(secs(60), world.request_as(host, &caller.key, 0, request)).await?;
                    let refusal = reply.err().as_ref().map(Refusal::to_string);
                    ensure!(
                        (refusal != closed) == is_allowed,
                        "{standing:?} gets {refusal:?} for {name}"
                    );
                }
            }
        }
        Ok(())
    })
}
