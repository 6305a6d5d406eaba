//! Starts the frontend's listeners and background tasks.

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use meridian_engine::FrontendStatus;
use meridian_frontend::{Shared, SpaceRequest};
use meridian_history::Space;
use meridian_runtime::{
    accept::{self, Connection, Server},
    limits::{self, LimitExceeded, Resource},
};

use tokio::{net::TcpListener, sync::mpsc};

use crate::{
    admin, connection,
    frontend::{Config, Frontend},
    reaper::Reaper,
    space::Znodes,
    state::State,
    store::{EPHEMERALS, NODES},
    writer::Writer,
};

/// Capacity of the writer's queue. An open connection has at most one submission in it.
const SUBMISSIONS_MAX: usize = 1 << 17;

const HTTP_HEADER_TIMEOUT: Duration = Duration::from_secs(30);
const HTTP_HEADER_BYTES_MAX: usize = 16 << 10;

/// A running frontend.
pub(crate) struct FrontendHandle {
    server: Server,
    frontend: Arc<Frontend>,
}

impl meridian_frontend::Frontend for FrontendHandle {
    fn status(&self) -> FrontendStatus {
        let Frontend {
            state,
            writer,
            address,
            ..
        } = &*self.frontend;
        let watches = state.watches.lock().counts().2;
        let journal = state.journal.read();
        let figures = [
            ("nodes", journal.store.count(NODES) as u64),
            ("ephemerals", journal.store.count(EPHEMERALS) as u64),
            ("watches", watches as u64),
            ("zxid", journal.position.zxid.unsigned_abs()),
            ("backlog_bytes", journal.backlog_bytes as u64),
            ("read_only", writer.is_read_only().into()),
        ];
        let format = crate::format::problem(&writer.state.prefix, &journal.store.replica);
        drop(journal);
        let problem = if writer.engine.lacks_login() {
            Some(
                "ZooKeeper clients cannot connect, because etcd has authentication enabled and this gateway has no user with the role root for them. \
                 Set gateway.zookeeper.user and password_file. An installation has its own user once no protocol is open without a login"
                    .to_owned(),
            )
        } else if let Some(format) = format {
            Some(format!(
                "ZooKeeper clients cannot connect, because {format}"
            ))
        } else {
            let error = writer.recent_error();
            error.map(|error| format!("ZooKeeper writes fail at the home: {error}"))
        };
        FrontendStatus {
            problem,
            ..FrontendStatus::new(&self.server, [("listen", *address)], figures)
        }
    }

    fn server(&self) -> &Server {
        &self.server
    }

    fn space(&self, request: &SpaceRequest<'_>) -> Option<Box<dyn Space + '_>> {
        Some(Box::new(Znodes {
            frontend: self.frontend.clone(),
            author: request.author.clone(),
            checks_login: request.checks_login,
        }))
    }
}

/// Serves clients on `listener`, and admin commands on `http`. `state` must be the engine's derived state.
pub(crate) fn serve(
    config: Config,
    listener: TcpListener,
    http: Option<TcpListener>,
    state: Arc<State>,
    &Shared {
        engine,
        limiter,
        tasks,
        ..
    }: &Shared<'_>,
) -> io::Result<FrontendHandle> {
    let _ = state.quotas.set(Arc::downgrade(engine.quotas()));
    engine.quotas().attach(Arc::<State>::downgrade(&state));
    let (submissions, queue) = mpsc::channel(SUBMISSIONS_MAX);
    let frontend = Arc::new(Frontend {
        config,
        address: listener.local_addr()?,
        connections_per_client: limiter.config().get(Resource::Connections).per_client,
        writer: Writer::new(Arc::clone(engine), Arc::clone(&state)),
        state,
        submissions,
        traffic: Default::default(),
    });
    let server = Server::new("zookeeper", tasks);
    let background = Arc::clone(&frontend);
    server.tasks().spawn_until_stopped("writer", async move {
        let Frontend { writer, config, .. } = &*background;
        tokio::select! {
            () = writer.run_batches(queue) => {}
            () = writer.run_checkpoints() => {}
            () = writer.run_space_checks() => {}
            () = Reaper::run(writer, config.settings.container_check_interval) => {}
            () = writer.end_grace_periods(config.settings.max_session_timeout) => {}
        }
    });
    if let Some(http) = http {
        let frontend = Arc::clone(&frontend);
        server.listen(
            http,
            frontend.config.http_tls.clone(),
            limiter,
            move |client| serve_http(Arc::clone(&frontend), client),
        );
    }
    let handle = FrontendHandle {
        server: server.clone(),
        frontend: Arc::clone(&frontend),
    };
    server.listen(
        listener,
        frontend.config.tls.clone(),
        limiter,
        move |client| {
            let frontend = Arc::clone(&frontend);
            async move { connection::serve(&frontend, client).await }
        },
    );
    Ok(handle)
}

async fn serve_http(
    frontend: Arc<Frontend>,
    Connection {
        stream,
        account,
        draining,
        ..
    }: Connection,
) {
    let service = service_fn(move |request| {
        let frontend = Arc::clone(&frontend);
        limits::serve(
            &account,
            request,
            too_many_requests,
            move |request| async move {
                let (request, _) = request.into_parts();
                admin::respond(&frontend, &request).await.map(Full::new)
            },
        )
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new())
        .header_read_timeout(HTTP_HEADER_TIMEOUT)
        .max_buf_size(HTTP_HEADER_BYTES_MAX)
        .writev(true);
    accept::serve_http(
        http.serve_connection(TokioIo::new(stream), service),
        draining,
    )
    .await;
}

fn too_many_requests(_: &Request<Incoming>, exceeded: LimitExceeded) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::from(exceeded.to_string()));
    *response.status_mut() = StatusCode::TOO_MANY_REQUESTS;
    response
}
