"""Matches a recorded value, which may hold placeholders, against a received one."""

import datetime
import json
import re
from typing import Any

Json = Any


PLACE = re.compile(
    r"\$(NS|UID\d+|RV\d+|LRV\d+|TIME|MICROTIME|NANOTIME|SUFFIX\d+|"
    r"CONTINUE\d+|CLUSTERIP\d+|NODEPORT\d+|TOKEN\d+|NUM|AGE|ADDRESS|HASH|USER)(?![A-Za-z0-9])"
)
PATTERN = {
    "UID": r"[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}",
    "RV": r"\d+",
    "LRV": r"\d+",
    "TIME": r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ",
    "MICROTIME": r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}Z",
    "NANOTIME": r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(?:\.\d+)?(?:Z|[+-]\d\d:\d\d)",
    "SUFFIX": r"[a-z0-9]{5}",
    "CONTINUE": r"[A-Za-z0-9+/_=-]+",
    "CLUSTERIP": r"[0-9a-f.:]+",
    "NODEPORT": r"\d+",
    "TOKEN": r"[A-Za-z0-9_.-]+",
    "NUM": r"\d+",
    "ADDRESS": r"[A-Za-z0-9.:\[\]-]+",
    "HASH": r"[A-Za-z0-9+/]{11}=",
    "USER": r"\S+",
    "AGE": r"(?:\d+[smhdy])+|<unknown>",
}
BOUND = ("UID", "RV", "LRV", "SUFFIX", "CONTINUE", "CLUSTERIP", "NODEPORT", "TOKEN")


class Diff(Exception):
    def __init__(self, where: str, want: Json, got: Json) -> None:
        self.where, self.want, self.got = where, want, got
        super().__init__(f"{where}: want {short(want)}, got {short(got)}")


def short(v: Json, n: int = 400) -> str:
    t = v if isinstance(v, str) else json.dumps(v, sort_keys=True, default=str)
    return t if len(t) <= n else t[:n] + "...(%d)" % len(t)


def kind_of(name: str) -> str:
    return name.rstrip("0123456789")


class Binding:
    def __init__(self, ns: str) -> None:
        self.v = {"NS": ns}

    def copy(self) -> "Binding":
        b = Binding(self.v["NS"])
        b.v = dict(self.v)
        return b

    def subst(self, s: str) -> str:
        """Fill placeholders for a request."""

        def one(m: re.Match[str]) -> str:
            n = m.group(1)
            if n in self.v:
                return self.v[n]
            if n == "TIME":
                return datetime.datetime.now(datetime.UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
            if n == "MICROTIME":
                return datetime.datetime.now(datetime.UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
            raise Diff("request", "a value for $" + n, "never bound by an earlier response")

        return PLACE.sub(one, s)

    def fill(self, v: Json) -> Json:
        if isinstance(v, str):
            m = PLACE.fullmatch(v)
            t = self.subst(v)
            return int(t) if m and m.group(1).startswith("NODEPORT") else t
        if isinstance(v, dict):
            return {self.subst(k): self.fill(x) for k, x in v.items()}
        if isinstance(v, list):
            return [self.fill(x) for x in v]
        return v

    def bind(self, name: str, val: str, where: str) -> None:
        kind = kind_of(name)
        if kind not in BOUND:
            return
        if name in self.v:
            if self.v[name] != val:
                raise Diff(where, f"${name} (= {self.v[name]} earlier)", val)
            return
        for n, x in self.v.items():
            if n == "NS" or kind_of(n) != kind or kind == "LRV":
                continue
            if kind == "RV":
                a, b = int(n[2:]) < int(name[2:]), int(x) < int(val)
                if a != b or x == val:
                    raise Diff(
                        where, "${} {} ${}".format(name, ">" if a else "<", n), f"{val} against {x}"
                    )
            elif x == val and kind not in ("CLUSTERIP", "CONTINUE"):
                raise Diff(where, f"${name} different from ${n}", val)
        self.v[name] = val

    def match(self, want: Json, got: Json, where: str) -> None:
        if isinstance(want, str):
            parts = list(PLACE.finditer(want))
            if not parts:
                if want != got or type(want) is not type(got):
                    raise Diff(where, want, got)
                return
            if isinstance(got, bool) or not isinstance(got, (str, int)):
                raise Diff(where, want, got)
            if isinstance(got, int) and not want.startswith(("$NODEPORT", "$NUM")):
                raise Diff(where, want, got)
            got = str(got)
            names: list[str] = []
            groups: dict[str, str] = {}
            rx = ""
            at = 0
            for m in parts:
                rx += re.escape(want[at : m.start()])
                n = m.group(1)
                if n == "NS":
                    rx += re.escape(self.v["NS"])
                elif n in groups:
                    rx += f"(?P={groups[n]})"
                else:
                    g = "p%d" % len(names)
                    if kind_of(n) in BOUND:
                        groups[n] = g
                    names.append(n)
                    rx += f"(?P<{g}>{PATTERN[kind_of(n)]})"
                at = m.end()
            rx += re.escape(want[at:])
            found = re.fullmatch(rx, got, re.S)
            if not found:
                raise Diff(where, want, got)
            for i, n in enumerate(names):
                self.bind(n, found.group(f"p{i}"), where)
            return
        if isinstance(want, dict):
            if not isinstance(got, dict):
                raise Diff(where, want, got)
            keys = {}
            for k in want:
                try:
                    keys[self.subst(k) if "$" in k else k] = k
                except Diff:
                    keys[k] = k
            for k in sorted(keys):
                if k not in got:
                    raise Diff(f"{where}.{k}", want[keys[k]], "(absent)")
            for k in sorted(got):
                if k not in keys:
                    raise Diff(f"{where}.{k}", "(absent)", got[k])
            for k in sorted(keys):
                self.match(want[keys[k]], got[k], f"{where}.{k}")
            return
        if isinstance(want, list):
            if not isinstance(got, list):
                raise Diff(where, want, got)
            for i, (a, b) in enumerate(zip(want, got, strict=False)):
                self.match(a, b, "%s[%d]" % (where, i))
            if len(want) != len(got):
                raise Diff(where + ".length", len(want), len(got))
            return
        if isinstance(want, bool) or want is None or isinstance(got, bool) or got is None:
            if want is not got:
                raise Diff(where, want, got)
        elif isinstance(want, (int, float)) and isinstance(got, (int, float)):
            if want != got:
                raise Diff(where, want, got)
        else:
            raise Diff(where, want, got)
