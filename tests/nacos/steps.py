"""Sends a fixed series of requests to an empty server, and prints each response on one line.

Usage: steps.py HOST:PORT. `responses.txt` is the output for Nacos 3.1.0.
"""

import http.client
import json
import queue
import sys
import threading
import time
import urllib.parse

import grpc

HOST, PORT = sys.argv[1].rsplit(":", 1)
# These differ in each run, or are each server's own words.
VARIABLE = {"connectionId", "lastRefTime", "lastModified", "requestId", "message"}
DEADLINE_SECONDS = 20


def field(number, data):
    head = bytearray([number << 3 | 2])
    length = len(data)
    while length > 127:
        head.append(length & 127 | 128)
        length >>= 7
    return bytes(head) + bytes([length]) + data


def fields(data):
    found = {}
    while data:
        end = next(at for at in range(1, 6) if data[at] < 128) + 1
        length = sum((byte & 127) << 7 * at for at, byte in enumerate(data[1:end]))
        found[data[0] >> 3] = data[end : end + length]
        data = data[end + length :]
    return found


def decode(payload):
    parts = fields(payload)
    return fields(parts[2])[3].decode(), json.loads(fields(parts[3])[2])


def normalized(value):
    if isinstance(value, dict):
        return {key: "*" if key in VARIABLE and item else normalized(item) for key, item in value.items()}
    if isinstance(value, list):
        return sorted(map(normalized, value), key=lambda item: json.dumps(item, sort_keys=True))
    return value


def show(label, request, until=lambda response: True):
    """Nacos applies many writes after its response, so a read is repeated `until` it shows them."""
    deadline = time.monotonic() + DEADLINE_SECONDS
    head, body = request()
    while not until(body) and time.monotonic() < deadline:
        time.sleep(0.1)
        head, body = request()
    print(f"{label}: {head} {json.dumps(normalized(body), sort_keys=True, separators=(',', ':'))}", flush=True)


def has(text, count=1):
    return lambda body: json.dumps(body).count(text) == count


def hosts(count):
    return has('"ip"', count)


class Connection:
    def __init__(self, address="10.9.9.9"):
        self.address = address
        self.channel = grpc.insecure_channel(f"{HOST}:{int(PORT) + 1000}", [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)])
        self.pushes = queue.Queue()
        self.outgoing = queue.Queue()

    def encode(self, kind, body):
        text = body if isinstance(body, bytes) else json.dumps(body).encode()
        return field(2, field(3, kind.encode()) + field(8, self.address.encode())) + field(3, field(2, text))

    def call(self, kind, body):
        return lambda: decode(self.channel.unary_unary("/Request/request")(self.encode(kind, body), DEADLINE_SECONDS))

    def set_up(self, module):
        setup = {"clientVersion": "Nacos-Java-Client:v3.1.0", "labels": {"source": "sdk", "module": module}, "abilityTable": {}}
        self.outgoing.put(self.encode("ConnectionSetupRequest", setup))
        stream = self.channel.stream_stream("/BiRequestStream/requestBiStream")(iter(self.outgoing.get, None))
        threading.Thread(target=self.receive, args=[stream], daemon=True).start()
        return self.push()

    def receive(self, stream):
        try:
            for kind, body in map(decode, stream):
                if kind != "SetupAckRequest":
                    self.outgoing.put(self.encode(kind.replace("Request", "Response"), {"resultCode": 200, "requestId": body["requestId"]}))
                if kind != "ClientDetectionRequest":
                    self.pushes.put((kind, body))
        except grpc.RpcError:
            pass

    def push(self):
        return self.pushes.get(timeout=DEADLINE_SECONDS)


def connected(module, address="10.9.9.9"):
    connection = Connection(address)
    connection.set_up(module)
    return connection


def web(method, path, headers=None, **parameters):
    def send():
        connection = http.client.HTTPConnection(HOST, int(PORT), timeout=DEADLINE_SECONDS)
        form = urllib.parse.urlencode(parameters)
        if method in ("POST", "PUT"):
            connection.request(method, f"/nacos{path}", form, {"Content-Type": "application/x-www-form-urlencoded", **(headers or {})})
        else:
            connection.request(method, f"/nacos{path}?{form}", None, headers or {})
        response = connection.getresponse()
        text = response.read().decode()
        shown = [f"{name}={response.headers[name]}" for name in ("Content-MD5", "Config-Type", "isBeta") if name in response.headers]
        body = json.loads(text) if text.startswith('{"') else text
        if response.status >= 400:
            body = {"code": body["code"]} if isinstance(body, dict) and "code" in body else "*"
        return " ".join([str(response.status), *shown]), body

    return send


def connections():
    client = Connection()
    show("server check", client.call("ServerCheckRequest", {}))
    show("request before the setup", client.call("HealthCheckRequest", {}))
    show("setup", lambda: client.set_up("config"))
    show("health check", client.call("HealthCheckRequest", {}))
    show("unknown type", client.call("OtherRequest", {}))
    show("invalid JSON", client.call("ConfigQueryRequest", b"{"))


def configs():
    client = connected("config")
    key = {"dataId": "app.yaml", "group": "DEFAULT_GROUP", "tenant": ""}
    query = client.call("ConfigQueryRequest", key)
    publish = lambda **more: client.call("ConfigPublishRequest", {**key, **more})
    listen = lambda md5: client.call("ConfigBatchListenRequest", {"listen": True, "configListenContexts": [{**key, "md5": md5}]})
    show("absent config", query)
    show("listen to an absent config", listen(""))
    show("publish", publish(content="a: 1", additionMap={"type": "yaml"}))
    show("config push", client.push)
    show("config", query, has("a: 1"))
    show("config in public", client.call("ConfigQueryRequest", {**key, "tenant": "public"}))
    show("config in another case", client.call("ConfigQueryRequest", {**key, "dataId": "App.yaml"}))
    show("listen with an old MD5", listen("0"))
    show("swap with a wrong MD5", publish(content="a: 2", casMd5="0"))
    show("swap", publish(content="a: 2", casMd5=query()[1]["md5"]))
    show("config without a type", query, has("a: 2"))
    show("swap an absent config", publish(dataId="new", content="x", casMd5="0"))
    show("blank content", publish(content=" "))
    show("invalid dataId", publish(dataId="a/b", content="x"))
    show("missing dataId", publish(dataId="", content="x"))
    show("invalid namespace", publish(tenant="a.b", content="x"))
    show("publish a beta", publish(content="a: beta", additionMap={"betaIps": "10.0.0.7,127.0.0.1"}))
    show("beta", connected("config", "10.0.0.7").call("ConfigQueryRequest", key), has("a: beta"))
    show("config beside a beta", query)
    show("v1 config for a beta address", web("GET", "/v1/cs/configs", **key))
    show("v1 end the beta", web("DELETE", "/v1/cs/configs", beta="true", **key))
    show("v1 config after the beta", web("GET", "/v1/cs/configs", **key), has("a: 2"))
    show("publish a tag", publish(content="a: tag", additionMap={"tag": "blue"}))
    show("tag", client.call("ConfigQueryRequest", {**key, "tag": "blue"}), has("a: tag"))
    show("unknown tag", client.call("ConfigQueryRequest", {**key, "tag": "red"}))
    show("remove", client.call("ConfigRemoveRequest", key))
    show("removed config", query, has("a: 2", 0))
    show("remove an absent config", client.call("ConfigRemoveRequest", key))


def naming():
    client, other, subscriber = (connected("naming") for _ in range(3))
    name = {"namespace": "public", "groupName": "DEFAULT_GROUP", "serviceName": "Web"}
    one = {"ip": "10.0.0.1", "port": 80, "metadata": {"a.b": "c"}}
    query = lambda **more: client.call("ServiceQueryRequest", {**name, **more})

    def register(connection, kind="InstanceRequest", action="registerInstance", service="Web", **more):
        return connection.call(kind, {**name, "serviceName": service, "type": action, "instance": {**one, **more}})

    show("unknown service", query())
    show("subscribe", subscriber.call("SubscribeServiceRequest", {**name, "subscribe": True, "clusters": ""}))
    show("register", register(client))
    show("service push", subscriber.push, hosts(1))
    show("service", query(), hosts(1))
    show("service in another case", query(serviceName="web"))
    show("replace the registration", register(client, port=81, weight=2.5, clusterName="A"))
    show("replaced instance", query(), has("#81#"))
    show("deregister on another connection", register(other, action="deregisterInstance", port=81, clusterName="A"))
    batch = [{**one, "port": 1, "healthy": False}, {**one, "port": 2, "enabled": False}, {**one, "port": 3, "weight": 0}]
    show("batch", other.call("BatchInstanceRequest", {**name, "type": "batchRegisterInstance", "instances": batch}))
    show("instances of a batch", query(), hosts(3))
    show("healthy instances", query(healthyOnly=True))
    show("instances of a cluster", query(cluster="A,B"))
    show("list services", client.call("ServiceListRequest", {**name, "serviceName": "", "pageNo": 1, "pageSize": 10}))
    show("list beyond the end", client.call("ServiceListRequest", {**name, "serviceName": "", "pageNo": 3, "pageSize": 10}))
    show("persistent among ephemeral", register(client, "PersistentInstanceRequest", ephemeral=False))
    show("invalid port", register(client, port=70000))
    show("invalid cluster", register(client, clusterName="a b"))
    show("invalid service", register(client, service="a b"))
    show("large metadata", register(client, metadata={"a": "x" * 20_000}))
    show("unknown action", register(client, action="other"))
    other.channel.close()
    show("service after a connection has closed", query(), hosts(1))
    show("register the same address twice", register(subscriber, port=81, weight=3, clusterName="A"))
    show("same address twice", query(), has("3.0"))
    show("deregister the second", register(subscriber, action="deregisterInstance"))
    show("first of the same address", query(), lambda body: has("3.0", 0)(body) and hosts(1)(body))
    show("v1 update", web("PUT", "/v1/ns/instance", serviceName="Web", ip="10.0.0.1", port=81, clusterName="A", weight=7, metadata='{"x":"y"}'))
    show("register after an update", register(client, port=81, weight=2, clusterName="A"))
    show("updated instance", query(), has("7.0"))
    show("deregister any address", register(client, action="deregisterInstance", port=9))
    show("emptied service", query(), hosts(0))
    down = {"kind": "PersistentInstanceRequest", "service": "db", "ip": "127.0.0.1", "port": 1, "ephemeral": False}
    show("register persistent", register(client, **down))
    show("persistent instance that is down", query(serviceName="db"), has('"healthy": false'))
    show("ephemeral among persistent", register(client, service="db"))
    show("v1 set the threshold", web("PUT", "/v1/ns/service", serviceName="db", protectThreshold=0.5))
    show("protected service", query(serviceName="db"), has('Threshold": true'))
    show("v1 service", web("GET", "/v1/ns/service", serviceName="db"))
    show("v1 delete a service with instances", web("DELETE", "/v1/ns/service", serviceName="db"))
    show("deregister persistent", register(client, action="deregisterInstance", **down))
    show("unsubscribe", subscriber.call("SubscribeServiceRequest", {**name, "subscribe": False}))


def http_configs():
    key = {"dataId": "h", "group": "G", "tenant": "dev"}
    poll = lambda md5, **more: web("POST", "/v1/cs/configs/listener", {"Long-Pulling-Timeout": "30000", **more}, **{"Listening-Configs": f"h\2G\2{md5}\2dev\1"})
    show("v1 absent config", web("GET", "/v1/cs/configs", **key))
    show("v1 poll without a wait", poll("", **{"Long-Pulling-Timeout-No-Hangup": "true"}))
    show("v1 publish", web("POST", "/v1/cs/configs", content="k=\u4e2d+&", type="properties", **key))
    show("v1 config", web("GET", "/v1/cs/configs", **key), has("k="))
    show("v1 poll", poll(""))
    show("v1 invalid poll", web("POST", "/v1/cs/configs/listener"))
    show("v1 swap with a wrong MD5", web("POST", "/v1/cs/configs", {"casMd5": "0"}, content="x", **key))
    show("v1 publish without content", web("POST", "/v1/cs/configs", **key))
    newer = {"dataId": "h", "namespaceId": "dev"}
    show("v2 config", web("GET", "/v2/cs/config", group="G", **newer))
    show("v2 absent config", web("GET", "/v2/cs/config", group="X", **newer))
    show("v2 config without a group", web("GET", "/v2/cs/config", **newer))
    show("v2 publish", web("POST", "/v2/cs/config", group="Y", content="y", **newer))
    show("v2 remove", web("DELETE", "/v2/cs/config", group="Y", **newer))
    show("v3 config", web("GET", "/v3/client/cs/config", groupName="G", **newer))
    show("v3 absent config", web("GET", "/v3/client/cs/config", groupName="X", **newer))
    show("v1 remove", web("DELETE", "/v1/cs/configs", **key))


def http_naming():
    name = {"serviceName": "G@@old", "namespaceId": "dev"}
    one = {**name, "ip": "10.0.0.2", "port": 80}
    listing = web("GET", "/v1/ns/instance/list", **name)
    show("v1 unknown service", listing)
    show("v1 unknown heartbeat", web("PUT", "/v1/ns/instance/beat", **one))
    show("v1 register", web("POST", "/v1/ns/instance", metadata='{"preserved.heart.beat.interval":"2000"}', **one))
    show("v1 instances", listing, hosts(1))
    show("v1 instance", web("GET", "/v1/ns/instance", **one))
    show("v1 heartbeat", web("PUT", "/v1/ns/instance/beat", **one))
    show("v1 heartbeat that registers", web("PUT", "/v1/ns/instance/beat", beat='{"ip":"10.0.0.3","port":80,"cluster":"B","weight":2,"metadata":{}}', **name))
    show("v1 deregister", web("DELETE", "/v1/ns/instance", **one))
    show("v1 instance of a heartbeat", listing, lambda body: has("10.0.0.2", 0)(body) and hosts(1)(body))
    show("v1 services", web("GET", "/v1/ns/service/list", namespaceId="dev", groupName="G", pageNo=1, pageSize=10))
    show("v1 register without a port", web("POST", "/v1/ns/instance", ip="10.0.0.2", **name))
    show("v1 status", web("GET", "/v1/ns/operator/metrics"))
    for version, base in [("v2", "/v2"), ("v3", "/v3/client")]:
        name = {"serviceName": version, "groupName": "G", "namespaceId": "dev"}
        one = {**name, "ip": "10.0.0.4", "port": 80}
        beat = web("PUT", "/v2/ns/instance/beat", **{**one, "serviceName": "G@@v2"}) if version == "v2" else web("POST", f"{base}/ns/instance", heartBeat="true", **one)
        show(f"{version} unknown heartbeat", beat)
        show(f"{version} register", web("POST", f"{base}/ns/instance", **one))
        show(f"{version} heartbeat", beat)
        show(f"{version} instances", web("GET", f"{base}/ns/instance/list", **name), hosts(1))
        show(f"{version} deregister", web("DELETE", f"{base}/ns/instance", **one))
    show("v2 services", web("GET", "/v2/ns/service/list", namespaceId="none"))
    show("unknown path", web("GET", "/v1/other"))


for part in connections, configs, naming, http_configs, http_naming:
    part()
