//! Point gets with a limited user's token, against the same gets before authentication was enabled.

use std::fs;

use meridian_etcd_api::{
    authpb::{Permission, permission::Type},
    etcdserverpb as pb,
};

use super::{
    Name, Stage, Target,
    scale::IN_FLIGHT,
    series::Series,
    stage::{GATEWAY_READY, loopback},
};
use crate::{
    connection::{Connection, Endpoint},
    drive::Loop,
    fleet::{cluster::Cluster, servers},
    report::{Goal, Report, Row},
    workload::Operation,
};

const READER: &str = "reader";
const PASSWORD: &str = "bench";
const OPERATIONS: [Operation; 2] = [Operation::GetSerializable, Operation::GetLinearizable];

pub(super) async fn measure(stage: &mut Stage, report: &mut Report) -> anyhow::Result<()> {
    if !stage.has(Name::Gateway) {
        return Ok(());
    }
    stage.end_fronts();
    let cluster = stage.filled_cluster("auth", &stage.shape()?).await?;
    let file = stage.folder().join("password");
    fs::write(&file, PASSWORD)?;
    let login = format!("user = \"root\"\npassword_file = {file:?}");
    let home = loopback(cluster.leader().port());
    let gateway = servers::gateway_with(&stage.bins, home, &login, stage.folder(), GATEWAY_READY);
    let gateway = gateway.await?;
    let mut target = Target {
        name: Name::Gateway,
        endpoint: gateway.endpoint().clone(),
        id: gateway.id(),
    };
    let anonymous = rounds(stage, &target, &cluster, "anonymous").await?;
    let token = enable_and_log_in(&target.endpoint).await?;
    target.endpoint = target.endpoint.with_token(token.parse()?);
    let authenticated = rounds(stage, &target, &cluster, "authenticated").await?;
    // The home's CPU counts too: a gateway that forwards moves the work there.
    let cpu = |series: &Series| series.best(|sample| sample.cpu_us + sample.home_cpu_us);
    for (without, with) in anonymous.iter().zip(&authenticated) {
        let metric = format!("{}, CPU of gateway and home per op", with.metric);
        let (peer, factor) = ("anonymous", 1.25);
        let (peers, goal) = ([(peer, cpu(without))], Goal::TimesPeer { peer, factor });
        report
            .rows
            .push(Row::new(&metric, "µs", cpu(with), peers, goal));
    }
    stage
        .series
        .extend(anonymous.into_iter().chain(authenticated));
    Ok(())
}

async fn rounds(
    stage: &Stage,
    target: &Target,
    cluster: &Cluster,
    label: &str,
) -> anyhow::Result<Vec<Series>> {
    let mut all = Vec::new();
    for operation in OPERATIONS {
        let (metric, mut samples) = (format!("{label} {operation}"), Vec::new());
        for round in 1..=stage.scale.rounds {
            let how = Loop::Closed {
                in_flight: IN_FLIGHT,
            };
            let sample = stage.round(target, cluster, operation, how).await?;
            stage.say_sample(&metric, round, target, &sample);
            samples.push(sample);
        }
        all.push(Series {
            metric,
            target: target.name.text(),
            samples,
        });
    }
    Ok(all)
}

/// Enables authentication and returns the token of a user who may only read.
async fn enable_and_log_in(endpoint: &Endpoint) -> anyhow::Result<String> {
    let connection = Connection::open(endpoint).await?;
    let path = |method: &str| format!("etcdserverpb.Auth/{method}");
    for name in ["root", READER] {
        let role = pb::AuthRoleAddRequest { name: name.into() };
        connection.ask::<()>(&path("RoleAdd"), &role).await?;
        let user = pb::AuthUserAddRequest {
            name: name.into(),
            password: PASSWORD.into(),
            ..Default::default()
        };
        connection.ask::<()>(&path("UserAdd"), &user).await?;
        let (user, role) = (name.into(), name.into());
        let grant = pb::AuthUserGrantRoleRequest { user, role };
        connection.ask::<()>(&path("UserGrantRole"), &grant).await?;
    }
    let grant = pb::AuthRoleGrantPermissionRequest {
        name: READER.into(),
        perm: Some(Permission {
            perm_type: Type::Read.into(),
            key: "!".into(),
            range_end: "~".into(),
        }),
    };
    connection
        .ask::<()>(&path("RoleGrantPermission"), &grant)
        .await?;
    connection.ask::<()>(&path("AuthEnable"), &()).await?;
    let (name, password) = (READER.into(), PASSWORD.into());
    let login = pb::AuthenticateRequest { name, password };
    let response: pb::AuthenticateResponse = connection.ask(&path("Authenticate"), &login).await?;
    Ok(response.token)
}
