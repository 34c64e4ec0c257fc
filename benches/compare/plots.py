"""Draws the plots. Error bars range from the slowest round to the fastest."""

import matplotlib
from matplotlib.figure import Figure as Canvas
from matplotlib.ticker import EngFormatter, LogLocator, NullLocator

from .cloud import LOSSES, ROUND_TRIP_US, SYNC_US
from .results import number
from .sections import VALUE_SIZES
from .system import MIB

# The Okabe-Ito palette, which readers with color vision deficiency can distinguish.
COLORS = {
    "catstore": "#0072b2",
    "Redis 8": "#d55e00",
    "Kvrocks": "#009e73",
    "etcd": "#777777",
}
CLOUD_COLORS = {**COLORS, "Redis, WAITAOF": "#d55e00", "Redis, usual": "#edb999"}
STYLE = {
    "font.size": 9,
    "axes.titlesize": 10,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "legend.frameon": False,
    # Do not convert text to paths, and make the output reproducible.
    "svg.fonttype": "none",
    "svg.hashsalt": "catstore",
}


def _cloud(results):
    fixed, many = results.case("cloud", "2,000 a second"), results.case("cloud", "50 clients")
    if not many.columns:
        return None
    panels = [
        (fixed, "p50_ms", "Median ms at 2,000/s (lower is better)"),
        (many, "rate", "Writes/s of 50 clients (higher is better)"),
    ]
    canvas = Canvas(figsize=(9, 2.8), layout="constrained")
    for axes, (case, field, title) in zip(canvas.subplots(1, 2, sharey=True), panels):
        for position, server in enumerate(LOSSES):
            if figure := case.figure(server, field):
                errors = [[figure.median - figure.low], [figure.high - figure.median]]
                axes.barh(position, figure.median, xerr=errors, color=CLOUD_COLORS[server], error_kw={"linewidth": 0.8})
                label = {"xytext": (4, 0), "textcoords": "offset points", "va": "center"}
                axes.annotate(number(figure.median), (figure.high, position), **label)
        axes.set_yticks(range(len(LOSSES)), [f"{server}\ncan lose: {loss}" for server, loss in LOSSES.items()])
        axes.set(xticks=[], ylim=(len(LOSSES) - 0.5, -0.5))
        axes.set_title(title, loc="left", fontweight="bold", fontsize=9)
        axes.margins(x=0.2)
        axes.tick_params(length=0)
        axes.spines[:].set_visible(False)
    delays = f"{SYNC_US / 1000:g} ms per sync, {ROUND_TRIP_US / 1000:g} ms between replicas"
    canvas.suptitle(f"Three replicas ({delays}), and what a failover can lose")
    return canvas


def _steady(results):
    case = results.case("steady", "Steady writes")
    servers = [server for server in case.columns if not case.failed(server)]
    if not servers:
        return None
    canvas = Canvas(figsize=(9, 3), layout="constrained")
    panels = canvas.subplots(1, 3, sharey=True)
    for axes, (field, title) in zip(panels, {"p50_ms": "Median", "p99_ms": "p99", "max_ms": "Maximum"}.items()):
        for server in servers:
            timeline = case.samples[server][0]["timeline"]
            minutes, latencies = zip(*((interval["second"] / 60, interval[field]) for interval in timeline))
            axes.plot(minutes, latencies, color=CLOUD_COLORS[server], linewidth=1, label=server)
        axes.set_title(f"{title} (ms)", loc="left", fontweight="bold")
        axes.set(xlabel="Minutes", yscale="log")
        axes.yaxis.set(major_locator=LogLocator(subs=(1, 2, 5)), minor_locator=NullLocator(), major_formatter="{x:g}")
        axes.grid(axis="y", color="#e5e5e5")
    canvas.legend(*panels[0].get_legend_handles_labels(), loc="outside upper center", ncols=len(servers))
    return canvas


def _line(axes, points, scale=1, **style):
    """Draws a line through `points`, which maps x values to figures. Missing figures are skipped."""
    points = {x: figure for x, figure in points.items() if figure}
    if points:
        medians = [figure.median / scale for figure in points.values()]
        below = [(figure.median - figure.low) / scale for figure in points.values()]
        above = [(figure.high - figure.median) / scale for figure in points.values()]
        axes.errorbar(list(points), medians, [below, above], marker="o", markersize=4, elinewidth=0.8, **style)


def _finish(axes, title, ticks, scale="log"):
    """Labels a panel. `ticks` maps x values to their labels."""
    axes.set_title(title, loc="left", fontweight="bold")
    axes.set_xscale(scale)
    axes.set_xticks(list(ticks), list(ticks.values()))
    axes.xaxis.set_minor_locator(NullLocator())
    axes.yaxis.set_major_formatter(EngFormatter(sep=""))
    axes.set_ylim(bottom=0)
    axes.grid(axis="y", color="#e5e5e5")


def _curves(results):
    if not results.cases("strings"):
        return None
    canvas = Canvas(figsize=(9, 5.5), layout="constrained")
    for name, (by_size, by_connections) in zip(["GET", "SET"], canvas.subplots(2, 2)):
        sizes = {size: results.case("strings", f"{name} {label}") for label, size in VALUE_SIZES.items()}
        connections = {
            1: results.case("connections", f"{name} 100 B, 1 connection"),
            50: results.case("strings", f"{name} 100 B"),
            500: results.case("connections", f"{name} 100 B, 500 connections"),
        }
        for axes, cases in (by_size, sizes), (by_connections, connections):
            for server, color in COLORS.items():
                points = {x: case.figure(server) for x, case in cases.items()}
                _line(axes, points, color=color, label=server)
        _finish(by_size, f"{name}/s by value size", {size: label for label, size in VALUE_SIZES.items()})
        _finish(by_connections, f"{name}/s by connection count", {count: str(count) for count in connections})
    canvas.legend(*by_size.get_legend_handles_labels(), loc="outside upper center", ncols=len(COLORS))
    return canvas


def _by_column(case, field="rate"):
    return {int(column): case.figure(column, field) for column in case.columns}


def _scale(results):
    if not results.cases("keys", "groups"):
        return None
    canvas = Canvas(figsize=(9, 3.4), layout="constrained")
    throughput, memory, groups = canvas.subplots(1, 3)
    colors = {"GET": "#56b4e9", "SET": "#0072b2"}
    for name, color in colors.items():
        _line(throughput, _by_column(results.case("keys", name)), color=color, label=name)
        cold = results.case("keys", f"{name}, cold")
        _line(throughput, _by_column(cold), color=color, linestyle="--", label=cold.title)
    _line(memory, _by_column(results.case("keys", "Memory"), "memory"), scale=MIB, color=COLORS["catstore"])
    key_counts = {count: EngFormatter(sep="")(count) for count in _by_column(results.case("keys", "Load"))}
    _finish(throughput, "Requests/s by key count", key_counts)
    _finish(memory, "Memory in MiB by key count", key_counts)
    memory.yaxis.set_major_formatter("{x:,.0f}")
    group_counts = {}
    for case in results.cases("groups"):
        style = {"owner": "-", "client": ":"}.get(case.title.split()[-1], "--")
        _line(groups, _by_column(case), color=colors[case.title.split()[0]], linestyle=style, label=case.title)
        group_counts.update({int(column): column for column in case.columns})
    _finish(groups, "Requests/s by group count", group_counts, scale="linear")
    for axes in throughput, groups:
        if axes.has_data():
            axes.legend(fontsize=7, handlelength=3, ncols=2, loc="upper center", bbox_to_anchor=(0.5, -0.1))
    return canvas


PLOTS = {
    "cloud": (_cloud, "Write latency and throughput of catstore, Redis and etcd with three replicas"),
    "steady": (_steady, "Write latency over time"),
    "curves": (_curves, "GET and SET throughput by value size and by number of connections"),
    "scale": (_scale, "Throughput and memory by number of keys, and throughput by number of groups"),
}


def write(results, directory):
    """Saves the plots that have data, and returns a dictionary that maps each plot's name to its Markdown."""
    images = {}
    with matplotlib.rc_context(STYLE):
        for name, (draw, description) in PLOTS.items():
            canvas, path = draw(results), directory / f"performance-{name}.svg"
            images[name] = f"![{description}]({path.name})" if canvas else ""
            if not canvas:
                continue
            if results.is_smoke_test:
                style = {"size": 36, "color": "red", "alpha": 0.4, "ha": "center", "va": "center"}
                canvas.text(0.5, 0.5, "SMOKE TEST, NOT REAL", **style)
            canvas.savefig(path, metadata={"Date": None, "Creator": None})
    return images
