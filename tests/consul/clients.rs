//! A real client: Python's `py-consul`; skipped, and said so, where it is not installed.

use std::{path::PathBuf, time::Duration};

use anyhow::{Result, ensure};
use tokio::process::Command;

use crate::world::TwoRegions;

/// What a person would write to try the library out: two gateways of one region.
const SCRIPT: &str = r#"
import sys, threading, time
import consul

one, two = (consul.Consul(host="127.0.0.1", port=int(port)) for port in sys.argv[1:3])
assert one.kv.put("py/a", "1") and two.kv.get("py/a")[1]["Value"] == b"1"
assert one.kv.get("py/none")[1] is None
index, found = one.kv.get("py/a")
assert one.kv.put("py/a", "2", cas=found["ModifyIndex"]) and not two.kv.put("py/a", "3", cas=1)
woken = []
before = one.kv.get("py/a")[0]
watch = threading.Thread(target=lambda: woken.append(two.kv.get("py/a", index=before, wait="60s")))
watch.start()
time.sleep(0.3)
one.kv.put("py/a", "4")
watch.join(60)
assert woken and woken[0][1]["Value"] == b"4", woken

holder = one.session.create(ttl=60, lock_delay=0, behavior="delete")
other = two.session.create(ttl=60, lock_delay=0)
assert one.kv.put("py/lock", "x", acquire=holder) and not two.kv.put("py/lock", "y", acquire=other)
assert one.session.destroy(holder) and two.kv.get("py/lock")[1] is None
assert two.kv.put("py/lock", "y", acquire=other) and two.session.destroy(other)
try:
    one.kv.put("py/lock", "z", acquire="00000000-0000-0000-0000-000000000009")
    raise SystemExit("an unknown session was taken")
except consul.ConsulException as error:
    assert "invalid session" in str(error), error

one.agent.service.register("pyweb", service_id="py1", port=80, address="10.0.0.5", check=consul.Check.ttl("60s"))
two.agent.check.ttl_pass("service:py1")
assert len(one.health.service("pyweb", passing=True)[1]) == 1
assert "py1" in two.agent.services() and "service:py1" in two.agent.checks()
assert "pyweb" in one.catalog.services()[1] and len(one.catalog.service("pyweb")[1]) == 1
two.agent.service.deregister("py1")
assert one.health.service("pyweb")[1] == []

answer = one.txn.put([{"KV": {"Verb": "set", "Key": "py/t", "Value": "MQ=="}}])
assert answer["Errors"] is None and two.kv.get("py/t")[1]["Value"] == b"1"
query = one.query.create("pyweb", name="py-query")
assert two.query.execute("py-query")["Nodes"] == []
one.query.delete(query["ID"])
assert one.catalog.datacenters()[0] == "us" and one.status.leader()
one.kv.delete("py/", recurse=True)
print("all well")
"#;

#[tokio::test]
async fn pythons_consul_works_through_two_gateways() -> Result<()> {
    let venv = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../.meridian/tools/venv/bin/python"
    );
    let named = std::env::var_os("CONSUL_PYTHON").map(PathBuf::from);
    let python = named.unwrap_or_else(|| venv.into());
    let imports = Command::new(&python)
        .args(["-c", "import consul"])
        .output()
        .await;
    if !imports.is_ok_and(|out| out.status.success()) {
        println!(
            "SKIPPED: {} has no py-consul; run `cargo xtask setup`",
            python.display()
        );
        return Ok(());
    }
    let world = TwoRegions::start().await?;
    let ports = world
        .us
        .iter()
        .map(|gateway| gateway.consul.address.port().to_string());
    let mut command = Command::new(&python);
    let running = command.args(["-c", SCRIPT]).args(ports).output();
    let out = tokio::time::timeout(Duration::from_secs(180), running).await??;
    let output = String::from_utf8_lossy(&out.stdout);
    ensure!(
        output.ends_with("all well\n"),
        "{output}{}",
        String::from_utf8_lossy(&out.stderr)
    );
    Ok(())
}
