//! What is there already: data directories, files, other processes, earlier runs.

use meridian_home::VirtualCluster;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn what_is_not_ours_is_refused_by_name_and_left_alone() {
    let Some(release) = releases().pop() else {
        return;
    };
    let (dir, home, calls) = begun(&release).await;
    let members = members(1);
    let wanted = || wanted(dir.path(), &release, &members);
    let standby = dir.path().join("standby");
    std::fs::create_dir(&standby).unwrap();
    let refused = bootstrap(wanted(), &calls.cluster).await.unwrap_err();
    assert!(matches!(&refused, BootstrapError::Exists(path) if *path == standby));
    std::fs::remove_dir(&standby).unwrap();
    let file = dir.path().join("home.db");
    std::fs::write(&file, "somebody's").unwrap();
    let refused = bootstrap(wanted(), &calls.cluster).await.unwrap_err();
    assert!(matches!(&refused, BootstrapError::Foreign(path) if *path == file));
    assert_eq!(std::fs::read(&file).unwrap(), b"somebody's");
    std::fs::remove_file(&file).unwrap();
    let plan = wanted().plan(&calls.cluster).await.unwrap();
    let refused = wanted().plan(&calls.cluster).await.err().unwrap();
    assert!(matches!(refused, BootstrapError::Busy(_)), "{refused:?}");
    plan.run(&DirectSnapshots(calls.cluster.clone()), &Told)
        .await
        .unwrap();
    // The same once more: it is done, and tells what is left to do.
    let done = bootstrap(wanted(), &calls.cluster).await.unwrap();
    assert_eq!(done.commands[0].restore, None);
    // A completed run is not resumed, although the home still has the history after its snapshot.
    std::fs::remove_dir_all(&standby).unwrap();
    home.ctl(&["put", "later", "1"]);
    let done = bootstrap(wanted(), &calls.cluster).await.unwrap();
    assert_eq!(done.ready.revision, Revision::new(2));
    std::fs::remove_dir_all(&standby).unwrap();
    home.ctl(&["put", "later", "2"]);
    home.ctl(&["compact", "3"]);
    let done = bootstrap(wanted(), &calls.cluster).await.unwrap();
    assert_eq!(done.ready.revision, Revision::new(3));
    calls.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_directory_the_commands_are_told_and_work() {
    for release in releases() {
        let (dir, home, calls) = begun(&release).await;
        let leases = fill(&home, &calls).await;
        let at = calls.cluster.get(b"x").await.unwrap().0.revision;
        let members = members(3);
        let wanted = BootstrapOptions {
            local: None,
            ..wanted(dir.path(), &release, &members)
        };
        let done = bootstrap(wanted, &calls.cluster).await.unwrap();
        assert!(done.restored.is_empty());
        for (commands, member) in done.commands.iter().zip(&members) {
            let restore = commands.restore.as_ref().expect("it is not restored");
            let ran = Command::new("/bin/sh")
                .args(["-c", restore])
                .env("PATH", release.tool.parent().unwrap())
                .current_dir(dir.path())
                .stderr(Stdio::null())
                .status();
            assert!(ran.unwrap().success(), "{restore}");
            assert!(commands.start.contains(&member.peer_url));
            assert!(commands.start.contains("--max-request-bytes=1576960"));
        }
        let placed: Vec<(Member, PathBuf)> = members
            .iter()
            .map(|m| (m.clone(), dir.path().join(format!("{}.etcd", m.name))))
            .collect();
        let standby = Running::start(&release, &placed);
        let standby_calls = Calls::to(&standby.urls).await;
        is_whole(&calls, &standby_calls, &leases, at).await;
        // What is restored twice would have the hold twice: a mirror of a standby is refused.
        let second = dir.path().join("second");
        std::fs::create_dir(&second).unwrap();
        let refused = bootstrap(
            super::wanted(&second, &release, &members),
            &standby_calls.cluster,
        );
        let refused = refused.await.unwrap_err();
        assert!(
            matches!(refused, BootstrapError::HomeIsStandby),
            "{refused:?}"
        );
        let unmark = format!("etcdctl lease revoke {:x}", MARKER.get());
        assert!(refused.to_string().contains(&unmark), "{refused}");
        standby_calls.stop().await;
        calls.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn members_on_several_machines_begin_from_one_file() {
    let Some(release) = releases().pop() else {
        return;
    };
    let (dir, home, calls) = begun(&release).await;
    home.ctl(&["put", "k", "v"]);
    let members = members(2);
    let on = |machine: &str, fetch| BootstrapOptions {
        file: dir.path().join(machine).join("home.db"),
        local: Some(LocalMembers {
            data_dir: dir.path().join(machine),
            only: vec![members[0].name.clone()],
        }),
        fetch,
        ..wanted(dir.path(), &release, &members)
    };
    for machine in ["one", "two"] {
        std::fs::create_dir(dir.path().join(machine)).unwrap();
    }
    let refused = bootstrap(on("one", Fetch::IfNeeded), &calls.cluster).await;
    assert!(
        matches!(refused, Err(BootstrapError::PartialRestore(_))),
        "{refused:?}"
    );
    let whole = BootstrapOptions {
        local: None,
        ..on("one", Fetch::IfNeeded)
    };
    let fetched = bootstrap(whole, &calls.cluster).await.unwrap();
    home.ctl(&["put", "k", "later"]);
    let copy = on("two", Fetch::Copied);
    std::fs::copy(&fetched.file, &copy.file).unwrap();
    let done = bootstrap(copy, &calls.cluster).await.unwrap();
    assert_eq!(done.ready, fetched.ready);
    assert_eq!(done.restored.len(), 1);
    // A copy that is not whole is none.
    std::fs::write(dir.path().join("cut.db"), b"x").unwrap();
    let cut = BootstrapOptions {
        file: dir.path().join("cut.db"),
        ..on("one", Fetch::Copied)
    };
    assert!(bootstrap(cut, &calls.cluster).await.is_err());
    calls.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_home_is_no_standby_of_its_own_whichever_member_is_named() {
    let Some(release) = releases().pop() else {
        return;
    };
    let dir = tempfile::tempdir().unwrap();
    let placed = members(3).into_iter().map(|member| {
        let place = dir.path().join(&member.name);
        (member, place)
    });
    let home = Running::start(&release, &placed.collect::<Vec<_>>());
    let calls = Calls::to(&home.urls).await;
    home.ctl(&["put", "k", "v"]);
    let one = &calls.members[0];
    // A home that has moved goes by the cluster id of the one before it.
    let moved = VirtualCluster::new(one.home().clone(), std::sync::Arc::new(one.clone()));
    moved.set_cluster_id(7);
    for source in [source(one), source(&Cluster::new(Arc::new(moved), None))] {
        for member in &calls.members {
            let itself = Standby {
                cluster: member.clone(),
                members: vec![member.clone()],
            };
            let refused = check(&source, &itself).await;
            assert!(matches!(refused, Err(CheckError::SameCluster { .. })), "{refused:?}");
        }
    }
    calls.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_of_a_snapshot_that_is_too_old_are_made_again_unless_they_were_used() {
    let Some(release) = releases().pop() else {
        return;
    };
    let (dir, home, calls) = begun(&release).await;
    home.ctl(&["put", "k", "v"]);
    let members = members(3);
    let run = || bootstrap(wanted(dir.path(), &release, &members), &calls.cluster);
    let passes = || {
        home.ctl(&["put", "k", "later"]);
        let at = home.ctl(&["put", "k", "later", "-w", "fields"]);
        let at = at
            .lines()
            .find_map(|line| line.strip_prefix("\"Revision\" : "));
        home.ctl(&["compact", at.unwrap()]);
        Revision::new(at.unwrap().parse().unwrap())
    };
    let done = run().await.unwrap();
    assert_eq!(done.warning(&calls.cluster).await, None);
    let place = |member: &Member| dir.path().join("standby").join(&member.name);
    // As if it had been killed after the first.
    for member in &members[1..] {
        std::fs::remove_dir_all(place(member)).unwrap();
    }
    let at = passes();
    let warning = done.warning(&calls.cluster).await.unwrap();
    assert!(warning.contains("past revision 2 meanwhile"), "{warning}");
    assert_eq!(run().await.unwrap().ready.revision, at);
    let left = std::fs::read_dir(dir.path().join("standby")).unwrap();
    assert_eq!(left.count(), 3, "nothing of before is left");
    let standby = start(&release, dir.path(), &members);
    let standby_calls = Calls::to(&standby.urls).await;
    let begun = check(&source(&calls.cluster), &super::standby(&standby_calls)).await;
    assert_eq!(begun.unwrap().revision, at);
    standby_calls.stop().await;
    drop(standby);
    for _ in 0..2 {
        let refused = run().await.unwrap_err();
        assert!(
            matches!(&refused, BootstrapError::Used(dir) if *dir == place(&members[0])),
            "{refused:?}"
        );
        passes();
    }
    calls.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_that_were_described_otherwise_are_made_again() {
    let Some(release) = releases().pop() else {
        return;
    };
    let (dir, home, calls) = begun(&release).await;
    home.ctl(&["put", "k", "v"]);
    let wrong = wanted(dir.path(), &release, &members(3));
    bootstrap(wrong, &calls.cluster).await.unwrap();
    std::fs::remove_dir_all(dir.path().join("standby/s2")).unwrap();
    let members = members(3);
    let right = wanted(dir.path(), &release, &members);
    bootstrap(right, &calls.cluster).await.unwrap();
    let standby = start(&release, dir.path(), &members);
    let standby_calls = Calls::to(&standby.urls).await;
    let begun = check(&source(&calls.cluster), &super::standby(&standby_calls)).await;
    assert_eq!(begun.unwrap().revision, Revision::new(2));
    standby_calls.stop().await;
    calls.stop().await;
}
