"""The validator for the counters by which long-lived clients cache their answers."""

import json

from pmxcfs_lab.runs.durability import LossRules
from pmxcfs_lab.runs.run_data import Finding, Recording


def counters(recording: Recording, finding: Finding) -> None:
    """A response of the IPC service only changes if its change counter changes too.

    Proxmox's workers cache the members, the guests, files and published values until a counter or
    the daemon's start time changes. The traffic `asks` polls them. The C daemon is exempt: it
    does not count a change of quorum.
    """
    c_daemons = LossRules(recording).c_daemons
    cached: dict[tuple[str, str], tuple[list[int], str]] = {}
    for call in recording.calls_named("poll-counters"):
        if not call.is_ok:
            continue
        if call.node in c_daemons:
            finding.excused += 1
            continue
        finding.examined += 1
        for name, (*version, digest) in json.loads(call.value).items():
            cached_version, cached_digest = cached.get((call.client, name), (None, None))
            if version == cached_version and digest != cached_digest:
                finding.violated_by(
                    call,
                    f"On {call.node}, {name} changed without its counter, "
                    "so long-lived clients keep the old answer",
                )
            cached[call.client, name] = (version, digest)
