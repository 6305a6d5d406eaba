//! The Maintenance and Cluster services.

use crate::prelude::*;

cases!("maintenance";
    Exclusive: status_version_is_parseable, status_reports_size_leader_and_term, status_carries_the_revision,
        version_matches_the_home, no_alarm_is_an_empty_list, hash_is_nonzero, hash_kv_matches_the_home,
        hash_kv_of_a_future_revision_is_refused, hash_kv_of_a_compacted_revision_is_refused,
        defragment_leaves_the_keys, snapshot_is_complete, moving_the_leader_to_an_unknown_member_is_refused,
        members_have_names_ids_and_urls, member_urls_lead_to_the_target, member_list_has_the_cluster_id,
        member_list_includes_the_responder, removing_an_unknown_member_is_refused,
        updating_an_unknown_member_is_refused, promoting_an_unknown_member_is_refused;
    Dedicated: nospace_alarm_refuses_puts_but_not_deletes;
);

async fn status_version_is_parseable(ctx: CaseContext) -> Result<()> {
    let status = ctx.client()?.status(StatusRequest {}).await?;
    // kube-apiserver parses the version: it sends progress requests only to 3.4.31, 3.5.13 and later.
    status
        .version
        .parse::<Version>()
        .with_context(|| format!("version {:?}", status.version))
        .map(drop)
}

async fn version_matches_the_home(ctx: CaseContext) -> Result<()> {
    let home = ctx.target.connect_home()?.status(StatusRequest {}).await?;
    let status = ctx.client()?.status(StatusRequest {}).await?;
    expect::same("version", status.version, home.version)
}

async fn status_reports_size_leader_and_term(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    client.write(ctx.key("k"), "").await?;
    let status = client.status(StatusRequest {}).await?;
    ensure!(
        status.db_size > 0 && status.db_size_in_use > 0,
        "sizes: {status:?}"
    );
    ensure!(
        status.leader != 0 && status.raft_term != 0 && status.raft_index != 0,
        "raft: {status:?}"
    );
    ensure!(
        !status.is_learner && status.errors.is_empty(),
        "health: {status:?}"
    );
    Ok(())
}

async fn status_carries_the_revision(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let now = client.write(ctx.key("k"), "").await?;
    let status = client.status(StatusRequest {}).await?;
    expect::same("revision", expect::revision(status.header.as_ref())?, now)
}

fn alarm(action: AlarmAction, member_id: u64) -> AlarmRequest {
    AlarmRequest {
        action: action.into(),
        member_id,
        alarm: AlarmType::Nospace.into(),
    }
}

async fn no_alarm_is_an_empty_list(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let request = AlarmRequest {
        action: AlarmAction::Get.into(),
        ..Default::default()
    };
    expect::same("alarms", client.alarm(request).await?.alarms, vec![])?;
    // Deactivating an inactive alarm succeeds.
    expect::same(
        "alarms",
        client
            .alarm(alarm(AlarmAction::Deactivate, 7))
            .await?
            .alarms,
        vec![],
    )
}

async fn nospace_alarm_refuses_puts_but_not_deletes(ctx: CaseContext) -> Result<()> {
    let target = Target::with_members(ctx.target.kind, 1).await?;
    let client = target.connect()?;
    client.write("k", "1").await?;
    // etcd does not validate the member id of an alarm.
    client.alarm(alarm(AlarmAction::Activate, 7)).await?;
    let text = "etcdserver: mvcc: database space exceeded";
    expect::refused(
        client.put(request::put("k", "2")).await,
        Code::ResourceExhausted,
        text,
    )?;
    let txn = request::txn(vec![request::op_put("k", "2")]);
    expect::refused(client.txn(txn).await, Code::ResourceExhausted, text)?;
    expect::refused(
        client.lease_grant(request::lease(3600)).await,
        Code::ResourceExhausted,
        text,
    )?;
    expect::same("read", client.range(request::get("k")).await?.count, 1)?;
    expect::same(
        "deleted",
        client.delete(request::delete("k")).await?.deleted,
        1,
    )?;
    let listed = client
        .alarm(AlarmRequest {
            action: AlarmAction::Get.into(),
            ..Default::default()
        })
        .await?
        .alarms;
    expect::same("alarms", listed.len(), 1)?;
    wait_for_health(&target, StatusCode::SERVICE_UNAVAILABLE).await?;
    client.alarm(alarm(AlarmAction::Deactivate, 7)).await?;
    client.write("k", "3").await?;
    wait_for_health(&target, StatusCode::OK).await
}

async fn wait_for_health(target: &Target, status: StatusCode) -> Result<()> {
    eventually(TIMEOUT, "/health follows the alarm", || async {
        let response = plain_http::get(target.address(), "/health").await?;
        expect::same("status", response.status, status)
    })
    .await
}

async fn hash_is_nonzero(ctx: CaseContext) -> Result<()> {
    let response = ctx.client()?.hash(HashRequest {}).await?;
    ensure!(response.hash != 0, "the hash is zero");
    expect::header(response.header.as_ref()).map(drop)
}

async fn hash_kv_matches_the_home(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let now = client.write(ctx.key("k"), "").await?;
    let home = ctx.target.connect_home()?;
    let response = client.hash_kv(HashKvRequest { revision: now }).await?;
    let expected = home.hash_kv(HashKvRequest { revision: now }).await?;
    let found = (response.hash, response.compact_revision);
    expect::same(
        "hash and compaction",
        found,
        (expected.hash, expected.compact_revision),
    )
}

async fn hash_kv_of_a_future_revision_is_refused(ctx: CaseContext) -> Result<()> {
    let response = ctx
        .client()?
        .hash_kv(HashKvRequest { revision: i64::MAX })
        .await;
    let text = "etcdserver: mvcc: required revision is a future revision";
    expect::refused(response, Code::OutOfRange, text)
}

async fn hash_kv_of_a_compacted_revision_is_refused(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let now = client.write(ctx.key("k"), "").await?;
    let compaction = CompactionRequest {
        revision: now,
        physical: true,
    };
    client.compact(compaction).await?;
    let response = client.hash_kv(HashKvRequest { revision: now - 1 }).await;
    let text = "etcdserver: mvcc: required revision has been compacted";
    expect::refused(response, Code::OutOfRange, text)
}

async fn defragment_leaves_the_keys(ctx: CaseContext) -> Result<()> {
    let client = put_abc(&ctx).await?;
    let before = client.range(request::list(&ctx.prefix())).await?.kvs;
    client.defragment(DefragmentRequest {}).await?;
    expect::same(
        "keys",
        client.range(request::list(&ctx.prefix())).await?.kvs,
        before,
    )
}

async fn snapshot_is_complete(ctx: CaseContext) -> Result<()> {
    let client: Client = ctx.client()?;
    let mut stream: GrpcStream<SnapshotRequest, SnapshotResponse> =
        client.server_stream("/etcdserverpb.Maintenance/Snapshot", SnapshotRequest {});
    let mut bytes = 0;
    let mut left = None;
    let mut last = 0;
    while left != Some(0) || last > 32 {
        let part = stream.next().await?;
        last = part.blob.len();
        bytes += last;
        if let Some(left) = left {
            ensure!(
                part.remaining_bytes <= left,
                "{} remain after {left}",
                part.remaining_bytes
            );
        }
        left = Some(part.remaining_bytes);
    }
    // A snapshot consists of whole pages, followed by their SHA-256.
    expect::same("checksum bytes", bytes % 512, 32)?;
    expect::same("end", stream.wait_for_end(TIMEOUT).await?.0, Code::Ok)
}

async fn moving_the_leader_to_an_unknown_member_is_refused(ctx: CaseContext) -> Result<()> {
    let response = ctx
        .client()?
        .move_leader(MoveLeaderRequest { target_id: 0x77 })
        .await;
    expect::refused(
        response,
        Code::FailedPrecondition,
        "etcdserver: bad leader transferee",
    )
}

async fn members_have_names_ids_and_urls(ctx: CaseContext) -> Result<()> {
    let response = ctx
        .client()?
        .member_list(MemberListRequest { linearizable: true })
        .await?;
    ensure!(!response.members.is_empty(), "no members");
    for member in response.members {
        // Endpoint auto-sync skips learners and members without a name.
        let usable =
            !member.name.is_empty() && !member.is_learner && !member.client_ur_ls.is_empty();
        ensure!(
            usable && member.id != 0,
            "clients would skip this member: {member:?}"
        );
    }
    Ok(())
}

async fn member_urls_lead_to_the_target(ctx: CaseContext) -> Result<()> {
    let response = ctx
        .client()?
        .member_list(MemberListRequest::default())
        .await?;
    let urls: Vec<String> = response
        .members
        .into_iter()
        .flat_map(|member| member.client_ur_ls)
        .collect();
    let own = format!("http://{}", ctx.target.address());
    ensure!(
        urls.contains(&own),
        "{urls:?} does not match the target's URL {own}"
    );
    for url in urls {
        Client::connect(&url)?
            .range(request::get(ctx.key("k")))
            .await?;
    }
    Ok(())
}

async fn member_list_has_the_cluster_id(ctx: CaseContext) -> Result<()> {
    let client = ctx.client()?;
    let listed = client.member_list(MemberListRequest::default()).await?;
    let read = client.range(request::get(ctx.key("k"))).await?;
    let listed = expect::header(listed.header.as_ref())?;
    let read = expect::header(read.header.as_ref())?;
    expect::same("cluster", listed.cluster_id, read.cluster_id)?;
    expect::same("revision", listed.revision, 0)
}

async fn member_list_includes_the_responder(ctx: CaseContext) -> Result<()> {
    let response = ctx
        .client()?
        .member_list(MemberListRequest::default())
        .await?;
    let own = expect::header(response.header.as_ref())?.member_id;
    let listed: Vec<u64> = response.members.iter().map(|member| member.id).collect();
    ensure!(
        listed.contains(&own),
        "{own} responded, but {listed:?} are listed"
    );
    Ok(())
}

const NOT_FOUND: &str = "etcdserver: member not found";

async fn removing_an_unknown_member_is_refused(ctx: CaseContext) -> Result<()> {
    let response = ctx
        .client()?
        .member_remove(MemberRemoveRequest { id: 0x77 })
        .await;
    expect::refused(response, Code::NotFound, NOT_FOUND)
}

async fn updating_an_unknown_member_is_refused(ctx: CaseContext) -> Result<()> {
    let request = MemberUpdateRequest {
        id: 0x77,
        peer_ur_ls: vec!["http://127.0.0.1:1".to_owned()],
    };
    expect::refused(
        ctx.client()?.member_update(request).await,
        Code::NotFound,
        NOT_FOUND,
    )
}

async fn promoting_an_unknown_member_is_refused(ctx: CaseContext) -> Result<()> {
    let response = ctx
        .client()?
        .member_promote(MemberPromoteRequest { id: 0x77 })
        .await;
    expect::refused(response, Code::NotFound, NOT_FOUND)
}
