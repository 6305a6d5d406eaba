//! Goal: probes are few, paced, and never older than the request. Method: a probe that counts, and
//! paused time.

use std::sync::atomic::{AtomicI64, Ordering};

use meridian_keyspace::Revision;

use super::*;

#[derive(Default)]
struct Counting {
    sent: AtomicI64,
    takes: Duration,
}

#[async_trait]
impl Probe for Counting {
    async fn probe(&self) -> Result<ResponseHeader, CallError> {
        let number = self.sent.fetch_add(1, Ordering::SeqCst) + 1;
        tokio::time::sleep(self.takes).await;
        Ok(ResponseHeader {
            revision: Revision::new(number),
            ..ResponseHeader::default()
        })
    }
}

fn batcher(takes: Duration) -> (Arc<Counting>, Arc<ReadIndexBatcher>) {
    let counting = Arc::new(Counting {
        takes,
        ..Counting::default()
    });
    let tasks = TaskGroup::root("test");
    let batcher = ReadIndexBatcher::paced(counting.clone(), REGION_PROBE_INTERVAL, &tasks);
    (counting, batcher)
}

#[tokio::test(start_paused = true)]
async fn region_sends_one_probe_per_interval() {
    let (counting, shared) = batcher(Duration::from_millis(250));
    let started = Instant::now();
    let requests = (0..500).map(|number| {
        let shared = shared.clone();
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_millis(2 * number)).await;
            let before = Instant::now();
            shared.read_index().await.unwrap();
            before.elapsed()
        })
    });
    let requests: Vec<_> = requests.collect();
    for request in requests {
        let waited = request.await.unwrap();
        // The interval and the probe itself.
        assert!(waited <= Duration::from_millis(355), "{waited:?}");
    }
    let intervals = started.elapsed().as_millis() / REGION_PROBE_INTERVAL.as_millis() + 1;
    let sent = counting.sent.load(Ordering::SeqCst);
    assert!(
        u128::try_from(sent).unwrap() <= intervals,
        "{sent} probes in {intervals} intervals"
    );
}

#[tokio::test(start_paused = true)]
async fn probe_is_sent_after_the_request_that_it_answers() {
    let (counting, shared) = batcher(Duration::from_millis(80));
    for _ in 0..20 {
        let sent_before = counting.sent.load(Ordering::SeqCst);
        let header = shared.read_index().await.unwrap();
        assert!(header.revision.get() > sent_before);
        assert_eq!(shared.waiting(), 0);
    }
}
