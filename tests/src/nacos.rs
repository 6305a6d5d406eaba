//! A client of Nacos' gRPC and HTTP ports. Unlike the real ones, it neither retries nor reconnects.

use std::net::SocketAddr;

use anyhow::{Context, Result, bail, ensure};
use bytes::{Bytes, BytesMut};
use h2::{
    RecvStream, SendStream,
    client::{ResponseFuture, SendRequest},
};
use http::{HeaderValue, Method, header::CONTENT_TYPE};
use meridian_gateway_nacos::wire::{
    GRPC_PORT_OFFSET, Header, Message, PREFIX_BYTES, REQUEST_PATH, STREAM_PATH,
};
use serde_json::{Value, json};
use tokio::{net::TcpStream, sync::mpsc, task::JoinSet};

use crate::{
    plain_http::{self, HttpResponse},
    ports,
    wait::{TIMEOUT, within},
};

/// A connection stops reading when this many pushes wait for the test.
const PUSHES_MAX: usize = 1024;

/// The two ports of a server.
#[derive(Clone, Copy, Debug)]
pub struct Nacos {
    pub http: SocketAddr,
    pub grpc: SocketAddr,
}

impl Nacos {
    pub fn at(http: SocketAddr) -> Self {
        Self {
            http,
            grpc: (http.ip(), http.port() + GRPC_PORT_OFFSET).into(),
        }
    }

    /// Returns the default ports at a loopback address that no other test has.
    pub fn free() -> Result<Self> {
        let [reserved] = ports::free()?;
        let [high, low] = reserved.port().to_be_bytes();
        Ok(Self::at(([127, high, low, 1], 8848).into()))
    }

    /// Returns the table that makes a gateway serve these ports.
    pub fn settings(&self) -> String {
        format!("[gateway.nacos]\nlisten = '{}'\n", self.http)
    }

    /// Sends `METHOD PATH`, where the path is under `/nacos/`.
    pub async fn request(&self, line: &str, form: &str) -> Result<HttpResponse> {
        let (method, path) = line.split_once(' ').context("no method")?;
        let mut request = plain_http::request(
            self.http,
            method.parse::<Method>()?,
            &format!("/nacos/{path}"),
            form.to_owned().into(),
        )?;
        let form_type = HeaderValue::from_static("application/x-www-form-urlencoded");
        request.headers_mut().insert(CONTENT_TYPE, form_type);
        plain_http::call(self.http, request).await
    }

    /// Like [`Self::request`], but it must succeed. Returns the body.
    pub async fn send(&self, line: &str, form: &str) -> Result<String> {
        let HttpResponse { status, body, .. } = self.request(line, form).await?;
        ensure!(status.is_success(), "{line}: {status} {body:?}");
        Ok(String::from_utf8(body.into())?)
    }

    pub async fn connect(&self) -> Result<Connection> {
        let socket = TcpStream::connect(self.grpc).await?;
        socket.set_nodelay(true)?;
        let (sender, connection) = h2::client::handshake(socket).await?;
        let mut tasks = JoinSet::new();
        tasks.spawn(async { Ok(connection.await?) });
        let (response, mut outgoing) = open(&sender, STREAM_PATH).await?;
        let setup = json!({"clientVersion": "Nacos-Java-Client:v3.1.0", "labels": {"source": "sdk", "module": "naming"}, "abilityTable": {}});
        outgoing.send_data(message("ConnectionSetupRequest", &setup).frame(), false)?;
        let (queue, pushes) = mpsc::channel(PUSHES_MAX);
        tasks.spawn(async move {
            if let Err(error) = receive_pushes(response, outgoing, &queue).await {
                let _ = queue.send(Err(error)).await;
            }
            Ok(())
        });
        let mut connection = Connection {
            sender,
            token: String::new(),
            pushes,
            _tasks: tasks,
        };
        ensure!(connection.next_push().await?.metadata.kind == "SetupAckRequest");
        Ok(connection)
    }

    pub async fn log_in(&self, password: &str) -> Result<Connection> {
        let response = self
            .send(
                "POST v1/auth/users/login",
                &format!("username=app&password={password}"),
            )
            .await?;
        let token = serde_json::from_str::<Value>(&response)?["accessToken"]
            .as_str()
            .context("no token")?
            .to_owned();
        Ok(Connection {
            token,
            ..self.connect().await?
        })
    }
}

/// A gRPC connection. Dropping it closes it. Names have the form `NAME` or `NAMESPACE/NAME`, in the default group.
pub struct Connection {
    sender: SendRequest<Bytes>,
    pub token: String,
    pushes: mpsc::Receiver<Result<Message>>,
    _tasks: JoinSet<Result<()>>,
}

/// Adds the fields that identify a config or a service.
pub fn named(name: &str, mut fields: Value) -> Value {
    let (namespace, name) = name.split_once('/').unwrap_or(("public", name));
    let names = [
        ("tenant", "namespace", namespace),
        ("group", "groupName", "DEFAULT_GROUP"),
        ("dataId", "serviceName", name),
    ];
    for (of_config, of_service, value) in names {
        fields[of_config] = value.into();
        fields[of_service] = value.into();
    }
    fields
}

/// Returns the sorted ports of the healthy instances in a response or a push.
pub fn healthy_ports(fields: &Value) -> Vec<u64> {
    let hosts = fields["serviceInfo"]["hosts"]
        .as_array()
        .into_iter()
        .flatten();
    let mut ports: Vec<_> = hosts
        .filter(|host| host["healthy"] == true)
        .filter_map(|host| host["port"].as_u64())
        .collect();
    ports.sort_unstable();
    ports
}

impl Connection {
    /// Returns the JSON of the response, which can be an error.
    pub async fn exchange(&self, kind: &str, fields: &Value) -> Result<Bytes> {
        let mut request = message(kind, fields);
        request.metadata.headers.push(Header {
            name: "accessToken".into(),
            value: self.token.clone().into(),
        });
        let exchange = async {
            let (response, mut outgoing) = open(&self.sender, REQUEST_PATH).await?;
            outgoing.send_data(request.frame(), true)?;
            let mut body = response.await?.into_body();
            let response = next_message(&mut body, &mut BytesMut::new()).await?;
            body.trailers().await?;
            Ok(response.json)
        };
        within(TIMEOUT, kind, exchange).await?
    }

    /// Returns the fields of the response, which can be an error.
    pub async fn attempt(&self, kind: &str, fields: &Value) -> Result<Value> {
        Ok(serde_json::from_slice(&self.exchange(kind, fields).await?)?)
    }

    /// Sends a request about `name` that must succeed.
    pub async fn call(&self, kind: &str, name: &str, fields: Value) -> Result<Value> {
        let response = self.attempt(kind, &named(name, fields)).await?;
        ensure!(
            response["resultCode"] == 200,
            "{kind} for {name}: {response}"
        );
        Ok(response)
    }

    pub async fn publish(&self, name: &str, content: &str) -> Result<()> {
        self.call("ConfigPublishRequest", name, json!({"content": content}))
            .await
            .map(drop)
    }

    pub async fn config(&self, name: &str) -> Result<Value> {
        self.call("ConfigQueryRequest", name, json!({})).await
    }

    pub async fn listen(&self, name: &str) -> Result<()> {
        let fields =
            json!({"listen": true, "configListenContexts": [named(name, json!({"md5": ""}))]});
        self.call("ConfigBatchListenRequest", name, fields)
            .await
            .map(drop)
    }

    /// Registers an instance at 10.0.0.1.
    pub async fn register(&self, name: &str, port: u16) -> Result<()> {
        let instance = json!({"ip": "10.0.0.1", "port": port, "metadata": {"preserved.register.source": "SPRING_CLOUD"}});
        self.call(
            "InstanceRequest",
            name,
            json!({"type": "registerInstance", "instance": instance}),
        )
        .await
        .map(drop)
    }

    /// Returns the ports of a service's healthy instances.
    pub async fn ports(&self, name: &str) -> Result<Vec<u64>> {
        Ok(healthy_ports(
            &self.call("ServiceQueryRequest", name, json!({})).await?,
        ))
    }

    pub async fn subscribe(&self, name: &str) -> Result<()> {
        self.call(
            "SubscribeServiceRequest",
            name,
            json!({"subscribe": true, "clusters": ""}),
        )
        .await
        .map(drop)
    }

    pub async fn next_push(&mut self) -> Result<Message> {
        within(TIMEOUT, "a push", self.pushes.recv())
            .await?
            .context("the connection has ended")?
    }

    /// Waits for a push with these healthy instances. Returns all pushes up to that one.
    pub async fn pushes_until(&mut self, ports: &[u64]) -> Result<Vec<Value>> {
        let mut pushes = Vec::new();
        while pushes
            .last()
            .is_none_or(|last| healthy_ports(last) != ports)
        {
            let push = self
                .next_push()
                .await
                .with_context(|| format!("expected {ports:?} after {:?}", pushes.last()))?;
            pushes.push(serde_json::from_slice(&push.json)?);
        }
        Ok(pushes)
    }
}

fn message(kind: &str, fields: &Value) -> Message {
    let mut message = Message::new(kind, fields.to_string());
    message.metadata.client_ip = "127.0.0.1".to_owned();
    message
}

async fn open(
    sender: &SendRequest<Bytes>,
    path: &str,
) -> Result<(ResponseFuture, SendStream<Bytes>)> {
    let request = http::Request::post(format!("http://localhost{path}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers");
    Ok(sender
        .clone()
        .ready()
        .await?
        .send_request(request.body(())?, false)?)
}

async fn next_message(body: &mut RecvStream, buffer: &mut BytesMut) -> Result<Message> {
    loop {
        if let Some([_, length @ ..]) = buffer.first_chunk::<PREFIX_BYTES>()
            && let end = PREFIX_BYTES + u32::from_be_bytes(*length) as usize
            && buffer.len() >= end
        {
            return Message::decode(buffer.split_to(end).freeze().slice(PREFIX_BYTES..))
                .context("the message is malformed");
        }
        let Some(chunk) = body.data().await.transpose()? else {
            bail!("the stream has ended with {:?}", body.trailers().await?);
        };
        body.flow_control().release_capacity(chunk.len())?;
        buffer.extend_from_slice(&chunk);
    }
}

async fn receive_pushes(
    response: ResponseFuture,
    mut outgoing: SendStream<Bytes>,
    queue: &mpsc::Sender<Result<Message>>,
) -> Result<()> {
    let mut body = response.await?.into_body();
    let mut buffer = BytesMut::new();
    loop {
        let push = next_message(&mut body, &mut buffer).await?;
        // Parsing thousands of lists would be most of what a benchmark measures.
        if let Some((_, rest)) = str::from_utf8(&push.json)?.split_once(r#""requestId":""#) {
            let fields = json!({"resultCode": 200, "requestId": rest.split('"').next()});
            outgoing.send_data(
                message(&push.metadata.kind.replace("Request", "Response"), &fields).frame(),
                false,
            )?;
        }
        if push.metadata.kind != "ClientDetectionRequest" {
            queue
                .send(Ok(push))
                .await
                .ok()
                .context("the connection was dropped")?;
        }
    }
}
