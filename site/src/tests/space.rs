//! Simulated scenarios in which a managed etcd reaches its quota.
//!
//! The hub enforces a quota below etcd's own, so that etcd still has room to record a move of the home. Clients must see etcd's
//! usual NOSPACE error and alarm, and must still be able to read and delete.

use std::sync::{
    Arc,
    atomic::{AtomicI64, Ordering::Relaxed},
};

use meridian_etcd_api::etcdserverpb::{
    AlarmRequest, AlarmResponse, DeleteRangeRequest, LeaseGrantRequest, PutRequest, StatusResponse,
};
use meridian_home::{Call, EtcdError, Method, cluster::Cluster};
use prost::Message;

use super::{
    Checked, SMALL,
    etcd::Interference,
    network::Heal,
    scenario,
    world::{EU, Mode, QUOTA, SA, Setup, US, World},
};

/// The size that the databases of all sites report.
struct Size {
    bytes: Arc<AtomicI64>,
    _rules: Heal,
}

impl Size {
    fn of(world: &World) -> Self {
        let bytes = Arc::<AtomicI64>::default();
        let rules = world.etcd.iter().map(|etcd| {
            let bytes = bytes.clone();
            etcd.intercept(move |call| {
                let status = StatusResponse {
                    db_size: bytes.load(Relaxed),
                    db_size_in_use: bytes.load(Relaxed),
                    db_size_quota: QUOTA.cast_signed() * 2,
                    leader: 1,
                    ..StatusResponse::default()
                };
                let is_status = call.method == Method::MaintenanceStatus;
                is_status.then(|| Interference::Respond(Ok(status.encode_to_vec().into())))
            })
        });
        Self {
            _rules: rules.collect(),
            bytes,
        }
    }

    /// Sets the size to a percentage of the quota, and waits until all sites have measured it.
    async fn set(&self, world: &World, percent: u64) -> Checked {
        let bytes = QUOTA * percent / 100;
        self.bytes.store(bytes.cast_signed(), Relaxed);
        for site in [US, EU] {
            let measured = world.until_site(site, "measures its database", |status| {
                let member = status.health.oldest_member();
                member.is_some_and(|member| member.db_bytes == bytes)
            });
            measured.await?;
        }
        Ok(())
    }
}

fn client(world: &World) -> Cluster {
    Cluster::new(world.gateway(SA).engine().unwrap().home().clone(), None)
}

/// Checks everything that shows a client whether etcd is full. Reads and deletes always work.
async fn assert_full(world: &World, is_full: bool) {
    let client = client(world);
    client.get(b"junk").await.unwrap();
    let delete = DeleteRangeRequest {
        key: "junk".into(),
        ..DeleteRangeRequest::default()
    };
    client
        .call::<()>(Method::KvDeleteRange, &delete)
        .await
        .unwrap();
    let put = PutRequest {
        key: "junk".into(),
        ..PutRequest::default()
    };
    let grant = LeaseGrantRequest { ttl: 600, id: 0 };
    for call in [
        Call::encode(Method::KvPut, &put),
        Call::encode(Method::LeaseGrant, &grant),
    ] {
        let error = client.home().unary(call).await.err();
        let is_refused = error.map(|error| error.is(EtcdError::NO_SPACE));
        assert_eq!(is_refused, is_full.then_some(true));
    }
    let status = client.status().await.unwrap();
    assert_eq!(status.db_quota, Some(QUOTA.cast_signed()));
    assert_eq!(status.errors.concat().contains("NOSPACE"), is_full);
    let list = AlarmRequest::default();
    let listed: AlarmResponse = client.call(Method::MaintenanceAlarm, &list).await.unwrap();
    assert_eq!(listed.alarms.len(), usize::from(is_full));
    let problems = world.status(world.home().unwrap()).unwrap().problems;
    assert_eq!(
        meridian_problems::Problem::join(&problems).contains("NOSPACE"),
        is_full
    );
}

#[test]
fn full_installation_moves_its_home_and_still_reads_and_deletes() {
    let setup = Setup {
        has_arbiter: true,
        mode: Mode::Continue,
        ..SMALL
    };
    scenario(setup, async |world| {
        let size = Size::of(world);
        size.set(world, 100).await?;
        assert_full(world, true).await;

        let own = PutRequest {
            key: "meridian/v1/installation".into(),
            ..PutRequest::default()
        };
        for site in [US, EU] {
            let writer = world.hub(site).site().unwrap().home_writer();
            writer.call::<()>(Method::KvPut, &own).await.unwrap();
        }

        world.switch_over(US, EU).await?;
        assert_full(world, true).await;

        let in_sync = world.until_site(US, "is in sync", |status| {
            status.failover.in_sync.as_deref() == Some("us")
        });
        in_sync.await?;
        let _lost = world.hub(EU).crash();
        world
            .until("us takes over", || world.home() == Some(US))
            .await?;
        let is_alone =
            world.until_site(US, "serves alone", |status| status.failover.without_standby);
        is_alone.await?;
        assert_full(world, true).await;
        Ok(())
    });
}

#[test]
fn alarm_ends_with_a_tenth_of_the_quota_free_or_when_it_is_disarmed_below_the_quota() {
    scenario(SMALL, async |world| {
        let size = Size::of(world);
        for (percent, disarms, is_full) in [
            (99, false, false),
            (100, false, true),
            (100, true, true),
            (95, false, true),
            (95, true, false),
            (120, false, true),
            (89, false, false),
        ] {
            size.set(world, percent).await?;
            if disarms {
                client(world).clear_space_alarms().await.unwrap();
                // The status shows the alarm as of the last measurement.
                size.set(world, percent + 1).await?;
            }
            assert_full(world, is_full).await;
        }
        Ok(())
    });
}
