//! Fixtures for this crate's tests: calls, metrics and a hub's state. The fixtures for links are in [`meridian_link::testing`].

pub(crate) mod log;

use bytes::Bytes;
use meridian_home::{Call, Home, Method};
use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use parking_lot::Mutex;
use prost::Message;

/// Returns the names of the counters and gauges that `action` uses on this thread.
pub(crate) fn metrics_used_by(action: impl FnOnce()) -> Vec<String> {
    let names = MetricNames::default();
    metrics::with_local_recorder(&names, action);
    names.0.into_inner()
}

#[derive(Default)]
struct MetricNames(Mutex<Vec<String>>);

impl Recorder for MetricNames {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        self.0.lock().push(key.name().to_owned());
        Counter::noop()
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        self.0.lock().push(key.name().to_owned());
        Gauge::noop()
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}

pub(crate) async fn put_key(home: &dyn Home, key: impl Into<Bytes>, value: impl Into<Bytes>) {
    #[derive(prost::Message)]
    struct PutRequest {
        #[prost(bytes = "bytes", tag = "1")]
        key: Bytes,
        #[prost(bytes = "bytes", tag = "2")]
        value: Bytes,
    }
    let request = PutRequest {
        key: key.into(),
        value: value.into(),
    };
    home.unary(Call::new(Method::KvPut, request.encode_to_vec().into()))
        .await
        .unwrap();
}

/// The state of a hub that serves without limits.
pub(crate) fn serving() -> meridian_home::authority::HubState {
    use meridian_home::authority::*;
    HubState {
        authority: Authority::Serve {
            cluster: Default::default(),
            validity: Validity {
                election: Deadline::Never,
                lease: Deadline::Never,
                history: History::CheckedAt(0),
            },
            writes: Writes::Open,
            required: RequiredStandbys::Any,
        },
        is_elected: true,
        has_read_record: false,
    }
}
