"""Runs one recorded scenario."""

import random
import time
import urllib.parse

from comparison import canonical, compare_response, soften
from placeholders import Binding, Diff, Json
from transport import Client, Response, Watch, encode_body, url_of


def send(client: Client, req: Json, b: Binding) -> Response:
    path = b.subst(urllib.parse.unquote(req["path"]) if req.get("unquoted") else req["path"])
    query = {
        k: ([b.subst(x) for x in v] if isinstance(v, list) else b.subst(v))
        for k, v in req.get("query", {}).items()
    }
    headers = {k: b.subst(v) for k, v in req.get("headers", {}).items()}
    body = encode_body(b.fill(req.get("body")))
    return client.request(
        req["method"], url_of(path, query), headers, body, anon=req.get("anonymous", False)
    )


def random_ns() -> str:
    return "g" + "".join(random.choice("abcdefghijkmnpqrstuvwxyz23456789") for _ in range(7))


def run_scenario(client: Client, sc: Json, lenient: bool) -> Json:
    b = Binding(random_ns())
    keep = bool(sc.get("compare", {}).get("managedFields"))
    watches = []
    try:
        for i, req in enumerate(sc.get("setup", [])):
            end = time.time() + 20
            while True:
                st, h, raw = send(client, req, b)
                if st == req.get("pollStatus", st):
                    break
                if time.time() > end:
                    raise Diff(
                        "setup[%d] %s %s" % (i, req["method"], req["path"]),
                        "%d in time" % req["pollStatus"],
                        "%d %s" % (st, raw[:300].decode("utf-8", "replace")),
                    )
                time.sleep(0.1)
            if st not in (200, 201, 202, 409):
                raise Diff(
                    "setup[%d] %s %s" % (i, req["method"], req["path"]),
                    "2xx or 409",
                    "%d %s" % (st, raw[:300].decode("utf-8", "replace")),
                )
        for i, step in enumerate(sc["steps"]):
            if "watch" in step:
                w = step["watch"]
                where = "steps[%d] watch %s" % (i, w["path"])
                query = {k: b.subst(v) for k, v in w.get("query", {}).items()}
                query.setdefault("watch", "true")
                headers = {k: b.subst(v) for k, v in w.get("headers", {}).items()}
                th = Watch(client, url_of(b.subst(w["path"]), query), headers)
                if th.status != 200 or step["response"]["status"] != 200:
                    compare_response(
                        step["response"],
                        th.status,
                        th.headers,
                        th.body or b"",
                        b,
                        where,
                        step,
                        keep,
                        lenient,
                    )
                else:
                    watches.append((th, step, where))
                if step.get("settle"):
                    th.settle(step["settle"])
                continue
            req = step["request"]
            where = "steps[%d] %s %s" % (i, req["method"], req["path"])
            end = time.time() + step.get("pollSeconds", 15)
            while True:
                t = b.copy()
                try:
                    st, h, raw = send(client, req, t)
                    compare_response(step["response"], st, h, raw, t, where, step, keep, lenient)
                    b = t
                    break
                except Diff:
                    if not step.get("poll") or time.time() > end:
                        raise
                    time.sleep(0.1)
        for th, step, where in watches:
            th.settle(len(step["events"]))
            th.stop()
            exp, got = step["events"], list(th.events)
            for j, e in enumerate(exp):
                if j >= len(got):
                    raise Diff("%s.events[%d]" % (where, j), e, "(none)")
                x, y = canonical(e, keep), canonical(got[j], keep)
                if lenient:
                    for z in (x, y):
                        z["object"] = soften(z.get("object"))
                b.match(x, y, "%s.events[%d]" % (where, j))
            if len(got) > len(exp):
                raise Diff("%s.events[%d]" % (where, len(exp)), "(none)", got[len(exp)])
        return None
    except Diff as d:
        return {"where": d.where, "want": d.want, "got": d.got}
    except Exception as e:
        return {"where": "transport", "want": "an HTTP response", "got": f"{type(e).__name__}: {e}"}
    finally:
        for th, _, _ in watches:
            th.stop()
        for req in sc.get("teardown", []):
            try:
                send(client, req, b)
            except Exception:
                pass
