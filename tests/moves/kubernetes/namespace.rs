//! Restores a deleted namespace with `meridian undo`.

use std::{collections::BTreeSet, time::Instant};

use anyhow::{Context, Result, ensure};
use http::Method;
use meridian_tests::{gateway::run_cli, installation::Installation, wait::poll};
use serde_json::{Value, json};

use super::Api;

/// Deletes a namespace, and restores it with the steps in `docs/undo.md`.
pub(super) async fn delete_and_restore(sites: &Installation, apis: &[Api]) -> Result<()> {
    const NAMESPACE: &str = "/api/v1/namespaces/shop";
    let metadata = json!({"name": "web"});
    let labels = json!({"app": "web"});
    // Without a kubelet, a pod that has a node never ends. No node has these labels.
    let pod = json!({"nodeSelector": labels, "containers": [{"name": "web", "image": "web"}]});
    let template = json!({"metadata": {"labels": labels}, "spec": pod});
    let objects = [
        (
            "/api/v1/namespaces".to_owned(),
            json!({"metadata": {"name": "shop"}}),
        ),
        (
            format!("{NAMESPACE}/configmaps"),
            json!({"metadata": metadata, "data": {"colour": "blue"}}),
        ),
        (
            format!("{NAMESPACE}/secrets"),
            json!({"metadata": metadata, "stringData": {"password": "word"}}),
        ),
        (
            format!("{NAMESPACE}/services"),
            json!({"metadata": metadata, "spec": {"selector": labels, "ports": [{"port": 80}]}}),
        ),
        (
            "/apis/apps/v1/namespaces/shop/deployments".to_owned(),
            json!({"metadata": metadata, "spec": {"replicas": 2, "selector": {"matchLabels": labels}, "template": template}}),
        ),
    ];
    let mut paths = Vec::new();
    for (kind, object) in objects {
        apis[0]
            .call(Method::POST, &kind, object.to_string())
            .await?;
        paths.push(format!(
            "{kind}/{}",
            object["metadata"]["name"].as_str().context("no name")?
        ));
    }
    // Lists with resource version 0 come from the API server's watch cache.
    let describe = async |api: &Api| {
        let pods = api
            .get(&format!("{NAMESPACE}/pods?resourceVersion=0"))
            .await?;
        ensure!(
            pods["items"].as_array().is_some_and(|pods| pods.len() == 2),
            "{pods}"
        );
        let mut parts = Vec::new();
        for path in &paths {
            let object = api.get(&format!("{path}?resourceVersion=0")).await?;
            parts.push(json!([
                object["metadata"]["uid"],
                object["spec"],
                object["data"]
            ]));
        }
        let address = parts[3][1]["clusterIP"].as_str().context("no address")?;
        api.get(&format!("/apis/networking.k8s.io/v1/ipaddresses/{address}"))
            .await?;
        anyhow::Ok(parts)
    };
    let before = poll("the deployment has its pods", || describe(&apis[0])).await?;
    apis[0]
        .call(Method::DELETE, NAMESPACE, String::new())
        .await?;
    poll("the namespace is gone", || async {
        let found = apis[0].get(NAMESPACE).await;
        ensure!(
            found.is_err_and(|error| error.to_string().contains("NotFound")),
            "it still exists"
        );
        Ok(())
    })
    .await?;

    let admin = sites.gateways[1].admin();
    let started = Instant::now();
    let meridian = |line: String| {
        let line = format!("{line} --no-values --limit 1000000 --json --admin {admin}");
        let (status, output) = run_cli(&line.split(' ').collect::<Vec<_>>(), &[])?;
        ensure!(status == Some(0), "{line}: {output}");
        let lines = output
            .lines()
            .filter_map(|line| serde_json::from_str::<Value>(line).ok());
        Ok(lines
            .filter(|line| line["line"] == "change")
            .collect::<Vec<_>>())
    };
    // The first change has created the namespace, and the second has started its deletion.
    let revision = meridian("history /registry/namespaces/shop".to_owned())?[1]["revision"]
        .as_i64()
        .context("no revision")?
        - 1;
    let plan = meridian(format!(
        "undo --prefix /registry/ --to-revision {revision} --dry-run"
    ))?;
    let kinds: BTreeSet<_> = plan
        .iter()
        .filter_map(|change| Some(change["key"].as_str()?.rsplit_once("/shop/")?.0))
        .collect();
    for kind in &kinds {
        if ![
            "/pods",
            "/replicasets",
            "/endpoints",
            "/endpointslices",
            "/events",
        ]
        .iter()
        .any(|derived| kind.ends_with(derived))
        {
            meridian(format!(
                "undo --prefix {kind}/shop/ --to-revision {revision} --yes"
            ))?;
        }
    }
    meridian(format!(
        "undo /registry/namespaces/shop --to-revision {revision} --yes"
    ))?;
    let written = started.elapsed();
    for api in apis {
        let after = poll("the namespace is back", || describe(api)).await?;
        ensure!(after == before, "expected {before:?}, found {after:?}");
    }
    println!(
        "restored a namespace in {written:.1?}; it had new pods after {:.1?}. Its keys were in {kinds:?}",
        started.elapsed()
    );
    Ok(())
}
