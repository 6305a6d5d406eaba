//! Each parameter that Nacos reads on a route is applied, is refused, or cannot affect the result.
//!
//! `parameters.rs` has those of searches, namespaces and logins.

use anyhow::{Result, ensure};
use meridian_tests::{
    effects::{Effect, Trial},
    nacos::Nacos,
};

use crate::fixture::Single;

/// Each trial has a namespace of its own, which replaces `NAME`.
const CONFIG: &str = "tenant=NAME&group=G&dataId=app";
const CONFIG_V2: &str = "namespaceId=NAME&group=G&dataId=app";
const CONFIG_V3: &str = "namespaceId=NAME&groupName=G&dataId=app";
const SERVICE: &str = "namespaceId=NAME&serviceName=web";
const EMPTY_SERVICE: &str = "namespaceId=NAME&serviceName=empty";
const INSTANCE: &str = "namespaceId=NAME&serviceName=web&ip=127.0.0.2&port=1";

const SELECTOR: &str = r#"selector={"type":"label","expression":"INSTANCE.metadata.a=b"}"#;
const VARYING: &[&str] = &["modifyTime", "lastModified", "lastRefTime", "checksum"];

/// The requests that prepare a trial: the route, what it selects, and its other parameters.
const STATE: &[(&str, &str, &str)] = &[
    ("POST v1/cs/configs", CONFIG, "content=main"),
    ("POST v1/cs/configs", CONFIG, "content=tagged&tag=t"),
    (
        "POST v1/cs/configs",
        CONFIG,
        "content=beta&betaIps=127.0.0.9",
    ),
    ("POST v1/ns/instance", INSTANCE, ""),
    (
        "POST v1/ns/instance",
        SERVICE,
        "ip=127.0.0.3&port=1&clusterName=c&healthy=false",
    ),
    ("POST v1/ns/service", EMPTY_SERVICE, ""),
];

/// The reads that show what a trial has changed.
const READS: &[(&str, &str, &str)] = &[
    ("GET v1/cs/configs", CONFIG, "show=all"),
    ("GET v1/cs/configs", CONFIG, "tag=t"),
    ("GET v1/cs/configs", CONFIG, "beta=true"),
    ("GET v1/ns/catalog/instances", SERVICE, ""),
    ("GET v1/ns/service", EMPTY_SERVICE, ""),
    ("GET v1/ns/service", "namespaceId=NAME&serviceName=new", ""),
];

/// Lists have blanks between their items.
struct Route {
    lines: &'static str,
    /// The parameters of every trial.
    base: [&'static str; 2],
    applied: &'static str,
    refused: &'static str,
    without_effect: &'static str,
}

const fn route(lines: &'static str, base: [&'static str; 2], applied: &'static str) -> Route {
    Route {
        lines,
        base,
        applied,
        refused: "",
        without_effect: "",
    }
}

const ROUTES: &[Route] = &[
    Route {
        refused: "export=true exportV2=true ids=1",
        without_effect: "notify=true",
        ..route(
            "GET:v1/cs/configs",
            [CONFIG, ""],
            "tenant=x group=x dataId=x tag=t beta=true show=all search=blur",
        )
    },
    route(
        "GET:v2/cs/config",
        [CONFIG_V2, ""],
        "namespaceId=x group=x dataId=x tag=t",
    ),
    route(
        "GET:v3/client/cs/config",
        [CONFIG_V3, ""],
        "namespaceId=x groupName=x dataId=x",
    ),
    Route {
        refused: "import=true clone=true",
        ..route(
            "POST:v1/cs/configs",
            [CONFIG, "content=new"],
            "tenant=x group=x dataId=x content=x tag=t appName=x src_user=x config_tags=x desc=x use=x effect=x type=yaml schema=x \
             encryptedDataKey=x betaIps=127.0.0.8",
        )
    },
    Route {
        refused: "grayName=x grayRuleExp=x",
        // They describe the rule of a `grayName`.
        without_effect: "grayVersion=1 grayPriority=1",
        ..route(
            "POST:v2/cs/config POST:v3/admin/cs/config",
            [CONFIG_V3, "content=new"],
            "namespaceId=x group=x groupName=x dataId=x content=x tag=t appName=x srcUser=x configTags=x desc=x use=x effect=x \
             type=yaml schema=x encryptedDataKey=x",
        )
    },
    Route {
        refused: "delType=ids ids=1",
        ..route(
            "DELETE:v1/cs/configs",
            [CONFIG, ""],
            "tenant=y group=y dataId=y tag=t beta=true",
        )
    },
    Route {
        refused: "grayName=x",
        ..route(
            "DELETE:v2/cs/config DELETE:v3/admin/cs/config",
            [CONFIG_V3, ""],
            "namespaceId=y groupName=y dataId=y tag=t",
        )
    },
    route(
        "DELETE:v3/admin/cs/config/beta",
        [CONFIG_V3, ""],
        "namespaceId=y groupName=y dataId=y",
    ),
    Route {
        // They name the subscriber, to which a gateway sends no UDP packets.
        without_effect: "clientIP=127.0.0.9 udpPort=1 app=x isCheck=true env=x tid=x",
        ..route(
            "GET:v1/ns/instance/list",
            [SERVICE, ""],
            "namespaceId=y groupName=y serviceName=y clusters=c healthyOnly=true",
        )
    },
    Route {
        without_effect: "ip=127.0.0.9 port=1 app=x",
        ..route(
            "GET:v2/ns/instance/list GET:v3/client/ns/instance/list",
            [SERVICE, ""],
            "namespaceId=y groupName=y serviceName=y clusterName=c healthyOnly=true",
        )
    },
    Route {
        // As in Nacos, a service cannot have both kinds of instances.
        refused: "ephemeral=false",
        without_effect: "app=x",
        ..route(
            "POST:v1/ns/instance POST:v2/ns/instance POST:v3/client/ns/instance POST:v3/admin/ns/instance",
            [SERVICE, "ip=127.0.0.4&port=1"],
            "namespaceId=x groupName=x serviceName=x ip=127.0.0.5 port=2 clusterName=x cluster=x weight=2 healthy=false \
             enabled=false enable=false metadata=a=b heartBeat=true",
        )
    },
    Route {
        // The address and the cluster identify the instance.
        without_effect: "app=x ephemeral=true",
        ..route(
            "PUT:v1/ns/instance PATCH:v1/ns/instance PUT:v2/ns/instance PUT:v3/admin/ns/instance",
            [INSTANCE, ""],
            "weight=2 enabled=false metadata=a=b",
        )
    },
    Route {
        without_effect: "weight=2 healthy=false enabled=false metadata=a=b",
        ..route(
            "DELETE:v1/ns/instance DELETE:v2/ns/instance DELETE:v3/client/ns/instance",
            [INSTANCE, ""],
            "namespaceId=y groupName=y serviceName=y ip=127.0.0.5 port=2 clusterName=y ephemeral=false",
        )
    },
    route(
        "GET:v1/ns/instance GET:v2/ns/instance PUT:v1/ns/instance/beat",
        [INSTANCE, ""],
        "namespaceId=y groupName=y serviceName=y ip=127.0.0.5 port=2 clusterName=y",
    ),
    route(
        "PUT:v1/ns/instance/beat",
        [INSTANCE, ""],
        r#"beat={"ip":"127.0.0.5","port":1}"#,
    ),
    Route {
        refused: SELECTOR,
        ..route(
            "GET:v1/ns/service/list GET:v2/ns/service/list",
            ["namespaceId=NAME", ""],
            "namespaceId=y groupName=y pageNo=2 pageSize=1",
        )
    },
    route(
        "GET:v1/ns/service",
        [SERVICE, ""],
        "namespaceId=y groupName=y serviceName=empty",
    ),
    Route {
        refused: SELECTOR,
        // Each instance has a lifetime of its own.
        without_effect: "ephemeral=true",
        ..route(
            "POST:v1/ns/service POST:v2/ns/service POST:v3/admin/ns/service",
            ["namespaceId=NAME&serviceName=new", ""],
            "namespaceId=NAME-2 groupName=x serviceName=x protectThreshold=0.5 metadata=a=b",
        )
    },
    Route {
        refused: SELECTOR,
        ..route(
            "PUT:v1/ns/service PUT:v2/ns/service",
            [EMPTY_SERVICE, "protectThreshold=0.1"],
            "namespaceId=x groupName=x serviceName=x protectThreshold=0.5 metadata=a=b",
        )
    },
    route(
        "DELETE:v1/ns/service DELETE:v2/ns/service",
        [EMPTY_SERVICE, ""],
        "namespaceId=y groupName=y serviceName=y",
    ),
    Route {
        refused: "withInstances=true instance=127.0.0.2",
        ..route(
            "GET:v1/ns/catalog/services",
            ["namespaceId=NAME", ""],
            "namespaceId=y serviceNameParam=web groupNameParam=y hasIpCount=true pageNo=2 pageSize=1",
        )
    },
    route(
        "GET:v1/ns/catalog/instances",
        [SERVICE, ""],
        "namespaceId=y groupName=y serviceName=y clusterName=c pageNo=2 pageSize=1",
    ),
];

/// Sends `line` in a new namespace. The first of two parameters with the same name counts.
async fn try_route(nacos: Nacos, number: usize, line: &str, form: &str) -> Result<Trial> {
    let name = format!("trial{number:04}");
    let request = async |line, form: &str| nacos.request(line, &form.replace("NAME", &name)).await;
    for (line, selection, rest) in STATE {
        let response = request(line, &format!("{selection}&{rest}")).await?;
        ensure!(response.status == 200, "{line}: {response:?}");
    }
    let response = request(line, form).await?;
    let is_refused = !matches!(response.status.as_u16(), 200 | 404);
    let refusal = is_refused.then(|| String::from_utf8_lossy(&response.body).into());
    let mut results = vec![Trial::normalize(&response.body, &name, VARYING)];
    for (line, selection, rest) in READS {
        let response = request(line, &format!("{selection}&{rest}")).await?;
        results.push(Trial::normalize(&response.body, &name, VARYING));
    }
    Ok(Trial { refusal, results })
}

#[tokio::test]
async fn each_parameter_has_its_effect() -> Result<()> {
    let single = Single::start("").await?;
    let mut number = 0;
    let mut try_next = async |line: &str, form: &str| {
        number += 1;
        try_route(single.nacos, number, &line.replace(':', " "), form).await
    };
    let mut wrong = Vec::new();
    for route in ROUTES {
        let base = route.base.join("&");
        for line in route.lines.split(' ') {
            let without = try_next(line, &base).await?;
            let again = try_next(line, &base).await?;
            ensure!(
                without.refusal.is_none() && without == again,
                "{line}: {without:?} is not {again:?}"
            );
            for (expected, parameters) in [
                (Effect::Applied, route.applied),
                (Effect::Refused, route.refused),
                (Effect::None, route.without_effect),
            ] {
                for parameter in parameters.split_whitespace() {
                    let with = try_next(line, &format!("{parameter}&{base}")).await?;
                    let name = parameter.split('=').next().unwrap_or_default();
                    if with.effect_of(name, &without) != Some(expected) {
                        let refusal = with.refusal;
                        wrong.push(format!(
                            "{line} with {parameter} is not {expected:?}: {refusal:?}"
                        ));
                    }
                }
            }
        }
    }
    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    Ok(())
}
