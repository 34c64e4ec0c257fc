"""Fills in the placeholders of page.md, which have the form `{{name}}`."""

import functools
import math
import re
import sys
from pathlib import Path

from . import plots
from .results import Results, number
from .runner import Settings, log
from .sections import COMPARISON, SCALE
from .system import GIB, KIB, MIB

TEMPLATES = Path(__file__).parent
THROUGHPUT_SECTIONS = "strings", "connections", "replicas", "collections", "leaderboard", "bullmq", "mixed"
REDIS_PEERS = "Redis", "Redis 8", "Valkey"
DURABLE_PEERS = *REDIS_PEERS, "Kvrocks", "etcd", "cp"
# Smaller differences are within the noise of a shared machine.
THROUGHPUT_LOSS, COST_LOSS = 0.95, 1.5
# If the single-threaded load generator uses more than this fraction of a CPU, it may be the bottleneck.
GENERATOR_SATURATED = 0.9


def _table(header, rows, target="bench", align="--:"):
    if not rows:
        return f"Not measured. Run `make {target}`."
    lines = [header, ["---"] + [align] * (len(header) - 1), *rows]
    return "\n".join("| " + " | ".join(line) + " |" for line in lines)


def _value(case, column, field, unit=1):
    figure = case.figure(column, field)
    return number(figure.median / unit) if figure else "failed" if case.failed(column) else ""


def _with_spread(case, column, field="rate"):
    text, figure = _value(case, column, field), case.figure(column, field)
    return f"{text} ±{figure.spread:.0%}" if figure else text


def _throughput(case, column):
    generator = case.figure(column, "generator_cpu")
    return _with_spread(case, column) + ("†" if generator and generator.median > GENERATOR_SATURATED else "")


def _ratio(case, peer):
    ratio = case.ratio(peer)
    return "" if ratio is None else f"**{ratio:.2f}**"


def _pair(case, columns, field, unit=1):
    return " / ".join(_value(case, column, field, unit) or "-" for column in columns)


def _fastest_redis(case):
    return min(REDIS_PEERS, key=lambda peer: case.ratio(peer) or math.inf)


def _main_table(results):
    others = ["Redis everysec", "Kvrocks", "etcd"]
    rows = [
        [case.title, _throughput(case, "catstore"), _ratio(case, _fastest_redis(case))]
        + [_throughput(case, peer) for peer in (*REDIS_PEERS, *others)]
        for case in results.cases(*THROUGHPUT_SECTIONS)
        if case.cause
    ]
    header = ["Requests/s", "catstore", "Ratio", *REDIS_PEERS, "Redis `everysec` (less durable)", *others[1:]]
    return _table(header, rows)


def _cost_table(results):
    servers = ["catstore", *REDIS_PEERS, "Kvrocks", "etcd"]
    cases = results.headlines()
    rows = [[case.title, _pair(case, servers, "cpu_us"), _pair(case, servers, "p99_ms")] for case in cases]
    return _table([" / ".join(servers), "Server CPU per request (µs)", "p99 latency (ms)"], rows)


def _disk_table(results):
    servers = ["catstore", "Kvrocks"]
    rows = [
        [case.title, *(_throughput(case, server) for server in servers), _ratio(case, "Kvrocks")]
        + [_pair(case, servers, "p99_ms"), _pair(case, servers, "read_bytes", KIB)]
        for case in results.cases("disk")
    ]
    return _table(["Requests/s", *servers, "Ratio", "p99 (ms)", "Disk reads per request (KiB)"], rows)


def _file_table(results):
    rows = [
        [f"`{case.title}`", _with_spread(case, "catstore"), _with_spread(case, "cp"), _ratio(case, "cp")]
        for case in results.cases("files")
    ]
    return _table(["MiB/s", "catstore", "`cp`", "Ratio"], rows)


def _footprint_table(results):
    sizes, restart = results.case("footprint", "Memory per key"), results.case("footprint", "Restart time")
    rows = [
        [server, _value(sizes, server, "empty_memory", MIB), _value(sizes, server, "memory_per_key")]
        + [_with_spread(restart, server, "seconds")]
        for server in sizes.columns
    ]
    return _table(["Server", "Memory when empty (MiB)", "Memory per key (bytes)", "Restart time (s)"], rows)


def _key_table(results):
    load, sizes, restart = (results.case("keys", title) for title in ("Load", "Memory per key", "Restart time"))
    warm, cold = ([results.case("keys", name + suffix) for name in ("GET", "SET")] for suffix in ("", ", cold"))

    def pair(cases, field, unit=1):
        return lambda keys: " / ".join(_value(case, keys, field, unit) for case in cases)

    cells = {
        "Load rate (keys/s)": lambda keys: _value(load, keys, "rate"),
        **{f"{case.title} (requests/s)": functools.partial(_throughput, case) for case in warm + cold},
        "CPU per GET / SET (µs)": pair(warm, "cpu_us"),
        "CPU per GET / SET, cold (µs)": pair(cold, "cpu_us"),
        "p99 GET / SET (ms)": pair(warm, "p99_ms"),
        "p99 GET / SET, cold (ms)": pair(cold, "p99_ms"),
        "Disk reads per GET / SET, cold (KiB)": pair(cold, "read_bytes", KIB),
        "Memory (MiB)": lambda keys: _value(sizes, keys, "memory", MIB),
        "Memory per key (bytes)": lambda keys: _value(sizes, keys, "memory_per_key"),
        "Restart time (s)": lambda keys: _with_spread(restart, keys, "seconds"),
    }
    rows = [[title, *map(cell, load.columns)] for title, cell in cells.items()] if load.columns else []
    return _table(["Keys", *(f"{int(keys):,}" for keys in load.columns)], rows, "bench-scale")


def _group_table(results):
    cases = results.cases("groups")
    counts = cases[0].columns if cases else []
    rows = [[case.title, *(_with_spread(case, count) for count in counts)] for case in cases]
    header = [f"{count} group" + "s" * (count != "1") for count in counts]
    return _table(["Requests/s", *header], rows, "bench-scale")


def _losses_of(case):
    """Yields `(cause, description)` for each metric where a server with the same durability beats catstore."""
    title = case.title + ", with a memory limit" * (case.section == "disk")
    if case.failed("catstore"):
        yield "failures", title
    for field in "rate", "memory_per_key", "seconds", "p99_ms":
        cause = "latency" if field == "p99_ms" else case.cause
        ratios = {peer: ratio for peer in DURABLE_PEERS if (ratio := case.ratio(peer, field)) is not None}
        if not ratios:
            continue
        peer = (min if field == "rate" else max)(ratios, key=ratios.get)
        if field == "rate" and ratios[peer] < THROUGHPUT_LOSS:
            yield cause, f"{title} ({ratios[peer]:.2f}x {peer})"
        elif field != "rate" and ratios[peer] > COST_LOSS:
            yield cause, f"{title} ({number(ratios[peer])}x {peer})"


def _losses(results):
    cases = [case for case in results.cases(*results.sections) if case.cause]
    losses = [loss for case in cases for loss in _losses_of(case)]
    parts = re.split(r"^## (\S+)\n", (TEMPLATES / "explanations.md").read_text(), flags=re.MULTILINE)
    explanations = dict(zip(parts[1::2], parts[2::2]))
    if unexplained := {cause for cause, _ in losses} - explanations.keys():
        sys.exit(f"bench: explanations.md has no entry for {', '.join(unexplained)}")
    items = []
    for cause, explanation in explanations.items():
        if found := [description for other, description in losses if other == cause]:
            text = "\n  ".join(explanation.strip().splitlines())
            items.append(f"- {text}\n  - {'; '.join(found)}")
    return "\n".join(items) or "None in this run."


def _configuration_table(results):
    servers = {label: server for section in results.sections.values() for label, server in section["servers"].items()}
    rows = [
        [label, server["version"], f"`{server['options']}`" if server["options"] else "None"]
        for label, server in servers.items()
    ]
    return _table(["Server", "Version", "Options, other than addresses and directories"], rows, align="---")


def _distinct(results, field):
    return " and ".join(sorted({section[field] for section in results.sections.values()}))


def _size(size):
    return f"{size / GIB:.3g} GiB" if size >= GIB else f"{size / MIB:.3g} MiB"


def _placeholders(results):
    def settings(name):
        return Settings(**results.sections.get(name, {}).get("settings", {}))

    generators, disk = results.case("mixed", "Generators"), settings("disk")
    warning = "**These figures are from a smoke test and are not meaningful. Run `make bench` to replace them.**\n\n"
    return {
        "warning": warning if results.is_smoke_test else "",
        "date": _distinct(results, "date"),
        "machine": _distinct(results, "machine"),
        "rounds": str(settings("strings").rounds),
        "seconds": f"{settings('strings').seconds:g}",
        "keys": f"{settings('strings').keys:,}",
        "memory_limit": _size(disk.memory_limit),
        "disk_data": _size(disk.memory_limit * disk.data_to_memory_ratio),
        "file_size": _size(settings("files").file_size),
        "footprint_keys": f"{settings('footprint').footprint_keys:,}",
        "worker_cpu_share": f"{settings('groups').worker_cpu_share:.1%}",
        "builtin_generator_rate": _value(generators, "built-in", "rate") or "(not measured)",
        "redis_benchmark_rate": _value(generators, "redis-benchmark", "rate") or "(not measured)",
        "main_table": _main_table(results),
        "cost_table": _cost_table(results),
        "disk_table": _disk_table(results),
        "file_table": _file_table(results),
        "footprint_table": _footprint_table(results),
        "key_table": _key_table(results),
        "group_table": _group_table(results),
        "losses": _losses(results),
        "configuration_table": _configuration_table(results),
    }


def write(results_dir, output_dir):
    """Writes performance.md and its plots."""
    names = [section.__name__ for section in COMPARISON + SCALE]
    results = Results(results_dir, names)
    if not results.sections:
        sys.exit(f"bench: there are no results in {results_dir}; run `make bench`")
    if missing := [name for name in names if name not in results.sections]:
        log(f"warning: these sections have not been measured: {' '.join(missing)}")
    if len({section["binary"]["modified"] for section in results.sections.values()}) > 1:
        log("warning: the sections were measured with different builds of catstore")
    output_dir.mkdir(parents=True, exist_ok=True)
    values = _placeholders(results) | {f"{name}_plot": text for name, text in plots.write(results, output_dir).items()}
    page = re.sub(r"\{\{(\w+)\}\}", lambda match: values[match[1]], (TEMPLATES / "page.md").read_text())
    (output_dir / "performance.md").write_text(page)
    log(f"wrote {output_dir / 'performance.md'}")
