//! What a connection has registered and subscribed to. It ends with the connection's stream of pushes.
//!
//! A push is built only when the stream has room for it, so a slow client skips states, and nothing is queued.

use std::{
    collections::HashMap,
    net::SocketAddr,
    sync::Arc,
    task::{Poll, Waker},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{
    Stream, StreamExt,
    stream::{self, AbortHandle, Abortable, BoxStream, SelectAll},
};
use meridian_catalog::owners::Hold;
use meridian_runtime::limits::Charge;
use parking_lot::Mutex;
use tokio::{sync::Notify, time::timeout};
use tokio_util::sync::CancellationToken;

use crate::{
    call::Client,
    configs::Audience,
    error::{Kind, Result},
    listing::Selection,
    wire::Message,
};

/// A request can overtake the setup, because some clients do not wait for a response to that.
const SETUP_TIMEOUT: Duration = Duration::from_secs(1);

/// The type of a push, and its fields as a JSON object without the end.
pub(super) type Push = (&'static str, Vec<u8>);

/// A connection has one subscription to each of these.
#[derive(PartialEq, Eq, Hash)]
pub(super) enum Subject {
    /// The tenant, group and dataId, as the client spells them.
    Config([String; 3]),
    Service(Box<Selection>),
}

pub(super) struct Session {
    pub(super) client: Arc<Client>,
    pub(super) peer: SocketAddr,
    /// Closes this connection after its current requests.
    pub(super) draining: CancellationToken,
    state: Mutex<Option<State>>,
    opened: Notify,
}

#[derive(Default)]
struct State {
    tag: String,
    subscriptions: HashMap<Subject, AbortHandle>,
    pushes: SelectAll<Abortable<BoxStream<'static, Push>>>,
    /// Polls `pushes` after one has been added.
    waker: Option<Waker>,
    last_push: u64,
    /// By the catalog's name of the service.
    registrations: HashMap<String, Arc<Slot>>,
}

/// The instances of one service, if there are any. The lock keeps a connection's requests for it in order.
type Slot = tokio::sync::Mutex<Option<(Vec<Hold>, Charge)>>;

/// Access to a [`Slot`]. It removes an empty one when it is dropped.
pub(super) struct Registration<'a> {
    session: &'a Session,
    service: &'a str,
    pub(super) slot: Arc<Slot>,
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let _ = self.session.with_state(|state| {
            // Under the lock, so that the last of several requests sees that it is the last.
            drop(std::mem::take(&mut self.slot));
            let unshared = state
                .registrations
                .get_mut(self.service)
                .and_then(Arc::get_mut);
            if unshared.is_some_and(|slot| slot.get_mut().is_none()) {
                state.registrations.remove(self.service);
            }
        });
    }
}

/// Ends the session when it is dropped.
struct OpenSession(Arc<Session>);

impl Drop for OpenSession {
    fn drop(&mut self) {
        let _state = self.0.state.lock().take();
    }
}

impl Session {
    pub(super) fn new(
        client: Arc<Client>,
        peer: SocketAddr,
        draining: CancellationToken,
    ) -> Arc<Self> {
        Arc::new(Self {
            client,
            peer,
            draining,
            state: Mutex::default(),
            opened: Notify::new(),
        })
    }

    /// Starts the session, and returns its pushes. As in Nacos, a second stream at the same time gets none.
    pub(super) fn open(self: &Arc<Self>, tag: String) -> impl Stream<Item = Bytes> + use<> {
        let mut state = self.state.lock();
        let open = state.is_none().then(|| OpenSession(self.clone()));
        state.get_or_insert_with(|| State {
            tag,
            ..State::default()
        });
        self.opened.notify_waiters();
        stream::poll_fn(move |cx| {
            let Some(OpenSession(session)) = &open else {
                return Poll::Pending;
            };
            let Some(state) = &mut *session.state.lock() else {
                return Poll::Ready(None);
            };
            state.waker = Some(cx.waker().clone());
            let Poll::Ready(Some((kind, mut json))) = state.pushes.poll_next_unpin(cx) else {
                return Poll::Pending;
            };
            state.last_push += 1;
            json.extend(format!(r#","headers":{{}},"requestId":"{}"}}"#, state.last_push).bytes());
            Poll::Ready(Some(Message::new(kind, json).frame()))
        })
    }

    fn with_state<T>(&self, change: impl FnOnce(&mut State) -> T) -> Result<T> {
        let result = self.state.lock().as_mut().map(change);
        result.ok_or_else(|| {
            Kind::NotSetUp.because(
                "the connection is not set up. A proxy before this port must pass TCP through",
            )
        })
    }

    pub(super) async fn require_setup(&self) -> Result<()> {
        let opened = self.opened.notified();
        if self.state.lock().is_none() {
            let _ = timeout(SETUP_TIMEOUT, opened).await;
        }
        self.with_state(|_| ())
    }

    pub(super) fn audience(&self, message: &Message) -> Result<Audience> {
        self.with_state(|state| {
            let tag =
                meridian_catalog::model::or_default(message.header("Vipserver-Tag"), &state.tag);
            Audience::new(&self.client, &message.metadata.client_ip, tag)
        })
    }

    pub(super) fn registration<'a>(&'a self, service: &'a str) -> Result<Registration<'a>> {
        let slot = self.with_state(|state| {
            state
                .registrations
                .entry(service.to_owned())
                .or_default()
                .clone()
        })?;
        Ok(Registration {
            session: self,
            service,
            slot,
        })
    }

    /// Replaces the subscription to `subject`, or for `None` ends it.
    pub(super) fn subscribe(
        &self,
        subject: Subject,
        pushes: Option<BoxStream<'static, Push>>,
    ) -> Result<()> {
        self.with_state(|state| {
            if let Some(former) = state.subscriptions.remove(&subject) {
                former.abort();
            }
            if let Some((pushes, handle)) = pushes.map(stream::abortable) {
                state.pushes.push(pushes);
                state.subscriptions.insert(subject, handle);
                state.waker.take().into_iter().for_each(Waker::wake);
            }
        })
    }
}
