//! Four-letter words, their HTTP form and `meridian status`.

use anyhow::{Result, ensure};
use meridian_gateway_zookeeper::proto::ClientRequest;
use meridian_testkit::{
    Etcd, EtcdConfig, Release, ports,
    wait::{TIMEOUT, eventually},
};
use meridian_tests::{gateway::run_cli, plain_http};

use crate::fixture::*;

/// Replaces each number with `N`.
fn mask_numbers(text: &str) -> String {
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && c != '.';
    let words = text
        .split_inclusive(is_separator)
        .map(|word| match word.as_bytes() {
            [b'0'..=b'9', ..] => format!("N{}", word.trim_start_matches(|c| !is_separator(c))),
            _ => word.to_owned(),
        });
    words.collect()
}

/// The expected text and fields are those of ZooKeeper 3.8.0.
#[tokio::test]
async fn commands_have_zookeepers_formats() -> Result<()> {
    let etcd = start_etcd().await?;
    let [http] = ports::free()?;
    let (_gateway, address) = start_gateway(
        etcd.endpoint(0),
        &format!("http = \"{http}\"\ncommands = [\"*\"]"),
    )
    .await?;
    let mut client = connect(address).await?;
    run(&mut client, &[create("/e", EPHEMERAL), watch("/e")]).await?;
    let cons = " /N:N[N](queued=N,recved=N,sent=N,sid=N,lop=EXIS,est=N,to=N,lcxid=N,lzxid=N,lresp=N,llat=N,minlat=N,avglat=N,maxlat=N)\n\n";
    let srvr = "\nLatency min/avg/max: N/N/N\nReceived: N\nSent: N\nConnections: N\nOutstanding: N\nZxid: N\nMode: standalone\nNode count: N\n";
    for (word, text, field) in [
        (
            "conf",
            "tickTime=N\nmaxClientCnxns=N\nminSessionTimeout=N\n",
            "/max_client_cnxns",
        ),
        ("cons", cons, "/connections/0/last_zxid"),
        ("crst", "Connection stats reset.\n", "/command"),
        ("dirs", "datadir_size: N\nlogdir_size: N\n", "/logdir_size"),
        (
            "dump",
            "Sessions with Ephemerals (N):\nN:\n\t/e\n",
            "/session_id_to_ephemeral_paths/ID",
        ),
        ("envi", "Environment:\n", "/zookeeper.version"),
        ("gtmk", "N", "/tracemask"),
        ("hash", "", "/digests"),
        ("isro", "rw", "/read_only"),
        (
            "mntr",
            "\nzk_approximate_data_size\tN\n",
            "/open_file_descriptor_count",
        ),
        ("ruok", "imok", "/command"),
        ("srst", "Server stats reset.\n", "/command"),
        ("srvr", srvr, "/server_stats/num_alive_client_connections"),
        (
            "stat",
            "\nClients:\n /N:N[N](queued=N,recved=N,sent=N)\n\nLatency",
            "/secure_connections",
        ),
        ("stmk", "N", "/tracemask"),
        ("wchc", "N\n\t/e\n\n", "/session_id_to_watched_paths/ID"),
        ("wchp", "/e\n\tN\n\n", "/path_to_session_ids/~1e/0"),
        (
            "wchs",
            "N connections watching N paths\nTotal watches:N\n",
            "/num_paths",
        ),
    ] {
        let reply = String::from_utf8(send_raw(address, word.as_bytes()).await?)?;
        assert!(mask_numbers(&reply).contains(text), "{word}: {reply}");
        let json = plain_http::get(http, &format!("/commands/{word}"))
            .await?
            .json()?;
        let field = field.replace("ID", &client.session.session.to_string());
        assert!(
            json["error"].is_null() && json.pointer(&field).is_some(),
            "{word}: {json}"
        );
    }
    Ok(())
}

#[tokio::test]
async fn full_home_appears_in_the_status_and_reads_continue() -> Result<()> {
    let etcd =
        Etcd::start(&EtcdConfig::new(Release::newest()?, 1).flag("--quota-backend-bytes=500000"))
            .await?;
    let ((gateway, address), (_idle, idle)) = tokio::try_join!(
        start_gateway(etcd.endpoint(0), ""),
        start_gateway(etcd.endpoint(0), "")
    )?;
    let reports = async |expected: (bool, &str)| {
        let check = || async {
            for gateway in [address, idle] {
                let ruok = send_raw(gateway, b"ruok").await?;
                let isro = send_raw(gateway, b"isro").await?;
                ensure!((ruok == b"imok", str::from_utf8(&isro)?) == expected);
            }
            Ok(())
        };
        eventually(TIMEOUT, "ruok and isro follow the alarm", check).await
    };
    let mut reader = connect(address).await?;
    let mut writer = connect(address).await?;
    let large = ClientRequest::SetData {
        path: "/".to_owned(),
        data: Some(vec![1; 600_000].into()),
        version: -1,
    };
    assert!(writer.call(large).await.is_err());
    run(&mut reader, &[sync(), watch("/")]).await?;
    eventually(TIMEOUT, "the status names the error", || async {
        let (_, page) = run_cli(
            &["status", "--details", "--admin", &gateway.admin.to_string()],
            &[],
        )?;
        ensure!(
            ["ZooKeeper writes fail", ", connections 1,", ", watches 1,"]
                .iter()
                .all(|text| page.contains(text)),
            "{page}"
        );
        Ok(())
    })
    .await?;
    reports((false, "ro")).await?;
    etcd.etcdctl(&["alarm", "disarm"])?;
    reports((true, "rw")).await
}
