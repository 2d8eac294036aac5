"""The rule by which a response equals a recorded one. See ../apiserver/README.md."""

import copy
import http.client
import json
import re

from digests import DIGEST
from placeholders import Binding, Diff, Json, short
from transport import decode_body, pick_headers

LENIENT_DROP = ("message",)


def sort_managed(mf: Json) -> Json:
    return sorted(
        mf,
        key=lambda e: (
            e.get("operation", ""),
            e.get("manager", ""),
            e.get("apiVersion", ""),
            e.get("subresource", ""),
            json.dumps(e.get("fieldsV1"), sort_keys=True),
        ),
    )


def canonical(v: Json, keep_managed: bool) -> Json:
    """Drop or order managedFields; drop groups of other scenarios from the lists of all groups."""
    if isinstance(v, dict):
        out = {}
        if v.get("kind") == "APIGroupList" and isinstance(v.get("groups"), list):
            v = dict(
                v, groups=[g for g in v["groups"] if not g.get("name", "").endswith(".example.com")]
            )
        if v.get("kind") == "APIGroupDiscoveryList" and isinstance(v.get("items"), list):
            v = dict(
                v,
                items=[
                    g
                    for g in v["items"]
                    if not g.get("metadata", {}).get("name", "").endswith(".example.com")
                ],
            )
        if (
            "signerName" in v and "request" in v
        ):  # who asked for the certificate: the client's own identity
            v = {k: x for k, x in v.items() if k not in ("username", "uid", "groups", "extra")}
        for k, x in v.items():
            if k == "managedFields" and isinstance(x, list):
                if not keep_managed:
                    continue
                x = sort_managed(x)
            out[k] = canonical(x, keep_managed)
        return out
    if isinstance(v, list):
        return [canonical(x, keep_managed) for x in v if not downstream(x)]
    return v


def downstream(x: Json) -> bool:
    """The projected volume source which the recorded build adds to service account volumes, and upstream does not."""
    return (
        isinstance(x, dict)
        and isinstance(x.get("configMap"), dict)
        and x["configMap"].get("name") == "openshift-service-ca.crt"
    )


def sort_path(v: Json, path: list[str]) -> None:
    """Order the list found at a dotted path ('*' for every list element) by its JSON text."""
    if not path:
        if isinstance(v, list):
            v.sort(key=lambda x: json.dumps(x, sort_keys=True))
        return
    if isinstance(v, list) and path[0] == "*":
        for x in v:
            sort_path(x, path[1:])
    elif isinstance(v, dict) and path[0] in v:
        sort_path(v[path[0]], path[1:])


def drop_path(v: Json, path: list[str]) -> Json:
    if isinstance(v, dict) and path[0] in v:
        v = dict(v)
        if len(path) == 1:
            del v[path[0]]
        else:
            v[path[0]] = drop_path(v[path[0]], path[1:])
    return v


def soften(body: Json) -> Json:
    """For --lenient: of a Status keep code, reason, and (field, reason) of the causes; drop the prose of columns and conditions."""
    if isinstance(body, dict) and isinstance(body.get("columnDefinitions"), list):
        return dict(
            body, columnDefinitions=[dict(c, description="") for c in body["columnDefinitions"]]
        )
    if (
        isinstance(body, dict)
        and isinstance(body.get("status"), dict)
        and isinstance(body["status"].get("conditions"), list)
    ):
        return dict(
            body,
            status=dict(
                body["status"],
                conditions=[dict(c, message="") for c in body["status"]["conditions"]],
            ),
        )
    if isinstance(body, dict) and body.get("kind") == "Status" and body.get("apiVersion") == "v1":
        b = {k: v for k, v in body.items() if k not in LENIENT_DROP}
        if isinstance(b.get("details"), dict) and isinstance(b["details"].get("causes"), list):
            b["details"] = dict(
                b["details"],
                causes=sorted(
                    (
                        {k: v for k, v in c.items() if k != "message"}
                        for c in b["details"]["causes"]
                    ),
                    key=lambda c: json.dumps(c, sort_keys=True),
                ),
            )
        return b
    return body


def unordered_status(body: Json) -> Json:
    """A Status with several errors: the order of the causes and of the parts of the message is free."""
    if not (
        isinstance(body, dict)
        and body.get("kind") == "Status"
        and isinstance(body.get("message"), str)
    ):
        return None
    b: Json = dict(body, message=" ".join(sorted(re.split(r", |: |\[|\]", body["message"]))))
    if isinstance(b.get("details"), dict) and isinstance(b["details"].get("causes"), list):
        b["details"] = dict(
            b["details"],
            causes=sorted(b["details"]["causes"], key=lambda c: json.dumps(c, sort_keys=True)),
        )
    return b


def compare_response(
    want: Json,
    status: int,
    headers: http.client.HTTPMessage,
    raw: bytes,
    b: Binding,
    where: str,
    step: Json,
    keep: bool,
    lenient: bool,
) -> None:
    got_h = pick_headers(headers)
    body = decode_body(headers.get("Content-Type"), raw)
    if status != want["status"]:
        raise Diff(where + ".status", want["status"], "%d %s" % (status, short(body)))
    wh = want.get("headers", {})
    for h in ("content-type", "warning", "allow", "www-authenticate", "retry-after", "location"):
        if h == "warning" and lenient:
            if bool(wh.get(h)) != bool(got_h.get(h)):
                raise Diff(
                    where + ".headers.warning", wh.get(h, "(absent)"), got_h.get(h, "(absent)")
                )
            continue
        if h in wh or h in got_h:
            b.match(wh.get(h, "(absent)"), got_h.get(h, "(absent)"), where + ".headers." + h)
    if step.get("digest"):
        body = DIGEST[step["digest"]](body)
    expected = want.get("body")
    if step.get("ignoreBody"):
        return
    expected, body = canonical(expected, keep), canonical(body, keep)
    for p in step.get("ignore", []):
        expected, body = drop_path(expected, p.split(".")), drop_path(body, p.split("."))
    for p in step.get("unordered", []):
        expected, body = copy.deepcopy(expected), copy.deepcopy(body)
        sort_path(expected, p.split("."))
        sort_path(body, p.split("."))
    if lenient:
        expected, body = soften(expected), soften(body)
    t = b.copy()
    try:
        t.match(expected, body, where + ".body")
    except Diff as first:
        x, y = unordered_status(expected), unordered_status(body)
        if x is None or y is None:
            raise
        t = b.copy()
        try:
            t.match(x, y, where + ".body")
        except Diff:
            raise first from None
    b.v = t.v
