"""Requests and watches over HTTP."""

import http.client
import json
import re
import socket
import ssl
import threading
import time
import urllib.parse

from placeholders import Json

USER_AGENT = "golden/1.0"
HEADERS = ("content-type", "warning", "allow", "www-authenticate", "retry-after", "location")


# The status, the headers and the body.
Response = tuple[int, http.client.HTTPMessage, bytes]


def tls_context(ca: str | None, insecure: bool) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=ca)
    if insecure:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    return context


class Client:
    def __init__(
        self,
        server: str,
        token: str | None,
        cert: str | None,
        key: str | None,
        ca: str | None,
        insecure: bool,
    ) -> None:
        u = urllib.parse.urlsplit(server)
        self.https = u.scheme == "https"
        self.host = u.hostname or ""
        self.port = u.port or (443 if self.https else 80)
        self.token = token
        self.ctx = tls_context(ca, insecure)
        self.anon_ctx = tls_context(ca, insecure)
        if cert:
            self.ctx.load_cert_chain(cert, key or cert)
        self.local = threading.local()

    def connect(self, anon: bool, timeout: float) -> http.client.HTTPConnection:
        if self.https:
            return http.client.HTTPSConnection(
                self.host, self.port, timeout=timeout, context=self.anon_ctx if anon else self.ctx
            )
        return http.client.HTTPConnection(self.host, self.port, timeout=timeout)

    def prepare(self, headers: dict[str, str] | None, anon: bool) -> dict[str, str]:
        h = {"User-Agent": USER_AGENT, "Accept": "application/json"}
        h.update(headers or {})
        if self.token and not anon and not any(k.lower() == "authorization" for k in h):
            h["Authorization"] = "Bearer " + self.token
        return h

    def request(
        self,
        method: str,
        path: str,
        headers: dict[str, str],
        body: bytes | None,
        anon: bool,
        timeout: float = 60,
    ) -> Response:
        h = self.prepare(headers, anon)
        anon = anon or any(k.lower() == "authorization" for k in headers or {})
        name = "anon" if anon else "conn"
        # The server may have closed a kept connection, so only a fresh one reports a failure.
        while True:
            conn = getattr(self.local, name, None)
            fresh = conn is None
            if conn is None:
                conn = self.connect(anon, timeout)
                setattr(self.local, name, conn)
            try:
                conn.request(method, path, body=body, headers=h)
                r = conn.getresponse()
                data = r.read()
                if r.will_close:
                    conn.close()
                    setattr(self.local, name, None)
                return r.status, r.headers, data
            except (http.client.HTTPException, OSError):
                conn.close()
                setattr(self.local, name, None)
                if fresh:
                    raise

    def stream(
        self, path: str, headers: dict[str, str], anon: bool, timeout: float
    ) -> tuple[http.client.HTTPConnection, http.client.HTTPResponse]:
        conn = self.connect(anon, timeout)
        conn.request("GET", path, headers=self.prepare(headers, anon))
        return conn, conn.getresponse()


def url_of(path: str, query: dict[str, Json]) -> str:
    if not query:
        return path
    return (
        path
        + "?"
        + urllib.parse.urlencode(
            [(k, x) for k, v in query.items() for x in (v if isinstance(v, list) else [v])]
        )
    )


def encode_body(body: Json) -> bytes | None:
    if body is None:
        return None
    if isinstance(body, dict) and "$raw" in body:
        return body["$raw"].encode()
    if isinstance(body, dict) and "$repeat" in body:
        r = body["$repeat"]
        return (r.get("before", "") + r["text"] * r["times"] + r.get("after", "")).encode()
    return json.dumps(body, separators=(",", ":")).encode()


def pb_fields(b: bytes) -> dict[int, Json]:
    out: dict[int, Json] = {}
    i = 0

    def varint(i: int) -> tuple[int, int]:
        s = v = 0
        while True:
            v |= (b[i] & 127) << s
            s += 7
            i += 1
            if not b[i - 1] & 128:
                return v, i

    while i < len(b):
        t, i = varint(i)
        if t & 7 == 2:
            n, i = varint(i)
            out[t >> 3] = b[i : i + n]
            i += n
        elif t & 7 == 0:
            out[t >> 3], i = varint(i)
        else:
            break
    return out


def decode_body(ctype: str | None, data: bytes) -> Json:
    if not data:
        return None
    c = (ctype or "").split(";")[0].strip()
    if "protobuf" in c and data[:4] == b"k8s\0":
        meta = pb_fields(pb_fields(data[4:]).get(1, b""))
        return {
            "$protobuf": {
                "apiVersion": meta.get(1, b"").decode(),
                "kind": meta.get(2, b"").decode(),
            }
        }
    if c.endswith("json"):
        try:
            return json.loads(data)
        except ValueError:
            pass
    try:
        return data.decode()
    except UnicodeDecodeError:
        return {"$bytes": len(data)}


def pick_headers(headers: http.client.HTTPMessage) -> dict[str, Json]:
    out: dict[str, Json] = {}
    for h in HEADERS:
        v = headers.get_all(h)
        if v:
            out[h] = sorted(v) if h == "warning" else v[0]
    if "content-type" in out:
        out["content-type"] = re.sub(r"\s*;\s*", ";", out["content-type"])
    return out


class Watch(threading.Thread):
    def __init__(
        self, client: Client, path: str, headers: dict[str, str], anon: bool = False
    ) -> None:
        super().__init__(daemon=True)
        self.events: list[Json] = []
        self.closed = False
        self.conn, self.resp = client.stream(path, headers, anon, timeout=60)
        self.status, self.headers = self.resp.status, self.resp.headers
        self.body = None
        if self.status != 200:
            self.body = self.resp.read()
            self.closed = True
        else:
            self.start()

    def run(self) -> None:
        try:
            while True:
                line = self.resp.readline()
                if not line:
                    break
                if line.strip():
                    e = json.loads(line)
                    if e.get(
                        "type"
                    ) == "BOOKMARK" and "k8s.io/initial-events-end" not in json.dumps(e):
                        continue
                    self.events.append(e)
        except Exception:
            # Closed from the other side, or by stop(). Missing events fail the scenario.
            pass
        self.closed = True

    def settle(self, count: int, limit: float = 8.0, quiet: float = 0.4) -> None:
        """Wait for count events, then a little for unexpected ones."""
        end = time.time() + limit
        while len(self.events) < count and not self.closed and time.time() < end:
            time.sleep(0.02)
        end = time.time() + quiet
        while time.time() < end and not self.closed:
            time.sleep(0.02)

    def stop(self) -> None:
        try:
            self.conn.sock.shutdown(socket.SHUT_RDWR)
        except Exception:
            pass
