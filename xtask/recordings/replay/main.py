"""Replays recorded exchanges against an API server. `cargo xtask golden apiserver` runs it."""

import argparse
import fnmatch
import gzip
import json
import os
import sys
import threading
import time
from collections.abc import Iterator

from placeholders import Json, short
from scenario import run_scenario
from transport import Client


def load(directory: str) -> Iterator[Json]:
    """Yield the scenarios of every file in a directory."""
    for name in sorted(os.listdir(directory)):
        if name.endswith(".jsonl.gz"):
            with gzip.open(os.path.join(directory, name), "rt", encoding="utf-8") as lines:
                yield from (json.loads(line) for line in lines if line.strip())


def main() -> int:
    a = argparse.ArgumentParser(description="Replay recorded API exchanges")
    a.add_argument("--server", required=True)
    a.add_argument("--token")
    a.add_argument("--client-cert")
    a.add_argument("--client-key")
    a.add_argument("--ca")
    a.add_argument("--insecure", action="store_true")
    a.add_argument("--area", action="append", help="only this area (repeatable)")
    a.add_argument(
        "--scenario", action="append", help="only scenarios matching this name or glob (repeatable)"
    )
    a.add_argument("--json", help="write all results here")
    a.add_argument(
        "--lenient",
        action="store_true",
        help="of error Statuses compare code, reason and (field, reason) of causes, not texts",
    )
    a.add_argument("--jobs", type=int, default=1)
    a.add_argument("--verbose", action="store_true", help="also print passes")
    a.add_argument("paths", nargs="+", metavar="DIR")
    o = a.parse_args()
    client = Client(o.server, o.token, o.client_cert, o.client_key, o.ca, o.insecure)
    todo = []
    for p in o.paths:
        for sc in load(p):
            if o.area and sc["area"] not in o.area:
                continue
            if o.scenario and not any(fnmatch.fnmatch(sc["name"], g) for g in o.scenario):
                continue
            todo.append(sc)
    todo.sort(key=lambda s: (s["area"], s["name"]))
    results, lock, it = [], threading.Lock(), iter(todo)

    def worker() -> None:
        while True:
            with lock:
                sc = next(it, None)
            if sc is None:
                return
            t0 = time.time()
            d = run_scenario(client, sc, o.lenient)
            r = {
                "area": sc["area"],
                "scenario": sc["name"],
                "pass": d is None,
                "seconds": round(time.time() - t0, 2),
            }
            if d:
                r["first"] = d
            with lock:
                results.append(r)
                if d:
                    print(
                        "FAIL {}/{}\n     {}\n     want: {}\n     got:  {}".format(
                            sc["area"], sc["name"], d["where"], short(d["want"]), short(d["got"])
                        ),
                        flush=True,
                    )
                elif o.verbose:
                    print("pass {}/{}".format(sc["area"], sc["name"]), flush=True)

    threads = [threading.Thread(target=worker) for _ in range(max(1, o.jobs))]
    for t in threads:
        t.start()
    for t in threads:
        t.join()
    results.sort(key=lambda r: (r["area"], r["scenario"]))
    areas: dict[str, list[int]] = {}
    for r in results:
        x = areas.setdefault(r["area"], [0, 0])
        x[0 if r["pass"] else 1] += 1
    for n, (p, f) in sorted(areas.items()):
        print("%-12s %4d passed, %4d failed" % (n, p, f))
    good = sum(r["pass"] for r in results)
    if o.json:
        with open(o.json, "w") as file:
            json.dump(
                {"passed": good, "failed": len(results) - good, "areas": areas, "results": results},
                file,
                indent=1,
                sort_keys=True,
            )
    print("%d passed, %d failed" % (good, len(results) - good))
    return 0 if good == len(results) else 1


if __name__ == "__main__":
    sys.exit(main())
