//! The policy's verdicts. These tests open no connection.

use super::*;

fn policy() -> Policy {
    Policy::new(CheckRules {
        allow_networks: vec!["0.0.0.0/0".parse().unwrap(), "::/0".parse().unwrap()],
        deny_networks: vec!["10.9.0.0/16".parse().unwrap()],
        protected: vec!["https://10.0.0.7:2379".into(), "0.0.0.0:7443".into()],
        ..CheckRules::default()
    })
}

#[tokio::test]
async fn forbidden_targets_are_refused_in_every_spelling() {
    let policy = policy();
    let access = policy.access(None, true);
    for target in [
        "169.254.169.254:80",
        "[::ffff:169.254.169.254]:80",
        "2852039166:80",
        "0xa9.0xfe.0xa9.0xfe:80",
        "[64:ff9b::a9fe:a9fe]:80",
        "[fd00:ec2::254]:80",
        "100.100.100.200:80",
        "[fe80::1]:80",
        "224.0.0.1:80",
        "10.0.0.7:2379",
        "[::ffff:10.0.0.7]:2379",
        "127.0.0.8:7443",
        "0.0.0.0:7443",
        "[::]:7443",
        "localhost:7443",
        "10.9.1.1:80",
    ] {
        let problem = access.resolve(target).await.unwrap_err();
        assert!(problem.contains("not allowed"), "{target}: {problem}");
    }
    assert!(access.resolve("10.0.0.7:80").await.is_ok());
}

#[test]
fn loopback_means_the_machine_of_the_check() {
    let policy = policy();
    for target in ["127.0.0.1:80", "127.0.1.1:80", "[::1]:80", "0.0.0.0:80"] {
        let permit = |machine: &str| {
            policy
                .access(machine.parse().ok(), false)
                .permit(target.parse().unwrap())
        };
        assert_eq!(permit("10.0.0.5"), Ok("10.0.0.5:80".parse().unwrap()));
        for forged in ["", "169.254.169.254", "0.0.0.0"] {
            assert!(permit(forged).is_err(), "{target} on {forged}");
        }
    }
}
