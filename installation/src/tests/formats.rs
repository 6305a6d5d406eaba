//! Gives a machine stored values that are damaged or from a later release. It must refuse them, name the fix, and change none.

use std::{fs, sync::Arc};

use anyhow::{Context, Result};
use serde_json::json;
use tempfile::TempDir;

use super::{Shape, simulate, world::World};
use crate::{
    Directory, Edit, HubRequest, Key, Record, Refusal,
    directory::restore::tests::restored,
    local::message,
    settings::{
        SharedSettings, Values,
        format::tests::{stored, words},
        tests::register_protocol,
    },
};

const NEWER: &str = r#"{"format": 3}"#;

/// Returns the directory of a machine that has run before, and so starts without asking a hub.
async fn directory() -> Result<(TempDir, Directory)> {
    register_protocol();
    let temp = tempfile::tempdir()?;
    let dir = restored(&temp.path().join("us"), 0, None).await?;
    let mut record = dir.stored_record()?;
    record.machines[0].state.has_started = true;
    dir.store(&record)?;
    dir.prepare_start(async |_| true).await?;
    Ok((temp, dir))
}

#[tokio::test]
async fn node_does_not_start_with_a_newer_or_damaged_file_and_leaves_it_alone() -> Result<()> {
    let mut accepted = Vec::new();
    for file in [
        "installation.json",
        "missed.json",
        "address.json",
        "token.json",
        "resolved.json",
        "removed",
        "settings.json",
        "settings-applied.json",
    ] {
        for (contents, problem) in [
            (NEWER, "has format 3"),
            ("{", "is damaged"),
            ("", "is damaged"),
        ] {
            let (_temp, dir) = directory().await?;
            dir.write(file, contents)?;
            assert!(dir.check_stored().is_err(), "{file}");
            let started = dir.prepare_start(async |_| true).await;
            let expected = format!("{} {problem}", dir.path(file).display());
            if !started.is_err_and(|error| error.to_string().starts_with(&expected)) {
                accepted.push((file, contents));
            }
            assert_eq!(dir.read(file)?, contents);
        }
    }
    assert_eq!(accepted, []);
    Ok(())
}

#[tokio::test]
async fn lost_settings_do_not_count_as_none() -> Result<()> {
    let (_temp, dir) = directory().await?;
    let applied = dir.read("settings-applied.json")?;
    fs::remove_file(dir.path("settings.json"))?;
    let error = dir.prepare_start(async |_| true).await.unwrap_err();
    assert!(error.to_string().contains("config apply"), "{error}");
    assert!(!dir.path("settings.json").exists());
    assert_eq!(dir.read("settings-applied.json")?, applied);
    Ok(())
}

#[tokio::test]
async fn later_record_does_not_overwrite_what_was_damaged_while_the_node_ran() -> Result<()> {
    for file in ["installation.json", "missed.json"] {
        let (_temp, dir) = directory().await?;
        let record = dir.stored_record()?.next_version(1);
        let members = dir.read("members")?;
        dir.write(file, "{")?;
        assert!(dir.store(&record).is_err(), "{file}");
        assert_eq!(
            (dir.read(file)?, dir.read("members")?),
            ("{".into(), members)
        );
    }
    Ok(())
}

#[tokio::test]
async fn newer_record_from_a_hub_is_not_stored() -> Result<()> {
    let (_temp, dir) = directory().await?;
    let old = dir.stored_record()?;
    let newer = Record {
        format: 3,
        ..old.next_version(1)
    };
    let refusal = old.check_successor(&newer, &[], 1).unwrap_err();
    assert!(refusal.to_string().contains("has format 3"), "{refusal}");
    assert!(dir.store(&newer).is_err());
    assert_eq!(dir.stored_record()?, old);
    Ok(())
}

#[tokio::test]
async fn member_does_not_start_with_a_damaged_generation_or_permit() -> Result<()> {
    for file in ["data/generation", "permit", "restored.generation"] {
        let (_temp, dir) = directory().await?;
        let path = dir.path("etcd/site").join(file);
        fs::create_dir_all(dir.path("etcd/site/data"))?;
        fs::write(&path, "\0\0")?;
        let started = dir.prepare_start(async |_| true).await;
        let error = started.err().context(file)?.to_string();
        assert!(
            error.starts_with(&format!("{} is damaged", path.display())),
            "{error}"
        );
    }
    Ok(())
}

#[tokio::test]
async fn unknown_setting_is_refused_until_an_operator_unsets_it() -> Result<()> {
    // The second key exists, but only a machine's own file may set it.
    for key in ["gateway.later.enabled", "etcd.binary"] {
        let (_temp, dir) = directory().await?;
        let values = Values::from([(key.to_owned(), "value".into())]);
        let error = dir.candidate_configuration(&values).err().context(key)?;
        assert!(
            error.to_string().contains(&format!("config unset {key}")),
            "{error}"
        );
        dir.write(
            "settings-applied.json",
            json!({ "values": values }).to_string(),
        )?;
        assert!(dir.inherited().is_err());

        let mut settings = SharedSettings::decode(stored(&format!("{key}=value")).as_bytes())?;
        let edit = Edit {
            unset: vec![key.to_owned()],
            ..Edit::default()
        };
        settings.edit(
            &edit,
            &Record::default(),
            false,
            meridian_runtime::unix_ms(),
        )?;
        assert_eq!(words(&settings), "");
    }
    Ok(())
}

/// Puts a record of a later release into etcd, signed with `key`. Returns the value.
fn write_newer_record(world: &World, key: &Key) -> Result<Arc<[u8]>> {
    let signature = key.sign(&message(NEWER))?;
    let value =
        json!({ "hub": key.public(), "chain": "", "signature": signature, "record": NEWER });
    let value: Arc<[u8]> = value.to_string().into_bytes().into();
    let state = &mut *world.lock();
    let home = state.home(0).context("there is no home")?;
    let stored = value.clone();
    state.write(home, |write| write.record = Some((stored, write.revision)));
    Ok(value)
}

#[test]
fn newer_record_in_etcd_blocks_changes_only_while_its_signer_is_a_trusted_hub() -> Result<()> {
    simulate(Shape(&[3], false), 1, async |world| {
        let operator = world.lock().hosts[0].machine.key.clone();
        let send = async |request| world.request_as(0, &operator, 0, request).await;
        let signer = world.lock().hosts[2].machine.id().to_string();
        let key = Key::from_pem(world.lock().hosts[2].text("node.key"))?;

        write_newer_record(world, &Key::generate()?)?;
        send(HubRequest::RotateRoot)
            .await
            .context("a stranger has blocked a change")?;
        world.settle().await?;

        let value = write_newer_record(world, &key)?;
        let remove = HubRequest::Remove {
            id: signer.clone(),
            is_stolen: true,
            is_former: false,
        };
        let refusal = send(remove.clone())
            .await
            .err()
            .context("the record was overwritten")?;
        assert!(
            matches!(&refusal, Refusal::Unavailable(text) if text.contains("meridian/v1/installation has format 3")),
            "{refusal}"
        );
        {
            let state = &*world.lock();
            let home = state.home(0).context("there is no home")?;
            assert_eq!(
                state.writes[home.head]
                    .record
                    .as_ref()
                    .map(|(stored, _)| stored),
                Some(&value)
            );
        }

        // `meridian remove --stolen` goes on like this.
        send(HubRequest::LockOut(signer)).await?;
        send(remove)
            .await
            .context("a stolen hub has blocked its removal")?;
        Ok(())
    })
}
