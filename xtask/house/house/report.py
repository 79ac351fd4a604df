"""Prints the results of a run."""

from collections import Counter

from .house import House
from .ledger import Finding

EXAMPLES_PER_KIND = 5


def report(house: House) -> bool:
    """Prints the results, and writes all findings to files. Returns whether the run passed."""
    ledger, faults = house.ledger, house.faults
    counts = Counter({"acknowledged messages": len(ledger.acknowledged), "status checks": house.status_checks})
    for device in house.devices:
        counts.update(device.counts)
    counts["reconnections"] += sum(browser.reconnections for browser in house.browsers)
    print(", ".join(f"{count} {what}" for what, count in counts.items()))
    _print_latencies(sorted(wait for sensor in house.sensors for wait in sensor.latencies))
    effects = (f"{kind} {faults.effective[kind]} of {faults.injected[kind]}" for kind in house.options.faults)
    print("faults that took effect:", ", ".join(effects))

    # A run in which nothing happened proves nothing.
    absent = [what for what in ("acknowledged messages", "takeovers") if not counts[what]]
    absent += [f"effective faults of the kind {kind}" for kind in house.options.faults if not faults.effective[kind]]
    violations = ledger.violations + [Finding("not tested", f"there were no {what}") for what in absent]

    _print_findings("allowed across moves during outages", ledger.exceptions)
    _print_findings("violations", violations)
    for name, findings in ("exceptions.txt", ledger.exceptions), ("violations.txt", violations):
        (house.home / name).write_text("".join(f"{finding}\n" for finding in findings))
    print(f"failed: see {house.home / 'violations.txt'}" if violations else "every message and status is accounted for")
    return not violations


def _print_latencies(latencies: list[float]) -> None:
    if latencies:
        median, slow = latencies[len(latencies) // 2], latencies[len(latencies) * 99 // 100]
        print(f"acknowledged after {median:.2f} s (median), {slow:.2f} s (99 %), {latencies[-1]:.2f} s (longest)")


def _print_findings(heading: str, findings: list[Finding]) -> None:
    print(f"{heading}: {len(findings)}")
    for kind, count in Counter(finding.kind for finding in findings).items():
        print(f"  {kind}: {count}")
        for text in [finding.text for finding in findings if finding.kind == kind][:EXAMPLES_PER_KIND]:
            print(f"    {text}")
