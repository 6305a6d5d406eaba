//! Goal: what is shown as proven was proven, and a listener is asked where it can be reached.

use super::*;

fn reader(continuous: bool) -> Reader {
    Reader {
        sight: Sight::new(),
        json: true,
        continuous,
        ended: None,
        failed: None,
    }
}

#[test]
fn what_was_cut_off_proves_nothing() {
    let mut cut = reader(false);
    cut.take(r#"{"line":"begun","home":5,"standby":5,"keys":3}"#)
        .unwrap();
    cut.take(r#"{"line":"of a newer node"}"#).unwrap();
    let error = cut.outcome().unwrap_err().to_string();
    assert_eq!(error, "it was stopped before anything was proven");
}

#[test]
fn a_failure_is_told_with_its_reason() {
    let mut failed = reader(false);
    failed
        .take(r#"{"line":"failed","reason":"the standby is away"}"#)
        .unwrap();
    let error = failed.outcome().unwrap_err().to_string();
    assert_eq!(error, "the standby is away");
}

#[test]
fn a_listener_everywhere_is_asked_here() {
    for (listen, url) in [
        ("0.0.0.0:1", "http://127.0.0.1:1"),
        ("[::]:1", "http://[::1]:1"),
        ("10.0.0.7:1", "http://10.0.0.7:1"),
    ] {
        let admin = meridian_conf::Admin {
            listen: meridian_conf::AdminAddress::Tcp(listen.parse().unwrap()),
            token_file: None,
            operators: Vec::new(),
            tls: None,
            browsers: Default::default(),
        };
        let client = fetch::AdminClient::default().or_configured(&admin).unwrap();
        assert_eq!(client.to_string(), url);
    }
}
