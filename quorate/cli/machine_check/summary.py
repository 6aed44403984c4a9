"""What the check prints: a line for each phase, the table of its measurements, and the verdict."""

from __future__ import annotations

from collections import Counter, defaultdict

from quorate.cli.machine_check.model import SIZES
from quorate.cli.machine_check.report import Phase, Report
from quorate.core import units

_TRAININGS = {"alone": "alone", "ddp": "DDP", "quorate": "Quorate"}
_COLUMNS = ("", "step", "timed steps", "sent per step", "GPU memory", "host memory")
_REMEDIES = {
    "failed": "The machine on which it failed has printed the error above.",
    "timed out": "If these machines are only slow, add `--seconds {seconds}` or `--size small`.",
    "lost contact": "Check that the command runs on all machines, and that they can reach the first one.",
}


def describe_phase(name: str, phase: Phase) -> str:
    """Return the line that is printed when a phase has ended."""
    if phase.state in ("estimated", "not needed"):
        return f"{name}: {phase.state}"
    line = f"{name}: {phase.state} after {phase.seconds:.0f} s"
    for rank, result in enumerate(phase.ranks):
        if result["state"] == "failed":
            cause = result.get("error") or f"exit status {result['exit_status']}"
            line += f"; rank {rank}: {cause}"
        elif result["state"] == "timed out" and result["traceback"]:
            line += f"; rank {rank} was at {result['traceback'][-1]}"
    return line


def describe_model(report: Report) -> str:
    """Return the model's size, and why it is not larger."""
    assert report.size is not None
    size = SIZES[report.size]
    line = (
        f"Model: a transformer with {size.parameters / 1e6:.3g} million parameters (`{report.size}`),"
        f" and {size.tokens} tokens in each process's batch."
    )
    if report.larger_size_needs is not None:
        line += f" A larger one would need {report.larger_size_needs}."
    return line


def _describe_devices(report: Report) -> list[str]:
    ranks = report.phases["devices"].ranks
    if report.phases["devices"].state != "ok":
        return []
    counts = Counter(each.get("gpu", "CPU") for each in ranks)
    line = "Processes: " + ", ".join(f"{count} on {name}" for name, count in counts.items())
    last_node = report.phases["link"].find_largest("node")
    if last_node is not None:
        line += f", in {last_node + 1} nodes" if last_node else ", in one node"
        line += ", over NCCL" if report.uses_nccl else ", over gloo"
    lines = [f"{line}."]
    gpus = [each["gpu_id"] for each in ranks if "gpu_id" in each]
    if len(set(gpus)) < len(gpus):
        lines.append("Some processes share a GPU, so their steps are slower, and NCCL is not tested.")
    if report.processes == 1:
        lines.append("A single process exchanges nothing. To test two on this machine, run this without torchrun.")
    if last_node == 0:
        lines.append("No link between machines is tested. For that, start this command with torchrun on each machine.")
    return lines


def _describe_link(link: Phase) -> list[str]:
    rate = link.find_largest("bytes_per_second")
    if rate is None:
        return []
    trip = link.find_largest("round_trip_seconds")
    latency = "the kernel reports no round trip" if trip is None else f"a round trip of {1000 * trip:.3g} ms"
    megabits = 8 * rate / 1e6
    return [f"Link: {megabits:,.{0 if megabits >= 10 else 2}f} Mbit/s in an all-reduce, and {latency}."]


def _find_node_bytes(phase: Phase, link: Phase) -> float | None:
    """Return the most bytes that the processes of one node have sent per step; None with a single node."""
    if not link.find_largest("node"):
        return None
    if phase.state == "estimated":
        return phase.find_largest("sent_bytes_per_step")
    totals: dict[int, float] = defaultdict(float)
    for result, place in zip(phase.ranks, link.ranks, strict=True):
        totals[place["node"]] += result.get("sent_bytes_per_step", 0.0)
    return max(totals.values())


def _tabulate(report: Report) -> list[str]:
    rows: list[tuple[str, ...]] = [_COLUMNS]
    for name, label in _TRAININGS.items():
        phase = report.phases[name]
        if phase.state not in ("ok", "estimated"):
            rows.append((label, phase.state))
            continue
        step = units.seconds(phase.find_largest("step_seconds"))
        steps = units.count(phase.find_largest("timed_steps"))
        sent = units.size(None if name == "alone" else _find_node_bytes(phase, report.phases["link"]))
        memory = [units.size(phase.find_largest(each)) for each in ("peak_gpu_bytes", "peak_host_bytes")]
        rows.append((label, step, "estimated" if phase.state == "estimated" else steps, sent, *memory))
    return [f"{label:8}" + "".join(f"{cell:>15}" for cell in cells) for label, *cells in rows]


def _explain(report: Report) -> list[str]:
    lines = []
    if report.phases["ddp"].state == "estimated":
        lines.append("DDP was not run, since its steps would take too long. Its row follows from the link's rate.")
    trained = report.phases["quorate"]
    if trained.state == "ok":
        start, end, save = (units.seconds(trained.find_largest(f"{each}_seconds")) for each in ("start", "end", "save"))
        lines.append(f"Quorate also took {start} to start, and {end} to end.")
        lines.append(f"Saving a checkpoint of {units.size(trained.find_largest('checkpoint_bytes'))} took {save}.")
    if report.phases["resume"].state == "ok":
        steps = trained.find_largest("work_steps")
        lines.append(f"New processes resumed from it at step {steps}, with the right clock and learning rate.")
    if trained.state == "ok":
        lines.append("These are times per step. So short a run can't show how soon a model reaches a given quality.")
    return lines


def _give_verdict(report: Report) -> list[str]:
    if report.has_passed:
        return [f"PASSED in {report.seconds:.0f} s: Quorate trains, saves and resumes this model here."]
    lines = []
    for name, phase in report.phases.items():
        if phase.has_failed:
            remedy = _REMEDIES.get(phase.state, "").format(seconds=2 * report.allowed_seconds)
            lines.append(f"FAILED in the phase `{name}` ({phase.state}). {remedy}")
    skipped = [f"`{name}`" for name, phase in report.phases.items() if phase.state == "skipped"]
    if skipped:
        lines.append(f"Therefore not run: {', '.join(skipped)}.")
    return lines


def summarize(report: Report) -> str:
    """Return the text that ends the check."""
    lines = ["", *_describe_devices(report), *_describe_link(report.phases["link"])]
    if report.size is not None:
        lines += [describe_model(report), "", *_tabulate(report), "", *_explain(report)]
    return "\n".join([*lines, *_give_verdict(report)])
