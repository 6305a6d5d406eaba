//! Runs groups against a home whose responses the test decides.

use bytes::Bytes;
use futures_util::future::join_all;
use meridian_etcd_api::etcdserverpb::{
    ResponseOp, TxnRequest, TxnResponse, request_op::Request, response_op::Response,
};
use meridian_home::{Call, Home, ReadIndex, Replies, ResponseHeader, StreamCall};
use meridian_keyspace::Revision;
use meridian_macros::async_trait;
use prost::Message;

use super::*;

/// Takes 100 ms for each call. A guard on the key `!` fails, and a put of the key `?` gets `error`.
struct ScriptedHome {
    error: CallError,
    /// The keys that each transaction puts, without the manifest.
    calls: Mutex<Vec<String>>,
}

fn answer(txn: &TxnRequest, keys: &mut String) -> TxnResponse {
    let mut responses = Vec::new();
    for op in &txn.success {
        match &op.request {
            Some(Request::RequestTxn(nested)) => responses.push(ResponseOp {
                response: Some(Response::ResponseTxn(answer(nested, keys))),
            }),
            Some(Request::RequestPut(put)) if put.key != Manifest::KEY => {
                keys.push_str(str::from_utf8(&put.key).unwrap())
            }
            _ => {}
        }
    }
    TxnResponse {
        succeeded: txn.compare.iter().all(|compare| compare.key != "!"),
        responses,
        ..TxnResponse::default()
    }
}

#[async_trait]
impl Home for ScriptedHome {
    async fn unary(&self, call: Call) -> Result<meridian_home::Reply, CallError> {
        let mut keys = String::new();
        let response = answer(&TxnRequest::decode(call.message).unwrap(), &mut keys);
        let fails = keys.contains('?');
        self.calls.lock().push(keys);
        tokio::time::sleep(Duration::from_millis(100)).await;
        if fails {
            return Err(self.error.clone());
        }
        Ok(meridian_home::Reply {
            metadata: call.metadata,
            message: response.encode_to_vec().into(),
        })
    }

    async fn stream(&self, _: StreamCall) -> Result<Replies, CallError> {
        Err(CallError::no_connection())
    }

    async fn read_index(&self, _: ReadIndex) -> Result<ResponseHeader, CallError> {
        Err(CallError::no_connection())
    }
}

/// Parses `GUARDED>WRITTEN`, where each character is a key. A final `*` makes the write ranked.
fn member(text: &str) -> Member {
    let (guarded, written) = text.trim_end_matches('*').split_once('>').unwrap();
    let key = |key: char| Bytes::from(key.to_string());
    let guard = |key| Guard::ModifiedAt {
        key,
        revision: Revision::ZERO,
    };
    let put = |key| WriteOp::Put {
        key,
        value: Bytes::new(),
        lease: LeaseId::NONE,
    };
    let write = GuardedWrite {
        guards: guarded.chars().map(key).map(guard).collect(),
        ops: written.chars().map(key).map(put).collect(),
    };
    Member::new(&Arc::new(write), text.ends_with('*')).unwrap()
}

fn start(error: CallError) -> (Arc<ScriptedHome>, Arc<Groups>) {
    let calls = Mutex::default();
    let home = Arc::new(ScriptedHome { error, calls });
    let groups = Groups::new(Cluster::new(home.clone(), None), TaskGroup::root("test"));
    // Many other writers are busy, so that no write counts as a lone one.
    groups.state.lock().waves.note_sent(1000, Instant::now());
    (home, groups)
}

/// Starts all writes at once. Returns the transactions, and for each write `+`, `-` for a false guard, or `E`.
async fn run(writes: &str, error: CallError) -> (String, String) {
    let (home, groups) = start(error);
    let results = join_all(writes.split(' ').map(|text| groups.transact(member(text)))).await;
    let sign = |result: &Result<AppliedTxn, _>| match result {
        Ok(applied) if applied.succeeded => '+',
        Ok(_) => '-',
        Err(_) => 'E',
    };
    let calls = home.calls.lock().join(" ");
    (calls, results.iter().map(sign).collect())
}

#[tokio::test(start_paused = true)]
async fn only_independent_writes_share_a_transaction_and_each_gets_its_own_result() {
    for (writes, calls, results) in [
        (">b !>c x>d x>e", "bcde", "+-++"),
        // The second write of each has to go by itself, and so does not wait.
        (">b >b >c", "b bc", "+++"),
        (">b b>c >d", "c bd", "+++"),
        ("c>b >c >d", "c bd", "+++"),
        (">b* >c* >d", "c bd", "+++"),
    ] {
        let found = run(writes, CallError::connection_lost()).await;
        assert_eq!(found, (calls.into(), results.into()), "{writes}");
    }
}

#[tokio::test(start_paused = true)]
async fn members_are_sent_again_only_if_the_group_certainly_had_no_effect() {
    let lease = EtcdError::LEASE_NOT_FOUND.into();
    assert_eq!(run(">b >?", lease).await, ("b? b ?".into(), "+E".into()));
    for error in [CallError::connection_lost(), EtcdError::NO_SPACE.into()] {
        assert_eq!(run(">b >?", error).await, ("b?".into(), "EE".into()));
    }
}

#[tokio::test(start_paused = true)]
async fn full_group_makes_way_for_the_next() {
    let writes: Vec<_> = ('一'..).take(130).map(|key| format!(">{key}")).collect();
    let (calls, _) = run(&writes.join(" "), CallError::connection_lost()).await;
    let sizes = calls.split(' ').map(|keys| keys.chars().count());
    assert_eq!(sizes.collect::<Vec<_>>(), [OPS_MAX, OPS_MAX, 6]);
}

#[tokio::test(start_paused = true)]
async fn member_that_leaves_takes_no_other_with_it() {
    // The first write opens the group, and leaves before it is sent or while it is in flight.
    for (patience_ms, calls) in [(1, ["cd"]), (50, ["bcd"])] {
        let (home, groups) = start(CallError::connection_lost());
        let write = |text| groups.transact(member(text));
        let leaving = tokio::time::timeout(Duration::from_millis(patience_ms), write(">b"));
        let (left, c, d) = tokio::join!(leaving, write(">c"), write(">d"));
        assert!(left.is_err() && c.unwrap().succeeded && d.unwrap().succeeded);
        assert_eq!(*home.calls.lock(), calls);
    }
}

#[tokio::test(start_paused = true)]
async fn writes_finish_while_the_gateway_stops() {
    let (home, groups) = start(CallError::connection_lost());
    groups.tasks.token().cancel();
    let results = join_all([">a", ">b", ">c"].map(|text| groups.transact(member(text)))).await;
    assert!(results.iter().all(Result::is_ok));
    assert_eq!(home.calls.lock().concat(), "abc");
}
