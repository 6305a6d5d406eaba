//! A parameter of the HTTP API is applied or refused, in whichever form it arrives.

use anyhow::{Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use http::{HeaderValue, Method, header};
use meridian_tests::{expect::same, nacos::Nacos, plain_http};
use serde_json::{Value, json};

use crate::fixture::{ACLS, MANAGEMENT, Single, add_login};

async fn get_json(nacos: Nacos, path: &str) -> Result<Value> {
    let body = nacos.send(&format!("GET {path}"), "").await?;
    Ok(serde_json::from_str(&body)?)
}

/// Returns one field of each item in a list.
fn column<'a>(list: &'a Value, field: &str) -> Vec<&'a str> {
    let items = list.as_array().into_iter().flatten();
    items.filter_map(|item| item[field].as_str()).collect()
}

#[tokio::test]
async fn config_is_the_whole_file_or_is_refused_for_every_type_of_body() -> Result<()> {
    const FILE: &str = "url: http://shop/api?a=1&content=json&b=%41+\r\n--not the boundary\r\n";
    let single = Single::start("").await?;
    let part = |name: &str, value: &str| {
        format!("--end\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n{value}\r\n")
    };
    let unfinished = part("dataId", "app") + &part("content", FILE);
    let complete = format!("{unfinished}--end--\r\n");
    for (content_type, query, body, status) in [
        ("text/plain", "&dataId=app", FILE, 400),
        ("application/json", "&dataId=app", FILE, 400),
        ("multipart/form-data", "&dataId=app", &complete, 400),
        ("multipart/form-data; boundary=end", "", &unfinished, 400),
        ("multipart/form-data; boundary=end", "", &complete, 200),
    ] {
        let address = single.nacos.http;
        let path = format!("/nacos/v1/cs/configs?group=G{query}");
        let mut request =
            plain_http::request(address, Method::POST, &path, body.to_owned().into())?;
        let content_type = HeaderValue::from_static(content_type);
        request
            .headers_mut()
            .insert(header::CONTENT_TYPE, content_type);
        let response = plain_http::call(address, request).await?;
        ensure!(response.status == status, "{body}: {response:?}");
        let stored = single
            .nacos
            .request("GET v1/cs/configs?group=G&dataId=app", "")
            .await?;
        if status == 200 {
            same("content", &stored.body[..], FILE.as_bytes())?;
        } else {
            same("status of the config", stored.status, 404)?;
        }
    }
    Ok(())
}

#[tokio::test]
async fn password_counts_in_a_header_as_in_a_parameter() -> Result<()> {
    let single = Single::start(ACLS).await?;
    let address = single.nacos.http;
    for (method, path) in [
        (Method::POST, "auth/login"),
        (Method::GET, "ns/service/list"),
    ] {
        for (password, status) in [(MANAGEMENT, 200), ("wrong", 403)] {
            let path = format!("/nacos/v1/{path}");
            let mut request = plain_http::request(address, method.clone(), &path, "".into())?;
            let headers = request.headers_mut();
            headers.insert("username", HeaderValue::from_static("shop"));
            headers.insert("password", HeaderValue::from_static(password));
            same(
                &path,
                plain_http::call(address, request).await?.status,
                status,
            )?;
        }
    }
    Ok(())
}

#[tokio::test]
async fn search_applies_every_filter() -> Result<()> {
    let single = Single::start("").await?;
    let nacos = single.nacos;
    let shop = "group=G&dataId=shop.yaml&content=db: one&type=yaml&appName=shop&config_tags=eu,web&desc=Shop";
    nacos.send("POST v1/cs/configs", shop).await?;
    let client = nacos.connect().await?;
    let additions = json!({"appName": "bank", "config_tags": "eu"});
    let bank = json!({"content": "db: two", "additionMap": additions});
    client.call("ConfigPublishRequest", "bank", bank).await?;
    // A client that knows nothing of descriptions leaves them as they are.
    client.publish("bank", "db: three").await?;

    for (filter, expected) in [
        ("search=blur", &["bank", "shop.yaml"][..]),
        ("search=blur&dataId=shop*", &["shop.yaml"]),
        ("search=accurate&dataId=shop*", &[]),
        ("search=accurate&group=G", &["shop.yaml"]),
        ("search=blur&appName=bank", &["bank"]),
        ("search=blur&config_tags=web,none", &["shop.yaml"]),
        ("search=blur&config_tags=eu", &["bank", "shop.yaml"]),
        ("search=blur&config_tags=e", &[]),
        ("search=blur&types=json,yaml", &["shop.yaml"]),
        ("search=blur&config_detail=*three*", &["bank"]),
        ("search=blur&appName=bank&types=yaml", &[]),
        ("search=blur&namespaceId=dev", &[]),
    ] {
        let found = get_json(nacos, &format!("v1/cs/configs?{filter}")).await?;
        same(filter, &column(&found["pageItems"], "dataId")[..], expected)?;
    }

    let details = "v1/cs/configs?show=all&group=G&dataId=shop.yaml";
    same(
        "description",
        &get_json(nacos, details).await?["desc"],
        "Shop",
    )?;
    nacos
        .send(
            "POST v1/cs/configs",
            "group=G&dataId=shop.yaml&content=x&desc=",
        )
        .await?;
    let cleared = get_json(nacos, details).await?;
    same("description", &cleared["desc"], "")?;
    same("application", &cleared["appName"], "shop")
}

#[tokio::test]
async fn parameter_that_cannot_be_applied_is_refused_and_changes_nothing() -> Result<()> {
    let single = Single::start("").await?;
    let nacos = single.nacos;
    nacos
        .send("POST v1/cs/configs", "group=G&dataId=app&content=kept")
        .await?;
    let selector = r#"selector={"type":"label","expression":"CONSUMER.label.a=PROVIDER.label.a"}"#;
    for (line, parameter) in [
        ("GET v1/cs/configs", "export=true"),
        ("GET v1/cs/configs", "exportV2=true"),
        ("GET v1/cs/configs", "search=fuzzy"),
        ("POST v1/cs/configs", "import=true"),
        ("POST v1/cs/configs", "clone=true"),
        ("POST v3/admin/cs/config", "grayName=canary"),
        ("DELETE v3/admin/cs/config", "grayName=canary"),
        ("DELETE v1/cs/configs", "delType=ids&ids=7"),
        ("GET v1/ns/catalog/services", "withInstances=true"),
        ("GET v1/ns/catalog/services", "instance=10.0.0.1"),
        ("GET v1/ns/service/list", selector),
        ("POST v1/ns/service", selector),
        ("PUT v1/ns/service", selector),
        ("GET v1/console/namespaces", "checkNamespaceIdExist=true"),
        ("GET v1/console/namespaces", "show=all"),
    ] {
        let form = format!(
            "group=G&dataId=app&content=new&serviceName=web&protectThreshold=1&{parameter}"
        );
        let response = nacos.request(line, &form).await?;
        let field = parameter.split('=').next().unwrap_or_default();
        ensure!(
            response.status == 400 && str::from_utf8(&response.body)?.contains(field),
            "{line} with {parameter}: {response:?}"
        );
    }
    let content = nacos
        .send("GET v1/cs/configs?group=G&dataId=app", "")
        .await?;
    same("content", content.as_str(), "kept")?;
    same(
        "services",
        &get_json(nacos, "v1/ns/service/list").await?["doms"],
        &json!([]),
    )
}

#[tokio::test]
async fn creating_what_exists_keeps_its_settings() -> Result<()> {
    let single = Single::start("").await?;
    let nacos = single.nacos;
    let client = nacos.connect().await?;
    client.register("running", 1).await?;
    // Java 3 sends this selector.
    let orders = r#"serviceName=orders&metadata=team=shop&selector={"type":"none","type":"none"}"#;
    nacos
        .send(
            "POST v1/ns/service",
            &format!("{orders}&protectThreshold=0.2"),
        )
        .await?;
    nacos
        .send(
            "PUT v1/ns/service",
            &format!("{orders}&protectThreshold=0.5"),
        )
        .await?;
    for (line, name) in [
        ("POST v1/ns/service", "orders"),
        ("POST v2/ns/service", "orders"),
        ("POST v1/ns/service", "running"),
        ("PUT v1/ns/service", "orders"),
    ] {
        let response = nacos.request(line, &format!("serviceName={name}")).await?;
        same(line, response.status, 400)?;
    }
    let service = get_json(nacos, "v1/ns/service?serviceName=orders").await?;
    same("threshold", &service["protectThreshold"], &json!(0.5))?;
    same("metadata", &service["metadata"], &json!({"team": "shop"}))?;
    let used = get_json(nacos, "v1/ns/catalog/services?hasIpCount=true").await?;
    same(
        "services with instances",
        column(&used["serviceList"], "name"),
        ["running"],
    )?;

    for (method, form, response, title) in [
        (
            "POST",
            "customNamespaceId=dev&namespaceName=One",
            "true",
            "One",
        ),
        (
            "POST",
            "customNamespaceId=dev&namespaceName=Two",
            "false",
            "One",
        ),
        (
            "PUT",
            "namespace=dev&namespaceShowName=Three",
            "true",
            "Three",
        ),
    ] {
        let line = format!("{method} v1/console/namespaces");
        same(form, nacos.send(&line, form).await?.as_str(), response)?;
        let all = get_json(nacos, "v1/console/namespaces").await?;
        same(
            form,
            column(&all["data"], "namespaceShowName"),
            [title, "public"],
        )?;
    }
    Ok(())
}

#[tokio::test]
async fn beta_outlives_its_config_and_a_wildcard_address_registers() -> Result<()> {
    let single = Single::start("").await?;
    let nacos = single.nacos;
    let app = "v1/cs/configs?group=G&dataId=app";
    nacos.send(&format!("POST {app}"), "content=main").await?;
    nacos
        .send(&format!("POST {app}"), "content=beta&betaIps=127.0.0.1")
        .await?;
    nacos.send(&format!("DELETE {app}"), "").await?;
    let beta = get_json(nacos, &format!("{app}&beta=true")).await?;
    same("beta", &beta["data"]["content"], "beta")?;
    same(
        "config",
        get_json(nacos, &format!("{app}&show=all")).await?,
        Value::Null,
    )?;

    nacos
        .send("POST v1/ns/instance", "serviceName=web&ip=0.0.0.0&port=1")
        .await?;
    let listed = get_json(nacos, "v1/ns/instance/list?serviceName=web").await?;
    same("instances", column(&listed["hosts"], "ip"), ["0.0.0.0"])
}

#[tokio::test]
async fn prometheus_discovers_the_instances_that_its_login_may_read() -> Result<()> {
    let single = Single::start(ACLS).await?;
    let nacos = single.nacos;
    let reader = add_login(single.consul, "read").await?;
    let operator = nacos.log_in(MANAGEMENT).await?;
    for (service, port) in [("dev/web", 1), ("dev/db", 2), ("prod/web", 3)] {
        operator.register(service, port).await?;
    }
    same(
        "health",
        get_json(nacos, "actuator/health").await?,
        json!({"status": "UP"}),
    )?;
    same(
        "without a login",
        get_json(nacos, "prometheus").await?,
        json!([]),
    )?;

    let login = STANDARD.encode(format!("prometheus:{}", reader.password));
    let labels =
        json!({"__meta_clusterName": "DEFAULT", "preserved_register_source": "SPRING_CLOUD"});
    for (path, ports) in [
        ("", &[2, 1][..]),
        ("/namespaceId/dev/service/web", &[1]),
        ("/namespaceId/prod", &[]),
    ] {
        let path = format!("/nacos/prometheus{path}");
        let mut request = plain_http::request(nacos.http, Method::GET, &path, Default::default())?;
        let authorization = format!("Basic {login}").parse()?;
        request
            .headers_mut()
            .insert(header::AUTHORIZATION, authorization);
        let expected: Value = ports
            .iter()
            .map(|port| json!({"targets": [format!("10.0.0.1:{port}")], "labels": labels}))
            .collect();
        same(
            &path,
            plain_http::call(nacos.http, request).await?.json()?,
            expected,
        )?;
    }
    Ok(())
}
