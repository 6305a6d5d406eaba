//! What a door with permissions of its own is shown while the home wants users.

use std::sync::atomic::Ordering;

use meridian_home::cluster::Credentials;
use meridian_keyspace::Revision;

use crate::{
    Admission, Level, Mode, Reader,
    scripted::{ScriptedHome, ready_engine, eventually},
};

fn user() -> Option<Credentials> {
    Some(Credentials {
        user: "root".into(),
        password: "secret".into(),
    })
}

#[tokio::test]
async fn node_login_opens_the_replica_to_node_readers_only() {
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |config| config.credentials = user()).await;
    home.auth.store(true, Ordering::SeqCst);
    eventually("forwarding", || engine.mode() == Mode::Authorizing).await;
    eventually("open to doors", || engine.is_readable_by(Reader::Node)).await;
    let written = home.commit(&[("a", "1")]);
    for level in [Level::Serializable, Level::Linearizable] {
        let client = engine.admit(level, Revision::ZERO, None).await;
        assert!(matches!(client, Ok(Admission::Forward)), "{client:?}");
    }
    let now = engine.admit_now(&Level::Serializable, Revision::ZERO);
    assert!(now.is_none() && !engine.is_readable_by(Reader::Anonymous));
    let node = engine
        .admit_for(Reader::Node, Level::Linearizable, Revision::ZERO, None)
        .await;
    let Ok(Admission::Local(view)) = node else {
        panic!("{node:?}")
    };
    assert!(view.header.revision >= written);

    // A new password, a user that is gone: shut at once.
    home.login_refused.store(true, Ordering::SeqCst);
    eventually("shut", || !engine.is_readable_by(Reader::Node)).await;
    let level = Level::Serializable;
    let now = engine.admit_now_for(Reader::Node, &level, Revision::ZERO);
    assert!(now.is_none());
    home.login_refused.store(false, Ordering::SeqCst);
    eventually("open again", || engine.is_readable_by(Reader::Node)).await;
    home.auth.store(false, Ordering::SeqCst);
    eventually("local again", || engine.mode() == Mode::Local).await;
    assert!(engine.is_readable_by(Reader::Anonymous));
}

#[tokio::test]
async fn node_reads_are_forwarded_without_a_login() {
    let home = ScriptedHome::new();
    let (engine, _tasks) = ready_engine(&home, |_| {}).await;
    home.auth.store(true, Ordering::SeqCst);
    eventually("forwarding", || engine.mode() == Mode::Authorizing).await;
    let admitted = engine
        .admit_for(Reader::Node, Level::Serializable, Revision::ZERO, None)
        .await;
    assert!(matches!(admitted, Ok(Admission::Forward)), "{admitted:?}");
}
