"""Reduces OpenAPI documents to the digests that the recordings hold."""

import json

from placeholders import Json


def kext(d: Json) -> Json:
    return {k: v for k, v in d.items() if k.startswith("x-kubernetes-")}


def type_desc(p: Json) -> Json:
    if not isinstance(p, dict):
        return p
    ref = p.get("$ref")
    if not ref and len(p.get("allOf", [])) == 1:
        ref = p["allOf"][0].get("$ref")
    if ref:
        t = "ref:" + ref.rsplit("/", 1)[1]
    elif p.get("type") == "array":
        t = "array<{}>".format(flat(type_desc(p.get("items", {}))))
    elif p.get("type") == "object" and isinstance(p.get("additionalProperties"), dict):
        t = "map<{}>".format(flat(type_desc(p["additionalProperties"])))
    elif "oneOf" in p:
        t = "oneOf<{}>".format(",".join(flat(type_desc(x)) for x in p["oneOf"]))
    else:
        t = p.get("type", "any")
    if p.get("format"):
        t += ":" + p["format"]
    extra = kext(p)
    for k in (
        "default",
        "enum",
        "nullable",
        "pattern",
        "minimum",
        "maximum",
        "minLength",
        "maxLength",
    ):
        if k in p:
            extra[k] = p[k]
    if isinstance(p.get("properties"), dict):
        extra["properties"] = {k: type_desc(v) for k, v in p["properties"].items()}
    return dict(extra, type=t) if extra else t


def flat(t: Json) -> str:
    return t if isinstance(t, str) else json.dumps(t, sort_keys=True)


def as_json(doc: Json) -> Json:
    if isinstance(doc, str):  # some of these documents are served as text/plain
        try:
            return json.loads(doc)
        except ValueError:
            pass
    return doc


def digest_openapi(doc: Json) -> Json:
    doc = as_json(doc)
    if not isinstance(doc, dict):
        return doc
    schemas = doc.get("definitions") or doc.get("components", {}).get("schemas", {})
    out: Json = {"schemas": {}, "paths": {}}
    for n, s in schemas.items():
        e = kext(s)
        if "x-kubernetes-group-version-kind" in e:
            e["x-kubernetes-group-version-kind"] = sorted(
                "/".join([g.get("group", ""), g.get("version", ""), g.get("kind", "")])
                for g in e["x-kubernetes-group-version-kind"]
            )
        if "properties" in s:
            e["properties"] = {k: type_desc(v) for k, v in s["properties"].items()}
        if s.get("required"):
            e["required"] = sorted(s["required"])
        e["type"] = s.get("type", "any") + (":" + s["format"] if s.get("format") else "")
        out["schemas"][n] = e
    for p, item in doc.get("paths", {}).items():
        e = {}
        for verb, op in item.items():
            if verb in ("get", "put", "post", "delete", "patch", "head", "options") and isinstance(
                op, dict
            ):
                g = op.get("x-kubernetes-group-version-kind") or {}
                e[verb] = [
                    op.get("operationId", ""),
                    op.get("x-kubernetes-action", ""),
                    "/".join([g.get("group", ""), g.get("version", ""), g.get("kind", "")]),
                    sorted(op.get("responses", {})),
                    sorted(
                        x.get("name", "?")
                        for x in op.get("parameters", []) + item.get("parameters", [])
                        if "name" in x
                    ),
                ]
        out["paths"][p] = e
    return out


def digest_index(doc: Json) -> Json:
    doc = as_json(doc)
    return (
        {"paths": sorted(p for p in doc.get("paths", {}) if ".example.com" not in p)}
        if isinstance(doc, dict)
        else doc
    )


def digest_openapi_builtin(doc: Json) -> Json:
    out = digest_openapi(doc)
    if isinstance(out, dict) and "paths" in out:
        out["paths"] = {p: v for p, v in out["paths"].items() if ".example.com" not in p}
        out["schemas"] = {
            n: s for n, s in out["schemas"].items() if not n.startswith("com.example.")
        }
        for s in out["schemas"].values():
            if "x-kubernetes-group-version-kind" in s:
                s["x-kubernetes-group-version-kind"] = [
                    g for g in s["x-kubernetes-group-version-kind"] if ".example.com/" not in g
                ]
    return out


def digest_openapi_noid(doc: Json) -> Json:
    out = digest_openapi(doc)
    if isinstance(out, dict):
        for item in out.get("paths", {}).values():
            for op in item.values():
                op[0] = ""
    return out


DIGEST = {
    "openapi": digest_openapi,
    "openapi-noid": digest_openapi_noid,
    "openapi-builtin": digest_openapi_builtin,
    "openapi-index": digest_index,
}
