#!/usr/bin/python3
"""A program that writes its surroundings into a ConfigMap, and serves a mutating webhook."""

import base64
import http.server
import json
import os
import socket
import ssl
import sys
import urllib.error
import urllib.request
from pathlib import Path

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")


def fetch(request, context=None):
    try:
        with urllib.request.urlopen(request, context=context) as response:
            return f"{response.status} {response.read().decode()}"
    except urllib.error.HTTPError as error:
        return str(error.code)


def converse():
    with socket.create_connection(("db.test", 6379)) as connection:
        connection.sendall(b"PI")
        connection.sendall(b"NG\nQUIT\n")
        return connection.makefile().read()


def describe_kubeconfig():
    """Node.js needs the flag for plain HTTP, and client-go rejects it beside a CA with HTTPS."""
    cluster = json.loads(Path(os.environ["KUBECONFIG"]).read_text())["clusters"][0]["cluster"]
    return f"{cluster['server'].split(':')[0]} {cluster['insecure-skip-tls-verify']}"


def publish(data):
    namespace = (ACCOUNT / "namespace").read_text()
    name = os.environ["REPORT"]
    path = f"/api/v1/namespaces/{namespace}/configmaps/{name}?fieldManager=probe"
    body = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data}
    request = urllib.request.Request(
        f"https://kubernetes.default.svc{path}",
        json.dumps(body).encode(),
        {
            "Authorization": f"Bearer {(ACCOUNT / 'token').read_text()}",
            "Content-Type": "application/apply-patch+yaml",
        },
        method="PATCH",
    )
    print(fetch(request, ssl.create_default_context(cafile=ACCOUNT / "ca.crt")), flush=True)


class Webhook(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        review = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        patch = [{"op": "add", "path": "/data/admitted", "value": os.environ["REPORT"]}]
        review["response"] = {
            "uid": review.pop("request")["uid"],
            "allowed": True,
            "patchType": "JSONPatch",
            "patch": base64.b64encode(json.dumps(patch).encode()).decode(),
        }
        body = json.dumps(review).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


publish(
    {
        "args": " ".join(sys.argv[1:]),
        "file": Path("/etc/probe/COLOR").read_text(),
        "http": fetch("http://cloud.test/v1/zones?page=1"),
        "https": fetch(urllib.request.Request("https://cloud.test/v1/zones", b"name=a")),
        "unmatched": fetch("https://cloud.test/v2"),
        "tcp": converse(),
        "kubeconfig": describe_kubeconfig(),
    }
)
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain("/tmp/certs/tls.crt", "/tmp/certs/tls.key")
listener = tls.wrap_socket(socket.create_server(("", 9443)), server_side=True)
while True:
    connection, peer = listener.accept()
    with connection:
        Webhook(connection, peer, None)
